//! Per-site and per-class results of a run's latest federated evaluation.
//!
//! A metrics record names only the sites whose owners allow it, so everything in it may be shown.

use super::{alerts::with_code, document, navigation};
use crate::{
    scores::unnamed_note,
    series::Unit,
    table::{count, or_dash, percent},
    view::RunDetailView,
};
use maud::{Markup, html};
use proto::{
    event::{RoundMetrics, WorkerScores},
    spec::RunSpec,
};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of rows in a table. The run's JSON has all of them.
const ROWS: usize = 200;
/// Maximum number of metric columns in the table of sites.
const COLUMNS: usize = 12;
/// Maximum number of classes for which the confusion matrix is shown.
const MATRIX_CLASSES: usize = 20;

/// Renders the results sections of a run's page.
pub(super) fn result_sections(detail: &RunDetailView) -> Markup {
    let Some(record) = detail.run.evaluation.as_deref() else { return html! {} };
    let totals = record.clients.as_ref().map(|clients| WorkerScores {
        metrics: BTreeMap::new(),
        confusion: clients.confusion.clone(),
        auc: clients.auc.clone(),
    });
    html! {
        h2 { "Results by site, round " (record.round) }
        @if !record.by_worker.is_empty() { (site_table(&detail.run.summary.id, record)) }
        @if let Some(note) = unnamed_note(record) { p class="dim" { (with_code(&note)) "." } }
        @if let Some(totals) = &totals { (class_sections(totals, record.round, &detail.spec)) }
    }
}

/// Renders the page of one site's results, or returns `None` if the latest evaluation does not name the site.
pub fn site_results(detail: &RunDetailView, worker: &str) -> Option<String> {
    let record = detail.run.evaluation.as_deref()?;
    let scores = record.by_worker.get(worker)?;
    let id = &detail.run.summary.id;
    let title = format!("{worker} in {id}");
    let body = html! {
        (navigation("../../", &html! { a href=(format!("../{id}")) { (id) } }))
        h1 { (title) }
        dl {
            dt { "round" } dd { (record.round) }
            @for (name, value) in &scores.metrics { dt { (name) } dd { (format_score(name, *value)) } }
        }
        (class_sections(scores, record.round, &detail.spec))
    };
    Some(document(&title, false, &body))
}

fn format_score(name: &str, value: f64) -> String {
    (if name == "accuracy" { Unit::Accuracy } else { Unit::Other }).format(value)
}

fn site_table(run: &str, record: &RoundMetrics) -> Markup {
    let sites = || record.by_worker.iter().take(ROWS);
    let names: BTreeSet<&String> = sites().flat_map(|(_, scores)| scores.metrics.keys()).collect();
    let mut columns: Vec<&String> = names.into_iter().collect();
    columns.sort_by_key(|name| !matches!(name.as_str(), "accuracy" | "loss"));
    html! {
        div class="scroll" { table id="sites" class="narrow" {
            tr { th { "site" } @for name in columns.iter().take(COLUMNS) { th class="n" { (name) } } }
            @for (worker, scores) in sites() {
                tr {
                    td class="id" { a href=(format!("./{run}/site?name={worker}")) { (worker) } }
                    @for name in columns.iter().take(COLUMNS) {
                        td class="n" { (or_dash(scores.metrics.get(*name), |value| format_score(name, *value))) }
                    }
                }
            }
        } }
        (omitted(record.by_worker.len(), ROWS, "sites"))
        (omitted(columns.len(), COLUMNS, "metrics"))
    }
}

fn omitted(total: usize, shown: usize, noun: &str) -> Markup {
    html! { @if total > shown { p class="dim" { "The run's JSON has " (total - shown) " more " (noun) "." } } }
}

/// Renders per-class metrics and the confusion matrix. Classes are numbered if the run has no schema.
fn class_sections(scores: &WorkerScores, round: u64, spec: &serde_json::Value) -> Markup {
    let Some(confusion) = &scores.confusion else { return html! {} };
    let schema = RunSpec::from_json(&spec.to_string()).ok().and_then(|spec| spec.data.schema);
    let names = schema.map(|schema| schema.classes()).unwrap_or_default();
    let name = |class: usize| names.get(class).cloned().unwrap_or_else(|| class.to_string());
    html! {
        h2 { "Results by class, round " (round) }
        div class="scroll" { table id="classes" class="narrow" {
            tr {
                th { "class" }
                @for column in ["examples", "sensitivity", "specificity", "precision", "F1", "AUC"] { th class="n" { (column) } }
            }
            @for (class, rates) in confusion.by_class().iter().enumerate().take(ROWS) {
                tr {
                    td { (name(class)) } td class="n" { (count(rates.examples)) }
                    @for rate in [rates.sensitivity, rates.specificity, rates.precision, rates.f1] {
                        td class="n" { (or_dash(rate, percent)) }
                    }
                    td class="n" { (or_dash(scores.auc.get(class).copied().flatten(), |area| format!("{area:.4}"))) }
                }
            }
        } }
        (omitted(confusion.classes, ROWS, "classes"))
        @if confusion.classes <= MATRIX_CLASSES {
            h2 { "Confusion matrix" }
            div class="scroll" { table id="confusion" class="matrix" {
                tr { th class="dim" { "label ↓ prediction →" } @for class in 0..confusion.classes { th class="n" { (name(class)) } } }
                @for label in 0..confusion.classes { tr { th { (name(label)) } (matrix_row(confusion.row(label), label)) } }
            } }
        }
    }
}

/// Renders the predictions for one label, shaded by their fraction of the row.
fn matrix_row(counts: &[u64], label: usize) -> Markup {
    let total = counts.iter().sum::<u64>().max(1) as f64;
    html! {
        @for (class, predictions) in counts.iter().enumerate() {
            @let colour = if class == label { "31,100,180" } else { "200,50,40" };
            @let opacity = 0.45 * *predictions as f64 / total;
            td class="n" style=(format!("background:rgba({colour},{opacity:.2})")) { (count(*predictions)) }
        }
    }
}
