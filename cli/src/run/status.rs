//! Prints the list of runs with their alerts, and the results of an evaluation-only run.

use super::metadata::{HEADINGS, cells, with_metadata};
use crate::{
    client::{OperatorConnection, RemoteArgs},
    describe, table,
    terminal::output,
};
use causes::CommandError;
use page::alerts::{run_list_json, run_list_text};
use proto::v1::{Page, RunFilter, RunList, RunSummary};

/// Maximum number of characters of a purpose in the short list.
const PURPOSE_LENGTH: usize = 40;

/// Implements `starling run list`.
pub(super) async fn list(
    page: &Page,
    filter: Option<RunFilter>,
    long: bool,
    remote: &RemoteArgs,
) -> Result<(), CommandError> {
    let is_filtered = filter.is_some();
    let RunList { runs, alerts, next, metadata, mut causes } =
        OperatorConnection::connect(&remote.target).await?.run_list(page, filter).await?;
    crate::terminal::listing::note_next_page(&next);
    let mut list = RunList { runs, alerts, ..RunList::default() };
    for run in list.runs.iter_mut().filter(|_| !remote.json) {
        let warning =
            crate::terminal::summary::from_status(causes.get(&run.id)).map(|summary| summary.brief());
        let parts = [warning.unwrap_or_default(), std::mem::take(&mut run.reason)];
        run.reason = parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; ");
    }
    if remote.json {
        let mut objects = run_list_json(&list).into_iter().zip(&list.runs);
        return objects.try_for_each(|(mut object, run)| {
            super::json_causes::add_causes(&mut object, &causes.remove(&run.id).unwrap_or_default());
            output::line(with_metadata(object, metadata.get(&run.id)))
        });
    }
    let row = |run: &RunSummary| {
        let cells = metadata.get(&run.id).map_or_default(cells);
        let summary = crate::terminal::summary::from_status(causes.get(&run.id));
        let warning = summary
            .filter(|summary| !summary.warnings.is_empty())
            .map(|summary| format!(" ({})", summary.brief()));
        [run.id.clone(), describe::state(run.state).to_owned() + &warning.unwrap_or_default()]
            .into_iter()
            .chain(cells)
            .collect()
    };
    output::line(if list.runs.is_empty() && page.after.is_empty() {
        if is_filtered { "no run matches" } else { "no runs yet" }.to_owned()
    } else if long {
        table::table(
            &[&["run", "state"][..], &HEADINGS].concat(),
            &list.runs.iter().map(row).collect::<Vec<_>>(),
        )
    } else {
        let score = |run: &RunSummary| {
            let summary = crate::terminal::summary::from_status(causes.get(&run.id))?;
            summary.main_score().map(|score| format!("{} {}", score.metric, score.format(score.value)))
        };
        let purpose = |run: &RunSummary| {
            let whole = &metadata.get(&run.id)?.purpose;
            let shown: String = whole.chars().take(PURPOSE_LENGTH).collect();
            Some(if shown.len() < whole.len() { shown + "…" } else { shown })
        };
        let column = |cell: &dyn Fn(&RunSummary) -> Option<String>| -> Vec<String> {
            list.runs.iter().map(|run| cell(run).unwrap_or_default()).collect()
        };
        let mut columns = vec![("score", column(&score)), ("purpose", column(&purpose))];
        columns.retain(|(_, cells)| cells.iter().any(|cell| !cell.is_empty()));
        run_list_text(&list, &columns)
    })
}

/// Prints the per-site and per-class results of a finished evaluation-only run.
pub(super) async fn print_evaluation(run: &str, remote: &RemoteArgs) -> Result<(), CommandError> {
    let detail = OperatorConnection::connect(&remote.target).await?.show(run).await?;
    describe::score_sections(&detail).into_iter().try_for_each(|section| output::line(format!("\n{section}")))
}
