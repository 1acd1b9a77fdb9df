//! `starling worker`: runs a worker, manages the local worker, or queries the coordinator about its workers.

mod approval;
mod catalogue;
mod code;
mod compare;
mod console;
mod devices;
pub(crate) mod final_model_link;
mod history;
mod results;
mod secure;

use crate::{
    client::{OperatorConnection, RemoteArgs},
    describe,
    inputs::missing_data,
    runtime::{
        daemon::{DaemonArgs, WORKER_FILE},
        lifecycle, parent,
        worker_config::{configure, link_ledgers},
    },
    table,
    terminal::output,
};
use ::site::Trainers;
use causes::{CommandError, FailureCode};
use clap::Subcommand;
use proto::v1::WorkerSummary;
use tokio_util::sync::CancellationToken;
use training::Train;

/// Runs a worker, or manages workers.
///
/// Without a subcommand, the worker runs until it receives SIGTERM or SIGINT. Flags override environment
/// variables (`STARLING__KEY`, `STARLING__SECTION__KEY`), which override the configuration file.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct WorkerArgs {
    #[command(subcommand)]
    ask: Option<WorkerCommand>,
    #[command(flatten)]
    serve: WorkerDaemonArgs,
}

#[derive(Debug, clap::Args)]
struct WorkerDaemonArgs {
    /// Coordinator URL, or several separated by commas
    #[arg(long, value_name = "URL")]
    coordinator: Option<String>,
    /// Name in run files of the model that the parent process trains [default: any model]
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Exits when a run that this worker took part in has ended and no other run has work for it
    #[arg(long)]
    until_done: bool,
    /// Writes the final model to this file whenever a run finishes, personalised if the run has such a model
    #[arg(long, value_name = "FILE")]
    final_model: Option<std::path::PathBuf>,
    /// Makes the final model readable at this new path, as a link if `final_model` is set; the Python package uses it
    #[arg(long, value_name = "FILE")]
    final_model_link: Option<std::path::PathBuf>,
    #[command(flatten)]
    daemon: DaemonArgs,
}

#[derive(Debug, Subcommand)]
enum WorkerCommand {
    /// Shows which device a worker on this machine would train on, and why.
    ///
    /// JSON fields: used, why, threads, instructions, gpus (name, compute_capability, memory_bytes), and
    /// vector_kernels, nvrtc and cublas (each with found and text).
    Devices {
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
    /// Lists the workers known to the coordinator.
    ///
    /// JSON fields (one object per worker): name, connected, quarantined, refusal, program, datasets, silent_ms,
    /// applied, rejected, address, models (name, can).
    List {
        #[command(flatten)]
        page: crate::terminal::listing::PageArgs,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    #[command(subcommand)]
    Code(code::CodeCommand),
    Console(console::ConsoleArgs),
    /// Publishes and withdraws descriptions of the local worker's data sets
    #[command(subcommand)]
    Catalogue(catalogue::CatalogueCommand),
    History(history::HistoryArgs),
    Results(results::ResultsArgs),
    Export(results::ExportArgs),
    Compare(compare::CompareArgs),
    /// Releases a worker from quarantine, in every run that you control.
    ///
    /// JSON fields: the same as `worker list`.
    Release {
        /// Name of the worker
        name: String,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Lists the runs that await your approval on the local worker.
    ///
    /// Shows what each run would read and what would leave the site.
    ///
    /// JSON fields (one object per run): id, run, state, received, submitter, trains, reads, sends, code, spec,
    /// table_differences, would_decline, purpose, project, claims (submitter, sites, site_count, shares_result),
    /// decisions (is_approved, digest, time, account, approver, in_console, reason).
    Pending {
        /// Also shows the runs that were approved or refused
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        site: approval::ApprovalArgs,
    },
    /// Approves a run on the local worker, without a restart.
    ///
    /// JSON fields: the same as `worker pending`.
    Approve {
        /// Request ID from `worker pending`
        id: String,
        #[command(flatten)]
        site: approval::ApprovalArgs,
    },
    /// Refuses a run on the local worker, even if it was approved earlier.
    ///
    /// JSON fields: the same as `worker pending`.
    Refuse {
        /// Request ID from `worker pending`, or the run's ID
        id: String,
        /// Why you refuse; the submitter and the operator can read it
        #[arg(long, value_name = "TEXT", value_parser = owner_console::review::parse_reason)]
        reason: Option<String>,
        #[command(flatten)]
        site: approval::ApprovalArgs,
    },
    /// Generates the secret that all site owners share for secure aggregation.
    ///
    /// The coordinator's operator must not learn this secret.
    ///
    /// JSON fields: secret.
    Secret {
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
    /// Shows the key fingerprint by which other workers identify the local worker.
    ///
    /// JSON fields: kind (`key`, or `secret` with --secret), fingerprint.
    Fingerprint {
        /// Shows the fingerprint of the shared secret instead, which owners can compare without revealing the
        /// secret
        #[arg(long)]
        secret: bool,
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        place: secure::LocalWorker,
    },
    /// Accepts another worker's new key on the local worker.
    ///
    /// First confirm the key with its owner over a separate channel, such as the telephone.
    ///
    /// JSON fields: name, fingerprint.
    Trust {
        /// Name of the other worker
        name: String,
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        place: secure::LocalWorker,
    },
}

/// Runs a worker or the selected subcommand.
pub(crate) fn main(mut args: WorkerArgs) -> Result<(), CommandError> {
    match args.ask {
        Some(WorkerCommand::Devices { json }) => devices::main(json),
        Some(WorkerCommand::Code(command)) => code::main(command),
        Some(WorkerCommand::Console(args)) => console::main(args),
        Some(WorkerCommand::Catalogue(command)) => catalogue::main(command),
        Some(WorkerCommand::History(args)) => history::main(&args),
        Some(WorkerCommand::Results(args)) => results::show(&args),
        Some(WorkerCommand::Compare(args)) => compare::main(&args),
        Some(WorkerCommand::Export(args)) => results::export(&args),
        Some(WorkerCommand::Pending { all, site }) => approval::pending(&site, all),
        Some(WorkerCommand::Approve { id, site }) => approval::approve(&site, &id),
        Some(WorkerCommand::Refuse { id, reason, site }) => {
            approval::refuse(&site, &id, &reason.unwrap_or_default())
        }
        Some(WorkerCommand::Secret { json }) => secure::secret(json),
        Some(WorkerCommand::Fingerprint { secret, json, place }) => {
            secure::show_fingerprint(&place, secret, json)
        }
        Some(WorkerCommand::Trust { name, json, place }) => secure::trust(&place, &name, json),
        Some(WorkerCommand::List { page, remote }) => {
            lifecycle::runtime()?.block_on(list(&page.into(), &remote))
        }
        Some(WorkerCommand::Release { name, remote }) => {
            lifecycle::runtime()?.block_on(release(&name, &remote))
        }
        None => args.serve.daemon.default_to(WORKER_FILE).and_then(|()| serve(&args.serve)),
    }
}

fn serve(args: &WorkerDaemonArgs) -> Result<(), CommandError> {
    let layers = args.daemon.layers()?.flag("coordinator", args.coordinator.as_ref());
    let layers = layers.flag("final_model", args.final_model.as_ref());
    let mut config = configure(&layers.flag("until_done", args.until_done.then_some(true)))?;
    final_model_link::apply(args.final_model_link.as_deref(), &mut config.final_model)?;
    if let Some(file) = &args.daemon.config {
        ::site::code::hide_from_code(&mut config, file);
    }
    tracing::info!(name = %config.name, coordinator = config.coordinator, "starting");
    missing_data::warn(&config.datasets);
    let stop = CancellationToken::new();
    let parent = parent::find(args.model.as_ref(), &stop)?;
    let trainers = Trainers::start(&config, parent)
        .map_err(|error| CommandError::new(FailureCode::Unavailable, error.to_string()))?;
    let offered: Vec<String> = trainers.offers().into_iter().map(|offer| offer.name).collect();
    let config = config.bind_models(&offered).map_err(CommandError::usage)?;
    link_ledgers(args.daemon.config.as_deref(), &config)?;
    lifecycle::runtime()?.block_on(async {
        // Report readiness without waiting for a connection. An unreachable coordinator must neither block
        // the machine's boot nor make systemd kill the worker.
        platform::service::ready();
        let folder = config.state_dir.clone();
        if let Some(file) = args.daemon.config.clone().filter(|_| config.console) {
            let site = approval::ApprovalArgs::new(file, folder.clone());
            tokio::spawn(console::start(([127, 0, 0, 1], 0).into(), None, site, stop.clone()).await?);
        }
        let dial = std::sync::Arc::new(identity::ProxyDialer::from_environment());
        let work = ::worker::run_worker(config, Box::new(trainers), dial, stop.clone().cancelled_owned());
        lifecycle::supervise(args.daemon.life, stop, work)
            .await
            .map_err(|error| crate::runtime::permissions::explain(error, &folder))
    })
}

async fn list(page: &proto::v1::Page, remote: &RemoteArgs) -> Result<(), CommandError> {
    let proto::v1::WorkerList { workers, next } =
        OperatorConnection::connect(&remote.target).await?.worker_list(page).await?;
    crate::terminal::listing::note_next_page(&next);
    if remote.json {
        return workers.iter().try_for_each(|worker| output::line(describe::worker_json(worker)));
    }
    output::line(if workers.is_empty() && page.after.is_empty() {
        "no workers yet".to_owned()
    } else {
        listing(&workers)
    })
}

async fn release(name: &str, remote: &RemoteArgs) -> Result<(), CommandError> {
    let (worker, was_quarantined) = OperatorConnection::connect(&remote.target).await?.release(name).await?;
    if !was_quarantined {
        output::note(format!(
            "warning: {name} was not quarantined, so nothing has changed; see `starling worker list`"
        ));
    }
    if remote.json {
        return output::line(describe::worker_json(&worker));
    }
    if was_quarantined { output::line(format!("{} may take part again", worker.name)) } else { Ok(()) }
}

fn listing(workers: &[WorkerSummary]) -> String {
    let rows: Vec<Vec<String>> = workers
        .iter()
        .map(|worker| {
            let is_known = worker.connected || worker.silent_ms > 0;
            let seen = if is_known { table::ago(worker.silent_ms) } else { "–".into() };
            vec![
                worker.name.clone(),
                describe::worker_state(worker).into(),
                seen,
                worker.applied.to_string(),
                worker.rejected.to_string(),
                worker.datasets.join(", "),
                describe::worker_models(worker),
                worker.address.clone(),
                worker.program.clone(),
            ]
        })
        .collect();
    let columns = ["worker", "state", "seen", "applied", "rejected", "data", "models", "address", "program"];
    let refusals = workers.iter().map(|worker| &worker.refusal).filter(|why| !why.is_empty());
    refusals.fold(table::table(&columns, &rows), |text, why| format!("{text}\n{why}"))
}
