//! The overview page: coordinator health, worker counts and the list of runs.

use super::{
    Page,
    alerts::{alert_list, with_code},
    document, pagination, progress_bar,
    widgets::{Tone, badge, empty, heading, notice},
};
use crate::{
    RunEvaluations,
    describe::{committed_rounds, is_analysis, state},
    metric_names::display_name,
    plot::PlotPoint,
    series::Unit,
    table::percent,
    view::{CoordinatorView, ListPage, RunView},
};
use algorithms::evaluation::{ACCURACY, LOSS, TRAIN_LOSS};
use analyses::svg::{self, Axis};
use maud::{Html, html};
use proto::v1::RunSummary;
use summary::ResultSummary;

/// Maximum number of alerts per run, of which all but the first are folded away. The run's page lists all of them.
const ALERTS: usize = 3;

/// What a console adds to the overview. Each part may be empty.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct OverviewAdditions {
    /// Buttons beside the title.
    pub actions: Html,
    /// A search form. A page with one does not refresh itself.
    pub search: Option<Html>,
    /// The URL of the list with its filters, if any are set.
    pub filtered_url: Option<String>,
    /// Text below each run's name, in the order of the runs.
    pub captions: Vec<Html>,
    /// The summary of each ended run's delivered model, in the order of the runs.
    pub summaries: Vec<Option<ResultSummary>>,
}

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
    document("/", &overview_page(site, runs, evaluations, &OverviewAdditions::default()))
}

/// Like [`overview_with_coverage`], for any frame.
pub fn overview_page(
    site: &CoordinatorView,
    runs: &ListPage<RunView>,
    evaluations: &[RunEvaluations],
    additions: &OverviewAdditions,
) -> Page {
    let body = html! {
        (heading("Runs", &health(site), &additions.actions))
        @for why in &site.trouble { (notice(Tone::Bad, why)) }
        @if let Some(search) = &additions.search { div class="card" { (search) } }
        @if !runs.items.is_empty() {
            div class="card scroll" { (table(&runs.items, evaluations, additions)) }
            (pagination(additions.filtered_url.as_deref().unwrap_or("./"), runs.page, runs.pages))
        } @else if additions.filtered_url.is_some() {
            (empty("No run matches this search."))
        } @else {
            (empty("No runs yet. Submitted runs appear here."))
        }
    };
    let footer = html! {
        a href="./runs.json" { "JSON" } a href="./metrics" { "Prometheus metrics" } "Version " (site.version) ". "
    };
    Page::new("Runs", body).in_section("").refreshing(additions.search.is_none()).with_footer(footer)
}

fn health(site: &CoordinatorView) -> Html {
    html! {
        p class="dim" {
            "The coordinator is "
            @if site.serving { span class="good" { "serving" } } @else { span class="bad" { "not serving" } }
            ". Workers: " (site.fleet.connected) " online of " (site.fleet.known) " known, "
            (site.fleet.quarantined) " quarantined."
        }
    }
}

fn table(runs: &[RunView], evaluations: &[RunEvaluations], additions: &OverviewAdditions) -> Html {
    html! {
        table id="runs" {
            tr {
                th { "run" } th { "state" } th class="optional" { "rounds" }
                th class="n" { "score" }
                @for name in ["loss", "ledger ε"] { th class="n optional" { (name) } }
            }
            @for (index, run) in runs.iter().enumerate() {
                @let result = additions.summaries.get(index).and_then(Option::as_ref);
                (row(run, evaluations.get(index), additions.captions.get(index), result))
            }
        }
    }
}

fn row(
    run: &RunView,
    evaluations: Option<&RunEvaluations>,
    caption: Option<&Html>,
    result: Option<&ResultSummary>,
) -> Html {
    let summary = &run.summary;
    let last = run.last.as_ref();
    let shown = |value: Option<String>| value.unwrap_or_else(|| "–".to_owned());
    let coverage =
        |point: &PlotPoint, name: &str| evaluations.filter(|_| !point.is_central(name))?.latest_label(name);
    let score = run.points.iter().rev().find_map(|point| {
        let (name, value) = point.main_score(run.best_metric())?;
        let text = if name == ACCURACY {
            format!("{name} {}", percent(value))
        } else {
            format!("{} {value:.4}", display_name(name))
        };
        Some((text, coverage(point, name)))
    });
    let loss = run.points.iter().rev().find_map(|point| {
        let loss = point.eval_loss.or(point.federated_loss).or(point.train_loss)?;
        Some((format!("{loss:.4}"), point.federated_loss.and_then(|_| coverage(point, LOSS))))
    });
    let best = summary.best.as_ref().filter(|_| result.is_some_and(|result| result.best_round.is_some()));
    let of_best = || best.map(|best| format!("round {}, the best", best.round));
    let (score, loss) = match best {
        // The latest values are those of another model.
        Some(best) => (None, (best.metric == LOSS).then(|| (format!("{:.4}", best.value), of_best()))),
        None => (score, loss),
    };
    let delivered =
        result.filter(|result| !result.lacks_best_round()).and_then(ResultSummary::main_score).map(|score| {
            let label = of_best().or_else(|| evaluations?.latest_label(&score.metric));
            (format!("{} {}", display_name(&score.metric), score.format(score.value)), label)
        });
    // The metric that the analyst has chosen comes first, unless it has its own column.
    let chosen = summary
        .best
        .as_ref()
        .filter(|best| result.is_some() && ![LOSS, TRAIN_LOSS].contains(&best.metric.as_str()));
    let chosen = chosen.map(|best| {
        let value = Unit::from_name(&best.metric).format(best.value);
        (format!("{} {value}", best.metric), Some(format!("round {}, the best", best.round)))
    });
    let score = chosen.or(delivered).or(score);
    let epsilon = run.privacy.as_ref().map_or(last.and_then(|line| line.epsilon), |privacy| privacy.epsilon);
    let has_notes = !summary.reason.is_empty() || !run.alerts.is_empty();
    html! {
        tr class=[has_notes.then_some("continued")] {
            td {
                a href=(format!("./runs/{}", summary.id)) { (summary.id) }
                small { (summary.algorithm) " · " (summary.model) " · " (summary.data) }
                @if let Some(caption) = caption { (caption) }
            }
            td {
                (state_label(summary.state))
                @if !run.cohort.states.is_empty() { small { (cohort_summary(run)) } }
                @if !run.cohort.hidden && run.totals.rejected > 0 { small { (run.totals.rejected) " rejected" } }
            }
            td class="id optional" { (round_progress(summary, "")) }
            @for (is_score, (value, label)) in [(true, score.unzip()), (false, loss.unzip())] {
                td.n.score[is_score].optional[!is_score] {
                    (shown(value))
                    @if let Some(label) = label.flatten() { small { (label) } }
                    @if is_score && result.is_none() { (spark(&run.points, run.best_metric())) }
                }
            }
            td class="n optional" { (shown(epsilon.map(|epsilon| format!("{epsilon:.4}")))) }
        }
        @if has_notes {
            tr { td colspan="6" class="w" {
                span class="dim" { (with_code(&summary.reason)) }
                @let (first, others) = run.alerts.split_at(run.alerts.len().min(1));
                (alert_list(first, 1, "./"))
                @if !others.is_empty() {
                    details { summary { (others.len()) " more" } (alert_list(others, ALERTS - 1, "./")) }
                }
            } }
        }
    }
}

/// Renders a run state as a coloured label.
pub(super) fn state_label(code: i32) -> Html {
    let word = state(code);
    let tone = match word {
        "failed" | "exhausted" => Tone::Bad,
        "finished" | "running" => Tone::Good,
        "waiting" | "paused" => Tone::Open,
        _ => Tone::Neutral,
    };
    badge(tone, word)
}

/// Renders the committed rounds and `suffix`. An analysis has no bar, because its number of rounds is not known.
/// A finished run has none either, because it may have stopped early.
pub(super) fn round_progress(summary: &RunSummary, suffix: &str) -> Html {
    html! {
        (committed_rounds(summary, " of ")) (suffix)
        @if !is_analysis(summary) && summary.state() != proto::v1::RunState::Finished { (progress_bar(summary.committed, summary.rounds)) }
    }
}

/// Renders the number of cohort members in each state for the current round.
pub(super) fn cohort_summary(run: &RunView) -> Html {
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
/// metrics. A run without scores has none.
fn spark(points: &[PlotPoint], best: Option<&str>) -> Html {
    let newest = points.iter().rev().find_map(|point| point.main_score(best));
    let scores = points.iter().filter_map(|point| Some((point.round as f64, point.main_score(best)?)));
    let same = scores.filter(|(_, (name, _))| newest.is_some_and(|(of, _)| of == *name));
    let values: Vec<(f64, f64)> = same.map(|(round, (_, value))| (round, value)).collect();
    let most = values.iter().map(|(_, value)| *value).fold(f64::MIN_POSITIVE, f64::max);
    let whole = if newest.is_some_and(|(name, _)| name == "accuracy") { 1.0 } else { most };
    let (Some(first), Some(last)) = (values.first(), values.last()) else { return html! {} };
    let x = Axis::new([first.0, last.0], [1.0, 119.0]);
    let y = Axis::new([0.0, whole], [23.0, 1.0]);
    let line = svg::points(values.iter().map(|(round, value)| [x.at(*round), y.at(*value)]));
    html! {
        svg width="72" height="14" class="trend" viewBox="0 0 120 24" role="img" aria-label="score by round" {
            polyline points=(line) fill="none" stroke=(svg::colour(0)) stroke-width="1.5" {}
        }
    }
}
