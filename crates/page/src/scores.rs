//! Formats the latest federated evaluation as tables: its figures, per-class metrics, and the scores of workers
//! that agreed to be named.

use crate::{
    RunEvaluations,
    figures::{displayed_figures, label},
    metric_names::{SHOWN, best_metric, display_name, omitted_note, ranked},
    single_class::{class_name, only_predicted_class, single_class_warning},
    table::{or_dash, percent, table},
};
use algorithms::evaluation::EvaluationSummary;
use proto::event::{RoundMetrics, WorkerScores};
use spec::RunSpec;
use std::collections::BTreeMap;

/// Maximum number of custom metrics in the table of figures.
const FIGURES: usize = 20;
/// Maximum number of metric columns in a table of sites: accuracy, loss and the custom metrics.
pub(crate) const SITE_COLUMNS: usize = SHOWN + 2;
/// Maximum number of classes for which per-class rows are shown.
const CLASSES: usize = 20;
/// Row label for the aggregate of all workers. It is not a valid worker name.
const ALL: &str = "(all)";

/// Returns the tables for the `delivered` round, or else the last one that workers evaluated. Classes without an entry in
/// `names` are numbered.
pub(crate) fn tables(
    metrics: &[RoundMetrics],
    evaluations: &RunEvaluations,
    names: &[String],
    delivered: Option<u64>,
) -> Vec<String> {
    let latest = evaluations.latest().map(|(round, _)| round);
    let has_figures = |line: &RoundMetrics| has_worker_scores(line) || evaluations.get(line.round).is_some();
    let line = metrics.iter().find(|line| Some(line.round) == delivered && has_figures(line));
    let last = || metrics.iter().rfind(|line| has_worker_scores(line) || Some(line.round) == latest);
    let Some(line) = line.or_else(last) else { return Vec::new() };
    let summary = evaluations.get(line.round);
    let heading = format!("worker, round {}", line.round);
    let (all, coverage) = class_totals(line, summary).unzip();
    let coverage =
        coverage.flatten().map_or_else(String::new, |coverage| format!("{ALL} covers {coverage}\n"));
    let named = line.by_worker.iter().map(|(worker, scores)| (worker.as_str(), scores));
    let score_sources = all.iter().map(|scores| (ALL, scores)).chain(named);
    let classes: Vec<Vec<String>> =
        score_sources.flat_map(|(worker, scores)| class_rows(worker, scores, names)).collect();
    let columns = [&heading, "class", "examples", "sensitivity", "specificity", "precision", "F1", "AUC"];
    let by_class = (!classes.is_empty()).then(|| coverage + &table(&columns, &classes));
    let figures = summary.map(|summary| figure_table(line, summary));
    [figures, worker_table(&heading, line), unnamed_note(line, summary), by_class]
        .into_iter()
        .flatten()
        .collect()
}

/// Returns the class names in a run's JSON settings, if it has any.
pub(crate) fn class_names(spec: &str) -> Vec<String> {
    RunSpec::from_json(spec).map_or_default(|spec| summary::class_names(&spec))
}

/// Returns the pooled per-class results and their coverage. A masked evaluation has them only in its curves.
pub(crate) fn class_totals(
    line: &RoundMetrics,
    summary: Option<&EvaluationSummary>,
) -> Option<(WorkerScores, Option<String>)> {
    let (confusion, auc, coverage) = if let Some(clients) = &line.clients
        && let Some(confusion) = &clients.confusion
    {
        (
            confusion,
            clients.auc.clone(),
            summary.and_then(|summary| Some(summary.describe(summary.per_class?))),
        )
    } else {
        let curves = summary?.curves.as_ref()?;
        (curves.confusion.as_ref()?, curves.areas(), label(summary?, &curves.figure))
    };
    Some((WorkerScores { metrics: BTreeMap::new(), confusion: Some(confusion.clone()), auc }, coverage))
}

/// Returns a warning if the model predicts one class for all examples.
pub(crate) fn constant_prediction_warning(scores: &WorkerScores, names: &[String]) -> Option<String> {
    let confusion = scores.confusion.as_ref()?;
    let class = only_predicted_class(confusion.classes, &confusion.counts)?;
    Some(single_class_warning(&class_name(names, class)))
}

/// Appends a line that counts the metrics beyond `shown`.
pub(crate) fn with_omitted(table: String, total: usize, shown: usize) -> String {
    table + &omitted_note(total, shown, "metrics").map_or_else(String::new, |note| format!("\n{note}"))
}

fn figure_table(line: &RoundMetrics, summary: &EvaluationSummary) -> String {
    let rows = displayed_figures(line, Some(summary), FIGURES).into_iter().map(|figure| {
        vec![
            figure.name,
            figure.value,
            or_dash(figure.worst, String::from),
            or_dash(figure.coverage, String::from),
        ]
    });
    let heading = format!("figure, round {}", line.round);
    let text = table(&[&heading, "value", "worst 10 %", "coverage"], &rows.collect::<Vec<_>>());
    with_omitted(text, line.eval_metrics.len(), FIGURES)
}

/// Returns whether a metrics record holds the results of a federated evaluation.
pub(crate) fn has_worker_scores(line: &RoundMetrics) -> bool {
    line.clients.is_some() || line.has_federated_scores() || !line.by_worker.is_empty()
}

/// Explains why some workers that reported scores have no row.
pub(crate) fn unnamed_note(line: &RoundMetrics, summary: Option<&EvaluationSummary>) -> Option<String> {
    if line.by_worker.is_empty() && summary.is_some_and(|summary| summary.masked || summary.noised) {
        return Some("Secure and private evaluations have no results by site".to_owned());
    }
    let spreads = line.clients.iter().map(|clients| &clients.accuracy).chain(line.client_metrics.values());
    let reported = spreads.map(|spread| spread.clients).max()?;
    let unnamed = reported.saturating_sub(line.by_worker.len());
    (unnamed > 0).then(|| {
        format!("{unnamed} of {reported} workers appear only in the totals and the worst 10 %, because their owners have not set `report_metrics = true`")
    })
}

/// Returns the metrics of the named sites, most important first.
pub(crate) fn site_metrics(line: &RoundMetrics) -> Vec<&str> {
    ranked(line.by_worker.values().flat_map(|scores| scores.metrics.keys()), best_metric(line))
}

fn worker_table(heading: &str, line: &RoundMetrics) -> Option<String> {
    let names = site_metrics(line);
    let shown = || names.iter().copied().take(SITE_COLUMNS);
    let row = |(worker, scores): (&String, &WorkerScores)| {
        let value = |name: &str| or_dash(scores.metrics.get(name), |value| format!("{value:.4}"));
        std::iter::once(worker.clone()).chain(shown().map(value)).collect()
    };
    let rows: Vec<Vec<String>> = line.by_worker.iter().map(row).collect();
    let labels: Vec<String> = shown().map(display_name).collect();
    let columns: Vec<&str> = std::iter::once(heading).chain(labels.iter().map(String::as_str)).collect();
    (!rows.is_empty()).then(|| with_omitted(table(&columns, &rows), names.len(), SITE_COLUMNS))
}

fn class_rows(worker: &str, scores: &WorkerScores, names: &[String]) -> Vec<Vec<String>> {
    let Some(confusion) = scores.confusion.as_ref().filter(|confusion| confusion.classes <= CLASSES) else {
        return Vec::new();
    };
    let rates = confusion.by_class().into_iter().enumerate();
    let rows = rates.map(|(class, rates)| {
        let name = class_name(names, class);
        let shares = [rates.sensitivity, rates.specificity, rates.precision, rates.f1];
        let area = or_dash(scores.auc.get(class).copied().flatten(), |area| format!("{area:.4}"));
        let known = [worker.to_owned(), name, rates.examples.to_string()];
        known.into_iter().chain(shares.map(|share| or_dash(share, percent))).chain([area]).collect()
    });
    rows.collect()
}
