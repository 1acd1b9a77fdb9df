//! The page that overlays the metrics of several runs.

use super::{
    charts::{overlay_charts, swatch},
    document, metric_heading, navigation,
    results::omitted,
    runs::state_label,
};
use crate::{RunEvaluations, metric_names::SHOWN, plot::PALETTE, series, table::or_dash, view::RunView};
use maud::{Markup, html};

/// Maximum number of runs in one comparison. Each needs a distinct colour.
pub const MAX_COMPARED_RUNS: usize = PALETTE.len();

/// Renders a comparison of at most [`MAX_COMPARED_RUNS`] runs. `candidates` holds the ids of the runs that the
/// form offers in addition. The page does not refresh itself, because that would reset the form.
pub fn compare(runs: &[RunView], candidates: &[String]) -> String {
    compare_with_coverage(runs, candidates, &[])
}

/// Like [`compare`], with the coverage of federated figures. `evaluations` is in the order of `runs`.
pub fn compare_with_coverage(
    runs: &[RunView],
    candidates: &[String],
    evaluations: &[RunEvaluations],
) -> String {
    let runs = &runs[..runs.len().min(MAX_COMPARED_RUNS)];
    let metrics = series::run_metrics(runs);
    let body = html! {
        (navigation("./", &html! {}))
        h1 { "Compare runs" }
        (selection_form(runs, candidates))
        @if !runs.is_empty() {
            h2 { "Latest values" }
            div class="scroll" { table id="latest" {
                tr {
                    th { "run" } th { "state" } th { "algorithm" } th class="n" { "rounds" }
                    @for metric in &metrics { (metric_heading(&metric.name)) }
                }
                @for (index, (run, colour)) in runs.iter().zip(PALETTE).enumerate() {
                    @let summary = &run.summary;
                    @let coverage = evaluations.get(index).and_then(|known| {
                        known.row_label(known.latest()?.0, metrics.iter().filter_map(|metric| metric.figure))
                    });
                    tr class=[coverage.is_some().then_some("continued")] {
                        td class="id" { (swatch(colour)) a href=(format!("./runs/{}", summary.id)) { (summary.id) } }
                        td { (state_label(summary.state)) } td { (summary.algorithm) }
                        td class="n" { (crate::describe::committed_rounds(summary, " of ")) }
                        @for metric in &metrics {
                            td class="n" { (or_dash(metric.latest(&run.points), |value| metric.unit.format(value))) }
                        }
                    }
                    @if let Some(coverage) = coverage {
                        tr { td {} td class="coverage" colspan=(metrics.len() + 3) { "workers' coverage: " (coverage) } }
                    }
                }
            } }
            (omitted(series::custom_names(runs).len(), SHOWN, "metrics"))
            h2 { "Curves" }
            @if metrics.is_empty() { p class="dim" { "These runs have no metrics yet." } }
            (overlay_charts(&metrics, runs))
        }
    };
    document("compare runs", false, &body)
}

fn selection_form(runs: &[RunView], candidates: &[String]) -> Markup {
    let selected: Vec<&String> = runs.iter().map(|run| &run.summary.id).collect();
    let others = candidates.iter().filter(|id| !selected.contains(id));
    html! {
        form action="./compare" {
            p class="dim" { "Select up to " (MAX_COMPARED_RUNS) " runs." }
            @for id in selected.iter().copied().chain(others) {
                label { input type="checkbox" name="run" value=(id) checked[selected.contains(&id)]; (id) }
            }
            button { "Compare" }
        }
    }
}
