//! The figures, per-site and per-class results of an evaluation. A page with several gives their IDs an `id_prefix`.
//!
//! A metrics record names only the sites whose owners allow it, so everything in it may be shown.

use super::{
    Page, alerts::with_code, document, metric_heading, score_plots::positive_class, widgets::heading,
};
use crate::{
    RunEvaluations,
    figures::{central_figures, displayed_figures},
    metric_names::{display_name, omitted_note},
    scores::{
        SITE_COLUMNS, class_names, class_totals, constant_prediction_warning, site_metrics, unnamed_note,
    },
    series::Unit,
    single_class::class_name,
    table::{count, or_dash, percent},
    view::RunDetailView,
};
use algorithms::evaluation::EvaluationSummary;
use maud::{Html, html};
use proto::event::{RoundMetrics, WorkerScores};

/// Maximum number of rows in a table. The run's JSON has all of them.
const ROWS: usize = 200;
/// Maximum number of custom metrics in the dashboard's table of figures.
const FIGURES: usize = 20;
/// Maximum number of classes for which the confusion matrix is shown.
const MATRIX_CLASSES: usize = 20;
/// The coverage of a federated figure whose record lacks it.
pub(super) const UNKNOWN_COVERAGE: &str = "not recorded";

/// Renders the results sections of a run's page.
pub(super) fn result_sections(detail: &RunDetailView, evaluations: &RunEvaluations) -> Html {
    let Some(record) = detail.run.evaluation.as_deref() else { return html! {} };
    let summary = evaluations.get(record.round);
    let of_analysis =
        detail.run.report.as_ref().and_then(analyses::report::evaluation::ModelEvaluation::from_report);
    let names =
        of_analysis.map_or_else(|| class_names(&detail.spec.to_string()), |evaluation| evaluation.classes);
    html! {
        // The report of an analysis already shows its figures.
        @if summary.is_some() && detail.run.report.is_none() {
            h2 { "Results, round " (record.round) }
            (figure_table(record, summary, Some(UNKNOWN_COVERAGE), FIGURES))
            (positive_class(summary, &names))
        }
        @if detail.run.report.is_none() { (site_section(record, summary, Some(&detail.run.summary.id), "")) }
        @if let Some((totals, coverage)) = class_totals(record, summary) {
            (class_sections(&totals, coverage.as_deref(), detail.run.report.is_none().then_some(record.round), &names, ""))
        }
    }
}

/// Renders the figures of a round, with at most `limit` custom metrics.
///
/// `source` describes the rows of a figure that has no coverage. The default is the coordinator's held-out set.
pub(super) fn figure_table(
    record: &RoundMetrics,
    summary: Option<&EvaluationSummary>,
    source: Option<&str>,
    limit: usize,
) -> Html {
    const CENTRAL: &str = "the coordinator's held-out set";
    let source = source.unwrap_or(CENTRAL);
    let figures = displayed_figures(record, summary, limit);
    let mut central = central_figures(record);
    // In a simulation, the coordinator and the workers often evaluate the same rows.
    central.retain(|(name, value)| {
        // Allowed text match: the name of a figure.
        !figures.iter().any(|it| it.name == format!("workers' {name}") && it.value == *value)
    });
    let has_worst = figures.iter().any(|figure| figure.worst.is_some());
    let has_noise =
        summary.is_some_and(|summary| summary.figures.values().any(|figure| figure.noise_std.is_some()));
    html! {
        div class="scroll" { table class="narrow figures" {
            tr { th { "figure" } th class="n" { "value" } @if has_worst { th class="n" { "worst 10 % of sites" } } th { "coverage" } }
            @for figure in &figures {
                tr {
                    td { (figure.name) } td class="n" { (figure.value) }
                    @if has_worst { td class="n" { (figure.worst.as_deref().unwrap_or("–")) } }
                    td class="coverage" { (figure.coverage.as_deref().unwrap_or(source)) }
                }
            }
            @for (name, value) in central {
                tr { td { (name) } td class="n" { (value) } @if has_worst { td class="n" { "–" } } td class="coverage" { (CENTRAL) } }
            }
        } }
        @if has_noise { p class="dim" { "± gives the standard deviation of the privacy noise, where it is known." } }
        (omitted(record.eval_metrics.len(), limit, "metrics"))
    }
}

/// Renders the results of the sites that allow it. With `linked_run`, each name links to the site's dashboard page.
pub(super) fn site_section(
    record: &RoundMetrics,
    summary: Option<&EvaluationSummary>,
    linked_run: Option<&str>,
    id_prefix: &str,
) -> Html {
    let note = unnamed_note(record, summary);
    html! {
        @if note.is_some() || !record.by_worker.is_empty() { h2 { "Results by site, round " (record.round) } }
        @if !record.by_worker.is_empty() { (site_table(record, linked_run, id_prefix)) }
        @if let Some(note) = note { p class="dim" { (with_code(&note)) "." } }
    }
}

/// Renders the page of one site's results, or returns `None` if the latest evaluation does not name the site.
pub fn site_results(detail: &RunDetailView, worker: &str) -> Option<String> {
    site_page(detail, worker).map(|page| document("/runs/ID/site", &page))
}

/// Like [`site_results`], for any frame.
pub fn site_page(detail: &RunDetailView, worker: &str) -> Option<Page> {
    let record = detail.run.evaluation.as_deref()?;
    let scores = record.by_worker.get(worker)?;
    let id = &detail.run.summary.id;
    let title = format!("{worker} in {id}");
    let body = html! {
        (heading(&title, &html! { p { a href=(format!("../{id}")) { "Back to " (id) } } }, &html! {}))
        div class="card" {
            dl {
                dt { "round" } dd { (record.round) }
                @for (name, value) in &scores.metrics { dt { (display_name(name)) } dd { (Unit::from_name(name).format(*value)) } }
            }
            (class_sections(scores, None, Some(record.round), &class_names(&detail.spec.to_string()), ""))
        }
    };
    Some(Page::new(title, body).in_section(""))
}

fn site_table(record: &RoundMetrics, linked_run: Option<&str>, id_prefix: &str) -> Html {
    let columns = site_metrics(record);
    html! {
        div class="scroll" { table id=(format!("{id_prefix}sites")) class="narrow" {
            tr { th { "site" } @for name in columns.iter().take(SITE_COLUMNS) { (metric_heading(&display_name(name))) } }
            @for (worker, scores) in record.by_worker.iter().take(ROWS) {
                tr {
                    td class="id" { @if let Some(run) = linked_run { a href=(format!("./{run}/site?name={worker}")) { (worker) } } @else { (worker) } }
                    @for name in columns.iter().take(SITE_COLUMNS) {
                        td class="n" { (or_dash(scores.metrics.get(*name), |value| Unit::from_name(name).format(*value))) }
                    }
                }
            }
        } }
        (omitted(record.by_worker.len(), ROWS, "sites"))
        (omitted(columns.len(), SITE_COLUMNS, "metrics"))
    }
}

/// Says how many items are left out, if any are.
pub(super) fn omitted(total: usize, shown: usize, plural: &str) -> Html {
    html! { @if let Some(note) = omitted_note(total, shown, plural) { p class="dim" { (with_code(&note)) "." } } }
}

/// Renders per-class metrics and the confusion matrix. Classes without an entry in `names` are numbered.
pub(super) fn class_sections(
    scores: &WorkerScores,
    coverage: Option<&str>,
    round: Option<u64>,
    names: &[String],
    id_prefix: &str,
) -> Html {
    let Some(confusion) = &scores.confusion else { return html! {} };
    let name = |class: usize| class_name(names, class);
    html! {
        h2 { "Results by class" @if let Some(round) = round { ", round " (round) } }
        @if let Some(coverage) = coverage { p class="dim" { "These cover " (coverage) "." } }
        @if let Some(warning) = constant_prediction_warning(scores, names) { p class="bad" { (with_code(&warning)) } }
        div class="scroll" { table id=(format!("{id_prefix}classes")) class="narrow by-class" {
            tr {
                th { "class" }
                @for column in ["examples", "sensitivity", "specificity", "precision", "F1", "AUC"] { th class="n" { (column) } }
            }
            @for (class, rates) in confusion.by_class().iter().enumerate().take(ROWS) {
                tr {
                    td { (name(class)) } td data-label="examples" class="n" { (count(rates.examples)) }
                    @for (label, rate) in [("sensitivity", rates.sensitivity), ("specificity", rates.specificity), ("precision", rates.precision), ("F1", rates.f1)] {
                        td data-label=(label) class="n" { (or_dash(rate, percent)) }
                    }
                    td data-label="AUC" class="n" { (or_dash(scores.auc.get(class).copied().flatten(), |area| format!("{area:.4}"))) }
                }
            }
        } }
        (omitted(confusion.classes, ROWS, "classes"))
        @if confusion.classes <= MATRIX_CLASSES {
            h2 { "Confusion matrix" }
            div class="scroll" { table id=(format!("{id_prefix}confusion")) class="matrix" {
                tr { th class="dim" { "label ↓ prediction →" } @for class in 0..confusion.classes { th class="n" { (name(class)) } } }
                @for label in 0..confusion.classes { tr { th { (name(label)) } (matrix_row(confusion.row(label), label)) } }
            } }
        }
    }
}

/// Renders the predictions for one label, shaded by their fraction of the row.
fn matrix_row(counts: &[u64], label: usize) -> Html {
    let total = counts.iter().sum::<u64>().max(1) as f64;
    html! {
        @for (class, predictions) in counts.iter().enumerate() {
            @let colour = if class == label { "31,100,180" } else { "200,50,40" };
            @let opacity = 0.45 * *predictions as f64 / total;
            td class="n" style=(format!("background:rgba({colour},{opacity:.2})")) { (count(*predictions)) }
        }
    }
}
