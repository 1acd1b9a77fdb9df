//! The overview page: coordinator health, worker counts and the list of runs.

use super::{
    alerts::{alert_list, with_code},
    document, navigation, pagination, progress_bar,
};
use crate::{
    RunEvaluations,
    describe::state,
    metric_names::display_name,
    plot::PlotPoint,
    table::{bytes, percent},
    view::{CoordinatorView, ListPage, RunView},
};
use algorithms::evaluation::{ACCURACY, LOSS};
use maud::{Markup, html};

/// Maximum number of alerts per run. The run's page lists all of them.
const ALERTS: usize = 3;

/// Renders the overview page.
pub fn overview(site: &CoordinatorView, runs: &ListPage<RunView>) -> String {
    overview_with_coverage(site, runs, &[])
}

/// Like [`overview`], with the coverage of federated figures. `evaluations` is in the order of `runs`.
pub fn overview_with_coverage(
    site: &CoordinatorView,
    runs: &ListPage<RunView>,
    evaluations: &[RunEvaluations],
) -> String {
    let body = html! {
        (navigation("./", &html! { a href="./runs.json" { "JSON" } }))
        h1 { "Coordinator" }
        (health(site))
        h2 { "Runs" }
        @if runs.items.is_empty() {
            p class="dim" { "No runs yet: " code { "starling run submit FILE" } }
        } @else {
            div class="scroll" { (table(&runs.items, evaluations)) }
            (pagination("./", runs.page, runs.pages))
        }
    };
    document("runs", true, &body)
}

fn health(site: &CoordinatorView) -> Markup {
    html! {
        dl {
            dt { "state" }
            dd {
                @if site.serving { span class="good" { "serving" } } @else { span class="bad" { "not serving" } }
                @for why in &site.trouble { " · " span class="bad" { (why) } }
            }
            dt { "workers" }
            dd {
                (site.fleet.connected) " online of " (site.fleet.known) " known, "
                a href="./workers" { (site.fleet.quarantined) " quarantined" }
            }
            dt { "runs" } dd { (site.runs) }
            dt { "version" } dd { (site.version) }
        }
    }
}

fn table(runs: &[RunView], evaluations: &[RunEvaluations]) -> Markup {
    html! {
        table id="runs" {
            tr {
                @for name in ["run", "state", "rounds", "cohort"] { th { (name) } }
                @for name in ["accuracy", "loss", "ε", "rejected", "down", "up"] { th class="n" { (name) } }
                th { "over rounds" }
            }
            @for (index, run) in runs.iter().enumerate() { (row(run, evaluations.get(index))) }
        }
    }
}

fn row(run: &RunView, evaluations: Option<&RunEvaluations>) -> Markup {
    let summary = &run.summary;
    let last = run.last.as_ref();
    let shown = |value: Option<String>| value.unwrap_or_else(|| "–".to_owned());
    let count = |text: String| shown((!run.cohort.hidden).then_some(text));
    let coverage =
        |point: &PlotPoint, name: &str| evaluations.filter(|_| !point.is_central(name))?.latest_label(name);
    let score = run.points.iter().rev().find_map(|point| {
        let (name, value) = point.main_score(run.best_metric())?;
        let text =
            if name == ACCURACY { percent(value) } else { format!("{} {value:.4}", display_name(name)) };
        Some((text, coverage(point, name)))
    });
    let loss = run.points.iter().rev().find_map(|point| {
        let loss = point.eval_loss.or(point.federated_loss).or(point.train_loss)?;
        Some((format!("{loss:.4}"), point.federated_loss.and_then(|_| coverage(point, LOSS))))
    });
    let epsilon = run.privacy.as_ref().map_or(last.and_then(|line| line.epsilon), |privacy| privacy.epsilon);
    let has_notes = !summary.reason.is_empty() || !run.alerts.is_empty();
    html! {
        tr class=[has_notes.then_some("continued")] {
            td { a href=(format!("./runs/{}", summary.id)) { (summary.id) } br; span class="dim" { (summary.algorithm) " · " (summary.model) " · " (summary.data) } }
            td { (state_label(summary.state)) }
            td class="id" { (crate::describe::committed_rounds(summary, " of ")) (progress_bar(summary.committed, summary.rounds)) }
            td { (cohort_summary(run)) }
            @for (value, label) in [score.unzip(), loss.unzip()] {
                td class="n" { (shown(value)) @if let Some(label) = label.flatten() { small { (label) } } }
            }
            td class="n" { (shown(epsilon.map(|epsilon| format!("{epsilon:.4}")))) }
            td class="n" { (count(run.totals.rejected.to_string())) }
            td class="n" { (count(bytes(run.totals.bytes_down))) }
            td class="n" { (count(bytes(run.totals.bytes_up))) }
            td { (spark(&run.points, run.best_metric())) }
        }
        @if has_notes {
            tr { td colspan="11" class="w" {
                span class="dim" { (with_code(&summary.reason)) }
                (alert_list(&run.alerts, ALERTS, "./"))
            } }
        }
    }
}

/// Renders a run state as a coloured label.
pub(super) fn state_label(code: i32) -> Markup {
    let word = state(code);
    let class = match word {
        "failed" | "exhausted" => "bad",
        "finished" | "running" => "good",
        _ => "dim",
    };
    html! { span class=(class) { (word) } }
}

/// Renders the number of cohort members in each state for the current round.
pub(super) fn cohort_summary(run: &RunView) -> Markup {
    let cohort = &run.cohort;
    html! {
        @if cohort.hidden {
            span class="dim" { "secret" }
        } @else {
            @for (at, (state, count)) in cohort.states.iter().enumerate() {
                @if at > 0 { ", " } (count) " " (state)
            }
        }
    }
}

/// Renders a sparkline. The y-axis runs from 0 to 1 for accuracy, and from 0 to the maximum for other
/// metrics.
fn spark(points: &[PlotPoint], best: Option<&str>) -> Markup {
    let newest = points.iter().rev().find_map(|point| point.main_score(best));
    let scores = points.iter().filter_map(|point| Some((point.round as f64, point.main_score(best)?)));
    let same = scores.filter(|(_, (name, _))| newest.is_some_and(|(of, _)| of == *name));
    let values: Vec<(f64, f64)> = same.map(|(round, (_, value))| (round, value)).collect();
    let most = values.iter().map(|(_, value)| *value).fold(f64::MIN_POSITIVE, f64::max);
    let whole = if newest.is_some_and(|(name, _)| name == "accuracy") { 1.0 } else { most };
    let (Some(first), Some(last)) = (values.first(), values.last()) else { return html! {} };
    let width = (last.0 - first.0).max(1.0);
    let text: Vec<String> = values
        .iter()
        .map(|(x, y)| {
            let height = (y / whole).clamp(0.0, 1.0) * 22.0;
            format!("{:.1},{:.1}", (x - first.0) / width * 118.0 + 1.0, 23.0 - height)
        })
        .collect();
    html! {
        svg width="120" height="24" viewBox="0 0 120 24" role="img" {
            polyline points=(text.join(" ")) fill="none" stroke="#1f64b4" stroke-width="1.5" {}
        }
    }
}
