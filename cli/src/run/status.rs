//! Prints the list of runs with their alerts, and the results of an evaluation-only run.

use crate::{
    client::{OperatorConnection, RemoteArgs},
    describe,
    exit::CommandError,
    output,
};
use page::alerts::{run_list_json, run_list_text};

/// Implements `starling run list`.
pub(super) async fn list(page: &proto::current::Page, remote: &RemoteArgs) -> Result<(), CommandError> {
    let list = OperatorConnection::connect(&remote.target).await?.run_list(page).await?;
    crate::listing::note_next_page(&list.next);
    let list = proto::v1::RunList { runs: list.runs, alerts: list.alerts };
    if remote.json {
        return run_list_json(&list).into_iter().try_for_each(output::line);
    }
    output::line(if list.runs.is_empty() && page.after.is_empty() {
        "no runs yet".to_owned()
    } else {
        run_list_text(&list)
    })
}

/// Prints the per-site and per-class results of a finished evaluation-only run.
pub(super) async fn print_evaluation(run: &str, remote: &RemoteArgs) -> Result<(), CommandError> {
    let detail = OperatorConnection::connect(&remote.target).await?.show(run).await?;
    describe::score_sections(&detail).into_iter().try_for_each(|section| output::line(format!("\n{section}")))
}
