//! `starling run report`: collects a run's metrics, log and privacy cost, and writes them as one HTML page.

use super::RunSelector;
use crate::{
    client::OperatorConnection,
    describe,
    terminal::{event::LoggedEvent, output},
};
use causes::{CommandError, FailureCode};
use page::html::RunReport;
use proto::v1::{LedgerList, RunState, WatchRunRequest};
use std::{
    path::PathBuf,
    time::{Duration, UNIX_EPOCH},
};
use tokio::time::timeout;
use tonic::Status;

/// How long to wait for an event that is known to exist.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Writes a report of a run as one self-contained HTML page.
///
/// The page has the results with the sites and rows that they cover, ROC and calibration plots, curves by round, the
/// sites, the privacy cost and the settings. The run may be in any state, and may be an analysis.
///
/// JSON fields: run, state, rounds, file.
#[derive(Debug, clap::Args)]
pub(super) struct HtmlReportArgs {
    #[command(flatten)]
    one: RunSelector,
    /// Output file [default: ID.html]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// Overwrites the output file if it exists
    #[arg(long)]
    force: bool,
}

pub(super) async fn write(HtmlReportArgs { one, to, force }: HtmlReportArgs) -> Result<(), CommandError> {
    let mut operator = OperatorConnection::connect(&one.remote.target).await?;
    let detail = operator.show(&one.run).await?;
    let summary = crate::terminal::summary::from_status(detail.causes.as_ref());
    let run = detail.summary.clone().unwrap_or_default();
    let file = to.unwrap_or_else(|| format!("{}.html", run.id.replace('/', "_")).into());
    output::refuse_existing(&file, force)?;
    output::warn_on_extension_mismatch(&file, "HTML", &["pdf", "svg", "png", "json", "csv", "md"]);
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let mut report = RunReport::new(detail);
    summary.inspect(|summary| report.set_summary(summary));
    if let Err(status) = read_log(&mut operator, &run.id, &mut report).await {
        warn(
            &mut report,
            format!(
                "the table of sites is incomplete, because the log could not be read: {}",
                status.message()
            ),
        );
    }
    if report.is_private() {
        match operator.ledgers(&run.data).await {
            Ok(ledgers) => report.set_ledgers(ledgers),
            Err(error) if error.code == FailureCode::NotFound && run.committed == 0 => {
                report.set_ledgers(LedgerList::default());
            }
            Err(error) => warn(&mut report, format!("the privacy ledger could not be read: {error}")),
        }
    }
    if run.algorithm == proto::analysis::ALGORITHM && run.state() == RunState::Finished {
        report.set_analysis(super::report::download(&mut operator, &run.id).await?.1);
    }
    output::write_file(&file, force, &[report.to_html(now_s).as_bytes()])?;
    let state = describe::state(run.state);
    if one.remote.json {
        return output::line(
            serde_json::json!({"run": run.id, "state": state, "rounds": run.committed, "file": file}),
        );
    }
    output::line(format!("{}: report of {} ({state})", file.display(), run.id))
}

fn warn(report: &mut RunReport, text: String) {
    output::note(format!("warning: {text}"));
    report.add_warning(text);
}

/// Adds the events so far, without waiting for the run to end.
async fn read_log(
    operator: &mut OperatorConnection,
    run: &str,
    report: &mut RunReport,
) -> Result<(), Status> {
    let reply = operator.client.watch_run(WatchRunRequest { run: run.to_owned(), from: 0 }).await?;
    let length =
        super::follow::log_length(&reply).ok_or_else(|| Status::internal("its length is missing"))?;
    let mut stream = reply.into_inner();
    for _ in 0..length {
        let next = timeout(EVENT_TIMEOUT, stream.message()).await;
        let next = next.map_err(|_| Status::deadline_exceeded("the coordinator stopped sending events"))?;
        let Some(message) = next? else { break };
        if let Some(event) = LoggedEvent::new(&message).event {
            report.add_event(message.time_ms, &event);
        }
    }
    Ok(())
}
