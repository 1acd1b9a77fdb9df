//! The page that overlays the metrics of several runs.

use super::{
    Page,
    charts::{overlay_charts, swatch},
    metric_heading,
    results::omitted,
    runs::state_label,
    settings::differences,
    widgets::introduction,
};
use crate::{RunEvaluations, metric_names::SHOWN, plot::PALETTE, series, table::or_dash, view::RunView};
use maud::{Html, html};
use serde_json::Value;

/// Maximum number of runs in one comparison. Each needs a distinct colour.
pub const MAX_COMPARED_RUNS: usize = PALETTE.len();

/// What a comparison shows of one run's result.
#[derive(Debug, Default)]
pub struct ComparedResult {
    /// The record of the best round, if that is the result.
    pub selected: Option<proto::event::RoundMetrics>,
    /// The evaluations of that round and of the latest one.
    pub evaluations: RunEvaluations,
}

impl ComparedResult {
    fn round(&self) -> Option<u64> {
        self.selected.as_ref().map(|record| record.round).or_else(|| Some(self.evaluations.latest()?.0))
    }

    /// Describes the uncertainty of a binary classifier's AUROC, which often exceeds the difference between two runs.
    fn auroc_interval(&self) -> Option<String> {
        let [curve] = &self.evaluations.get(self.round()?)?.curves.as_ref()?.roc[..] else { return None };
        let [low, high] = curve.interval?;
        Some(format!("; 95 % interval of auroc: {low:.3} to {high:.3}"))
    }
}

/// Renders a comparison of at most [`MAX_COMPARED_RUNS`] runs. `candidates` holds the ids of the runs that the form offers
/// in addition. `results` and `settings` are in the order of `runs`. The page does not refresh itself, because that would
/// reset the form.
pub fn comparison_page(
    runs: &[RunView],
    candidates: &[String],
    results: &[ComparedResult],
    settings: &[Value],
) -> Page {
    let runs = &runs[..runs.len().min(MAX_COMPARED_RUNS)];
    let metrics = series::run_metrics(runs);
    let settings: Vec<_> = runs.iter().map(|run| run.summary.id.as_str()).zip(settings).collect();
    let body = html! {
        (introduction("Compare runs", "The results of several runs, and the settings in which they differ."))
        (selection_form(runs, candidates))
        @if !runs.is_empty() { div class="card" {
            h2 { "Results" }
            div class="scroll" { table id="latest" {
                tr {
                    th { "run" } th class="optional" { "state" } th class="optional" { "algorithm" }
                    th class="n optional" { "rounds" }
                    @for metric in &metrics { (metric_heading(&metric.name)) }
                }
                @for (index, (run, colour)) in runs.iter().zip(PALETTE).enumerate() {
                    @let summary = &run.summary;
                    @let result = results.get(index);
                    @let selected = result.and_then(|result| result.selected.as_ref()).map(crate::plot::PlotPoint::from);
                    @let points = selected.as_ref().map_or(&run.points[..], std::slice::from_ref);
                    @let coverage = result.and_then(|result| {
                        result.evaluations.row_label(result.round()?, metrics.iter().filter_map(|metric| metric.figure))
                    });
                    tr class=[coverage.is_some().then_some("continued")] {
                        td class="id" { (swatch(colour)) a href=(format!("./runs/{}", summary.id)) { (summary.id) } }
                        td class="optional" { (state_label(summary.state)) } td class="optional" { (summary.algorithm) }
                        td class="n optional" { (crate::describe::committed_rounds(summary, " of ")) @if let Some(point) = &selected { ", best: " (point.round) } }
                        @for metric in &metrics {
                            td class="n" { (or_dash(metric.latest(points), |value| metric.unit.format(value))) }
                        }
                    }
                    @if let Some(coverage) = coverage {
                        tr { td {} td class="coverage" colspan=(metrics.len() + 3) { "workers' coverage: " (coverage) (result.and_then(ComparedResult::auroc_interval).unwrap_or_default()) } }
                    }
                }
            } }
            (omitted(series::custom_names(runs).len(), SHOWN, "metrics"))
        } }
        @if settings.len() > 1 { div class="card" { h2 { "Settings that differ" } (differences(&settings)) } }
        @if !metrics.is_empty() { div class="card" { h2 { "Curves" } (overlay_charts(&metrics, runs)) } }
    };
    Page::new("Compare runs", body).in_section("compare")
}

fn selection_form(runs: &[RunView], candidates: &[String]) -> Html {
    let selected: Vec<&String> = runs.iter().map(|run| &run.summary.id).collect();
    let others = candidates.iter().filter(|id| !selected.contains(id));
    html! {
        details class="card" open[runs.len() < 2] {
            summary { "Select runs" }
            form action="./compare" {
                fieldset {
                    legend { "Up to " (MAX_COMPARED_RUNS) " runs" }
                    div class="choices" {
                        @for id in selected.iter().copied().chain(others) {
                            label class="choice" { input type="checkbox" name="run" value=(id) checked[selected.contains(&id)]; (id) }
                        }
                    }
                }
                button class="primary" { "Compare" }
            }
        }
    }
}
