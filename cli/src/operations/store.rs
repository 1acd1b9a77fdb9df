//! `starling store`: moves a coordinator's state to PostgreSQL and object storage, and confirms changes there.

use crate::{runtime::config::ConfigLayers, table::pluralise, terminal::output};
use causes::{CommandError, FailureCode};
use coordinator::store::{StoreError, migrate_store};
use indicatif::ProgressBar;
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

/// The interval between progress lines if stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Migrates a store, or confirms a change of it.
#[derive(Debug, clap::Args)]
pub(crate) struct StoreArgs {
    #[command(subcommand)]
    command: StoreCommand,
}

#[derive(Debug, clap::Subcommand)]
enum StoreCommand {
    Migrate(MigrateArgs),
    Confirm(ConfirmArgs),
}

/// Confirms a change of a store that a coordinator does not make by itself.
///
/// JSON fields: confirmed (false if nothing needed confirmation).
#[derive(Debug, clap::Args)]
struct ConfirmArgs {
    /// What to confirm
    change: Change,
    /// Coordinator configuration that names the store; for `loss`, also that of a relay
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Confirms a copy although the original's last leader did not stop cleanly. The original must not be in use
    #[arg(long)]
    force: bool,
    /// Prints the result as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Change {
    /// This restored database replaces the original, whose remaining objects are then deleted
    Copy,
    /// The next leader may lack the [oidc] or `dashboard.tls` of the last one
    SignIn,
    /// The earlier store is lost, and this one accepts its certificates without knowing its revocations. Stop the server first
    Loss,
}

/// Copies an embedded store or a backup into PostgreSQL and object storage.
///
/// Stop the coordinator first. The target must be empty. The command copies all runs, vectors, privacy ledgers,
/// identities and audit entries, and verifies the copy. It then renames the old database, unless that is a backup,
/// so that no coordinator starts from it. If the command is interrupted, run it again.
///
/// JSON fields: runs, vectors, rows, is_backup.
#[derive(Debug, clap::Args)]
struct MigrateArgs {
    /// Coordinator configuration whose [store] section names the target
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Data directory or backup to copy [default: the configuration's `data_dir`]
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    /// Prints the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn main(args: &StoreArgs) -> Result<(), CommandError> {
    match &args.command {
        StoreCommand::Migrate(args) => migrate(args),
        StoreCommand::Confirm(args) => confirm(args),
    }
}

fn confirm(args: &ConfirmArgs) -> Result<(), CommandError> {
    let layers = ConfigLayers::read(&args.config)?;
    let config = match args.change {
        Change::Loss if layers.is_relay() => crate::daemons::relay::configure(&layers)?.2,
        _ => crate::daemons::coordinator::service_settings(&layers)?,
    };
    let (confirmed, [done, needless]) = match args.change {
        Change::Copy => {
            output::note("checking that the original has no leader, which takes as long as its lease");
            let texts =
                ["this database now replaces the original", "this database is not an unconfirmed copy"];
            (coordinator::store::confirm_copy(&config, args.force), texts)
        }
        Change::SignIn => {
            let texts =
                ["the next leader's sign-in settings will apply", "the last leader required no sign-in"];
            (coordinator::store::forget_sign_in(&config), texts)
        }
        Change::Loss => {
            let done = "certificates of the lost store are accepted from the next start, unless you have revoked them \
                        again; its runs and privacy ledgers stay lost";
            (coordinator::store::confirm_loss(&config).map(|()| true), [done; 2])
        }
    };
    let confirmed = confirmed.map_err(|error| {
        let is_usage = error.is_misconfiguration() || matches!(error, StoreError::InUse { .. });
        CommandError::new(if is_usage { FailureCode::Usage } else { FailureCode::Unavailable }, error)
    })?;
    if args.json {
        return output::line(serde_json::json!({ "confirmed": confirmed }));
    }
    output::line(if confirmed { done } else { needless })
}

fn migrate(args: &MigrateArgs) -> Result<(), CommandError> {
    let config = crate::daemons::coordinator::service_settings(&ConfigLayers::read(&args.config)?)?;
    let from = args.from.as_ref().unwrap_or(&config.data_dir);
    let (spinner, mut printed) = (ProgressBar::new_spinner(), Instant::now());
    spinner.enable_steady_tick(Duration::from_millis(250));
    let migrated = migrate_store(&config, from, &mut |step| {
        spinner.set_message(step.to_owned());
        if spinner.is_hidden() && printed.elapsed() > LINE_INTERVAL {
            printed = Instant::now();
            output::note(step);
        }
    });
    spinner.finish_and_clear();
    let report = migrated.map_err(|error| {
        let code = match &error {
            _ if error.is_misconfiguration() => FailureCode::Usage,
            StoreError::InUse { .. } => FailureCode::Usage,
            StoreError::Database(_) => FailureCode::Unavailable,
            _ if !from.exists() => FailureCode::NotFound,
            _ => FailureCode::Data,
        };
        CommandError::new(code, error)
    })?;
    if args.json {
        return output::line(serde_json::json!(report));
    }
    let next = if report.is_backup { ", and then run `starling privacy ledger reconcile`" } else { "" };
    output::line(format!(
        "copied and verified {}, {} and {}; start the coordinators{next}",
        pluralise(report.runs, "run"),
        pluralise(report.vectors, "vector"),
        pluralise(report.rows as usize, "row"),
    ))
}
