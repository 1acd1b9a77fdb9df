//! `starling privacy ledger reconcile`: shows or ends the wait of private runs after a restore.

use crate::{
    client::{OperatorConnection, RemoteArgs, request_with_deadline},
    terminal::output,
};
use causes::{CommandError, FailureCode};
use proto::v1::{OverrideReconciliationRequest, ReadReconciliationRequest, Reconciliation};
use serde_json::json;
use tonic::{Response, Status};

/// Shows which sites a restored coordinator's ledgers still wait for.
///
/// After a restore, private runs wait until every known site has connected and reported the releases that the backup
/// lacks. The command exits with 75 while they wait.
///
/// JSON fields: pending, overridden, cause, sites, uncharged.
#[derive(Debug, clap::Args)]
pub(crate) struct ReconcileArgs {
    /// Allows private runs without the missing reports; the reason is recorded in the audit log
    #[arg(long = "override", value_name = "REASON")]
    override_reason: Option<String>,
    #[command(flatten)]
    remote: RemoteArgs,
}

async fn read(connection: &mut OperatorConnection) -> Result<Reconciliation, Status> {
    let request = request_with_deadline(ReadReconciliationRequest {});
    connection.client.read_reconciliation(request).await.map(Response::into_inner)
}

/// Warns if the coordinator's ledgers may lack releases.
pub(super) async fn warn_if_pending(connection: &mut OperatorConnection) {
    if !connection.is_member
        && let Ok(Reconciliation { is_pending: true, cause, .. }) = read(connection).await
    {
        output::note(format!(
            "warning: {cause}, and the ledgers may lack releases; see `starling privacy ledger reconcile`"
        ));
    }
}

pub(super) async fn run(args: ReconcileArgs) -> Result<(), CommandError> {
    let mut connection = OperatorConnection::connect(&args.remote.target).await?;
    let overridden = args.override_reason.is_some();
    let reply = if let Some(reason) = args.override_reason {
        let request = request_with_deadline(OverrideReconciliationRequest { reason });
        connection.client.override_reconciliation(request).await.map(Response::into_inner)
    } else {
        read(&mut connection).await
    };
    let Reconciliation { is_pending, cause, sites, uncharged } =
        reply.map_err(|status| connection.failure(&status))?;
    let pending = is_pending && !overridden;
    if args.remote.json {
        output::line(json!({
            "pending": pending, "overridden": overridden, "cause": cause, "sites": sites, "uncharged": uncharged,
        }))?;
    } else if overridden {
        output::line("private runs may start; a site that reports later is still charged to the ledgers")?;
    } else if pending {
        output::line(format!("{cause}, and the privacy ledgers may lack releases"))?;
        sites.iter().try_for_each(|(site, why)| output::line(format!("site {site}: {why}")))?;
        uncharged.iter().try_for_each(|(run, why)| output::line(format!("run {run}: {why}")))?;
    } else {
        output::line("the privacy ledgers wait for no site")?;
    }
    if pending {
        let text =
            "private runs wait for the sites' reports; if a site cannot report, use `--override REASON`";
        return Err(CommandError::new(FailureCode::Unfinished, text));
    }
    Ok(())
}
