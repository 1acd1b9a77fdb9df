//! The detail page and the event log page of a run.

use super::{
    Page,
    alerts::{alert_list, is_shown_in, with_code},
    analysis::{report_below_result, report_section},
    charts::run_charts,
    document, metric_heading, progress_bar,
    results::{omitted, result_sections},
    runs::{cohort_summary, round_progress, state_label},
    settings::{inline, settings_table},
    widgets::heading,
};
use crate::{
    RunEvaluations,
    figures::{TRAFFIC_COLUMNS, traffic_cells, with_label},
    metric_names::{SHOWN, best_metric, ranked},
    plot::PlotPoint,
    series,
    table::{bytes, instant, or_dash},
    view::{LogEntry, PrivacyView, RunDetailView, RunView},
};
use maud::{Html, html};
use proto::{event::RoundMetrics, v1::RunState};

/// Number of events on a run's page. The log page has the others.
const NEWEST_EVENTS: usize = 10;

/// What a console adds to a run's page. Each part may be empty.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct RunAdditions {
    /// Text below the title.
    pub caption: Html,
    /// Buttons beside the title.
    pub actions: Html,
    /// What the run is waiting for. It precedes the results.
    pub notices: Html,
    /// Links to files. They follow the summary.
    pub downloads: Html,
    /// The summary of a run that has ended. It precedes everything else.
    pub summary: Html,
    /// Whether the visitor has asked for the rounds without an evaluation too.
    pub shows_all_rounds: bool,
}

/// Renders the detail page of a run.
pub fn detail(detail: &RunDetailView) -> String {
    detail_with_coverage(detail, &RunEvaluations::default())
}

/// Like [`detail`], with the coverage of federated figures.
pub fn detail_with_coverage(detail: &RunDetailView, evaluations: &RunEvaluations) -> String {
    document("/runs/ID", &run_page(detail, evaluations, &RunAdditions::default()))
}

/// Like [`detail_with_coverage`], for any frame.
pub fn run_page(detail: &RunDetailView, evaluations: &RunEvaluations, additions: &RunAdditions) -> Page {
    let run = &detail.run;
    let id = &run.summary.id;
    let status = html! {
        p { (state_label(run.summary.state)) " " (with_code(&run.summary.reason)) }
        (additions.caption)
    };
    let actions = html! {
        (additions.actions)
        a class="button" href=(format!("../compare?run={id}")) aria-label="Compare this run" { "Compare" }
    };
    // A run that only evaluates has one round, which the tables show better than a plot.
    let has_curves = run.summary.rounds != 1
        && run.report.is_none()
        && !series::run_metrics(std::slice::from_ref(run)).is_empty();
    let has_result = !super::is_blank(&additions.summary);
    let mut alerts = run.alerts.clone();
    alerts.retain(|alert| !is_shown_in(&additions.summary, &alert.message()));
    let has_gaps = detail.metrics.windows(2).any(|two| two[0].round + 1 < two[1].round);
    let body = html! {
        (heading(id, &status, &actions))
        (additions.summary)
        (alert_list(&alerts, usize::MAX, "../"))
        (additions.notices)
        (card(&additions.downloads))
        @if let Some(report) = &run.report {
            (card(&if has_result { report_below_result(report) } else { report_section(report) }))
        }
        (card(&result_sections(detail, evaluations)))
        @if has_curves { div class="card" { h2 { "Curves" } (run_charts(run, evaluations)) } }
        div class="columns" {
            div class="card" { h2 { "Run" } (summary_section(run, &detail.spec, evaluations, has_result)) }
            @if let Some(privacy) = &run.privacy { (card(&privacy_section(privacy, &detail.spec["privacy"]))) }
            (card(&members(run)))
        }
        @if !run.rejections.is_empty() {
            div class="card" {
                h2 { "Rejected updates" }
                p class="dim" { "Since the coordinator started." }
                table {
                    tr { th { "reason" } th class="n" { "updates" } }
                    @for (reason, count) in &run.rejections { tr { td { (reason) } td class="n" { (count) } } }
                }
            }
        }
        @if !detail.metrics.is_empty() && !crate::describe::is_analysis(&run.summary) {
            // A refresh would fold the table again.
            details class="card" id="newest-rounds" open[is_active(run) || additions.shows_all_rounds] {
                summary { @if has_gaps { "Newest evaluated rounds" } @else { "Newest rounds" } }
                (rounds(&detail.metrics, evaluations, TRAFFIC_COLUMNS.len()))
                @if has_gaps { p { a href=(format!("./{id}?rounds=all#newest-rounds")) { "Include rounds without an evaluation" } } }
            }
        }
        details class="card" open[is_active(run)] {
            summary { "Newest events" }
            (lines(&detail.events[detail.events.len().saturating_sub(NEWEST_EVENTS)..]))
            p { a href=(format!("./{id}/log")) { "All events" } }
        }
        details class="card" id="settings" { summary { "Settings" } (settings_table(&detail.spec)) }
    };
    let footer = html! { a href=(format!("./{id}.json")) { "JSON" } };
    Page::new(id, body).in_section("").refreshing(is_active(run)).with_footer(footer)
}

/// Puts `content` in a card, unless it is empty.
fn card(content: &Html) -> Html {
    html! { @if !super::is_blank(content) { div class="card" { (content) } } }
}

/// Renders one page of a run's event log, starting at sequence number `from`.
pub fn log(run: &RunView, events: &[LogEntry], from: u64, size: u64) -> String {
    document("/runs/ID/log", &log_page(run, events, from, size))
}

/// Like [`log`], for any frame.
pub fn log_page(run: &RunView, events: &[LogEntry], from: u64, size: u64) -> Page {
    let id = &run.summary.id;
    let title = format!("Events of {id}");
    let details =
        html! { p class="dim" { (run.events) " so far. " a href=(format!("../{id}")) { "Back to " (id) } } };
    let links = html! {
        @if from > 0 { a class="button sentence" href=(format!("./log?from={}", from.saturating_sub(size))) { "older" } }
        @if from.saturating_add(size) < run.events { a class="button sentence" href=(format!("./log?from={}", from + size)) { "newer" } }
    };
    let body = html! { (heading(&title, &details, &links)) (card(&lines(events))) };
    Page::new(title, body).in_section("")
}

fn is_active(run: &RunView) -> bool {
    matches!(run.summary.state(), RunState::Waiting | RunState::Running | RunState::Paused)
}

/// With `has_result`, the page has already shown the delivered model, whose scores the latest ones would contradict.
fn summary_section(
    run: &RunView,
    spec: &serde_json::Value,
    evaluations: &RunEvaluations,
    has_result: bool,
) -> Html {
    let summary = &run.summary;
    html! {
        dl {
            dt { "rounds" } dd { (round_progress(summary, " committed")) }
            @if let Some(round) = run.cohort.round { dt { "round" } dd { (round) " is open" } }
            @if !run.cohort.states.is_empty() || run.cohort.hidden { dt { "cohort" } dd { (cohort_summary(run)) } }
            @for metric in series::run_metrics(std::slice::from_ref(run)).into_iter().filter(|_| !has_result) {
                @let value = or_dash(metric.latest(&run.points), |value| metric.unit.format(value));
                dt { (metric.name) } dd { (with_label(value, metric.latest_label(evaluations).as_deref())) }
            }
            @if !run.cohort.hidden {
                dt { "bytes" } dd { (bytes(run.totals.bytes_down)) " down, " (bytes(run.totals.bytes_up)) " up" }
                dt { "rejected" } dd { (run.totals.rejected) " updates" }
            }
            @if spec["analysis"].is_object() || spec["analyses"].is_object() {
                dt { "analysis" } dd { (summary.model) ", data " (summary.data) }
            } @else {
                dt { "algorithm" } dd { (summary.algorithm) ", model " (summary.model) ", data " (summary.data) }
            }
            @if let Some(meaning) = crate::describe::secure(&spec.to_string()) {
                dt { "secure" } dd { (meaning) }
                dt { "void" } dd { (run.void_rounds.unwrap_or_default()) " rounds since the coordinator started" }
            }
            @if let Some(found) = &summary.best {
                dt { "best" } dd { (evaluations.describe_best(found)) }
            }
            @if !crate::describe::is_analysis(summary) && (!has_result || summary.best.is_some()) {
                dt { "latest model" } dd { (if summary.model_digest.is_empty() { "–" } else { &summary.model_digest }) }
            }
        }
    }
}

fn privacy_section(privacy: &PrivacyView, section: &serde_json::Value) -> Html {
    let own = section["run_epsilon"].as_f64().or(section["epsilon"].as_f64()).zip(section["delta"].as_f64());
    html! {
        h2 { "Privacy" }
        dl {
            @if let Some((epsilon, delta)) = own {
                dt { "ε of this run" } dd { (format!("{epsilon} at δ = {delta:e}, after all rounds")) }
            }
            dt { "ε spent" }
            dd {
                @match privacy.epsilon {
                    Some(epsilon) => { (format!("{epsilon:.6}")) }
                    None => { span class="bad" { "not finite" } }
                }
                @match privacy.budget {
                    Some(budget) if privacy.epsilon.is_some_and(|epsilon| epsilon > budget) => {
                        " by all runs together, which is above this run's limit of " (budget)
                    }
                    Some(budget) => { " of " (budget) @if let Some(epsilon) = privacy.epsilon { (progress_bar((epsilon * 1e6) as u64, (budget * 1e6) as u64)) } }
                    None => { span class="dim" { " by all runs on this data set, without a budget" } }
                }
            }
            dt { "at δ" } dd { (format!("{:e}", privacy.delta)) }
            dt { "unit" } dd { (plain(privacy.unit)) }
            dt { "adjacency" } dd { (plain(privacy.adjacency)) }
            dt { "mechanism" } dd { (privacy.mechanism) ", noise multiplier " (format!("{:.6}", privacy.noise_multiplier)) }
            dt { "sampling" } dd { (inline(&privacy.sampling)) }
            dt { "accountant" } dd { (privacy.accountant) }
            dt { "ledger" } dd { (privacy.dataset) ": " (privacy.releases) " releases since the last of " (privacy.resets) " resets" }
        }
        p class="dim" { "The ε spent is the total of all releases from this data set, across all runs." }
    }
}

/// Returns a value as it is spelled in run files.
pub(super) fn plain(value: impl serde::Serialize) -> String {
    let value = serde_json::to_value(value).unwrap_or_default();
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn members(run: &RunView) -> Html {
    let cohort = &run.cohort;
    html! {
        @if !cohort.members.is_empty() {
            h2 { "This round" }
            table {
                tr { th { "worker" } th { "state" } th { "progress" } }
                @for member in &cohort.members {
                    tr { td class="w" { (member.worker) } td { (member.state) } td { (member.progress) } }
                }
            }
            @if cohort.size() > cohort.members.len() {
                p class="dim" { "and " (cohort.size() - cohort.members.len()) " more" }
            }
        }
    }
}

/// Renders a table of rounds, with the first `traffic` of the [`TRAFFIC_COLUMNS`].
pub(super) fn rounds(records: &[RoundMetrics], evaluations: &RunEvaluations, traffic: usize) -> Html {
    let points: Vec<PlotPoint> = records.iter().map(PlotPoint::from).collect();
    let custom = ranked(
        records.iter().flat_map(|record| record.eval_metrics.keys()),
        records.iter().find_map(best_metric),
    );
    let metrics = series::measured(&points.iter(), &custom);
    let coverage = |round| evaluations.row_label(round, metrics.iter().filter_map(|metric| metric.figure));
    html! {
        div class="scroll" { table id="rounds" {
            tr {
                th class="n" { "round" }
                @for metric in &metrics { (metric_heading(&metric.name)) }
                @if !evaluations.is_empty() { th { "workers' coverage" } }
                @for name in &TRAFFIC_COLUMNS[..traffic] { th class="n" { (name) } }
            }
            @for (record, point) in records.iter().zip(&points).rev() {
                tr {
                    td class="n" { (record.round) }
                    @for metric in &metrics {
                        td class="n" { (or_dash(metric.value(point), |value| metric.unit.format(value))) }
                    }
                    @if !evaluations.is_empty() { td class="coverage" { (or_dash(coverage(record.round), String::from)) } }
                    @for cell in traffic_cells(record).into_iter().take(traffic) { td class="n" { (cell) } }
                }
            }
        } }
        (omitted(custom.len(), SHOWN, "metrics"))
    }
}

fn lines(events: &[LogEntry]) -> Html {
    html! {
        div class="scroll" { table class="stack" {
            tr { th class="n" { "event" } th { "time" } th { "description" } }
            @for event in events.iter().rev() {
                tr {
                    td class="n" data-label="event" { (event.sequence) } td class="id dim" { (instant(event.time_ms / 1000)) }
                    td class="w" { (with_code(&event.text)) }
                }
            }
        } }
    }
}
