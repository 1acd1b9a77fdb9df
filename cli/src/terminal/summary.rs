//! Prints the summary of a result, and applies `--strict`.

use super::output;
use causes::{Code, CommandError, FailureCode};
use proto::v1::RunCauses;
use serde_json::Value;
use summary::{ResultSummary, SummaryLine};

/// The warnings that a report prints below the table that they concern. Those about the data are repeated in the closing
/// summary, because they are easy to miss among the notes of a long report.
pub(crate) const SHOWN_WITH_TABLES: [Code; 1] = [Code::AnalysisSuspect];

/// The flag of commands that end with a result.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct StrictArgs {
    /// Exits with code 4 if the result has warnings
    #[arg(long)]
    pub(crate) strict: bool,
}

impl StrictArgs {
    /// Fails if `--strict` is given and there are warnings. A result without a summary cannot be checked.
    pub(crate) fn check(self, summary: Option<&ResultSummary>) -> Result<(), CommandError> {
        let text = match summary {
            _ if !self.strict => return Ok(()),
            Some(summary) if summary.warnings.is_empty() => return Ok(()),
            Some(summary) => {
                let codes: Vec<&str> = summary.warnings.iter().map(|warning| warning.cause.name()).collect();
                format!("--strict: the result has warnings ({})", codes.join(", "))
            }
            None => "--strict: the result has no summary, because the run has not ended or an older release made it".to_owned(),
        };
        let cause = summary.and_then(|summary| summary.warnings.first()).map(|warning| warning.cause.clone());
        Err(CommandError::new(FailureCode::Warnings, text).with_cause(cause))
    }
}

/// Reads the summary in a run's status.
pub(crate) fn from_status(causes: Option<&RunCauses>) -> Option<ResultSummary> {
    ResultSummary::from_json(&causes?.summary)
}

/// Reads the key `summary` of an event or of a trial's results.
pub(crate) fn from_object(object: &Value) -> Option<ResultSummary> {
    serde_json::from_value(object.get("summary")?.clone()).ok()
}

/// Prints the facts to stdout, and the warnings and notes to stderr. It omits the findings with the codes in `shown`.
pub(crate) fn print(summary: Option<&ResultSummary>, shown: &[Code]) -> Result<(), CommandError> {
    for line in summary.iter().flat_map(|summary| summary.lines(shown)) {
        if let SummaryLine::Fact(..) = line { output::line(line)? } else { output::note(line) }
    }
    Ok(())
}

/// Prints only the warnings, for a command whose output is something else.
pub(crate) fn print_warnings(summary: Option<&ResultSummary>) {
    let lines = summary.iter().flat_map(|summary| summary.lines(&[]));
    lines.filter(|line| matches!(line, SummaryLine::Warning(_))).for_each(output::note);
}
