//! Downloads the report of a finished analysis, and prints or exports it.

use super::{
    RunSelector,
    export::{ExportSelection, fetch},
};
use crate::{
    client::{OperatorConnection, RemoteArgs, model_stream::damaged},
    terminal::output,
};
use analyses::Report;
use causes::CommandError;
use owner_console::report_file::ReportFile;
use serde_json::json;
use std::path::Path;
use summary::ResultSummary;

/// The flags of `run export` that apply only to an analysis.
#[derive(Debug, clap::Args)]
pub(super) struct ReportArgs {
    /// For an analysis, exports the fitted regression or trees as JSON instead of the report
    #[arg(long, conflicts_with_all = ["average", "best", "last", "peft"])]
    model: bool,
    /// For an analysis, the table to write as CSV [default: the first]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["model", "average", "best", "last", "peft"])]
    table: Option<String>,
    /// For a run with `[analyses.NAME]`, the analysis to export [default: all of them, as JSON]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["average", "best", "last", "peft"])]
    analysis: Option<String>,
}

impl ReportArgs {
    /// Returns whether any of these flags is given.
    pub(super) fn is_used(&self) -> bool {
        self.model || self.table.is_some() || self.analysis.is_some()
    }
}

/// Returns the run's id and its report.
pub(super) async fn download(
    operator: &mut OperatorConnection,
    run: &str,
) -> Result<(String, Report), CommandError> {
    let wanted = ExportSelection { run, average: None, best: false, last: false, report: true };
    let (header, vector) = fetch(operator, wanted, None).await?;
    let bytes = proto::analysis::unpack(&vector).map_err(damaged)?;
    Ok((header.run, Report::from_bytes(bytes).map_err(damaged)?))
}

/// Prints the result of a finished analysis.
pub(super) async fn print(
    run: &str,
    remote: &RemoteArgs,
    summary: Option<&ResultSummary>,
) -> Result<(), CommandError> {
    let (run, report) = download(&mut OperatorConnection::connect(&remote.target).await?, run).await?;
    if remote.json {
        return output::line(
            json!({ "event": "result", "run": run, "report": report.exported(), "summary": summary }),
        );
    }
    output::line(format!("\n{}", report.to_text().trim_end()))
}

/// Writes the result of a finished analysis to a file.
pub(super) async fn export(
    operator: &mut OperatorConnection,
    one: &RunSelector,
    args: &ReportArgs,
    to: &Path,
    replace: bool,
    summary: Option<&ResultSummary>,
) -> Result<(), CommandError> {
    let (run, report) = download(operator, &one.run).await?;
    let part =
        if args.model { ReportFile::Model } else { ReportFile::from_extension(to, args.table.as_deref())? };
    let report = part.select(report, args.analysis.as_deref())?;
    crate::models::convert::write_report(part, &report, to, replace)?;
    if one.remote.json {
        return output::line(json!({ "run": run, "analysis": report.kind, "file": to, "summary": summary }));
    }
    let what = if part == ReportFile::Model { "model" } else { "result" };
    output::line(format!("{}: {what} of the analysis {run}", to.display()))
}
