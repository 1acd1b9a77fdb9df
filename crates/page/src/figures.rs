//! The figures of a federated evaluation, each with the sites and rows that it covers.

use crate::{
    events::mean_auc,
    metric_names::{best_metric, display_name, find_best, ranked},
    series::Unit,
    table::{self, percent},
};
use algorithms::evaluation::{ACCURACY, EvaluationSummary, LOSS, TRAIN_LOSS};
use proto::event::{RoundMetrics, read_summary};
use serde_json::Value;
use std::collections::BTreeMap;

/// The evaluation summaries of some rounds of one run. Rounds of older coordinators have none.
#[derive(Debug, Clone, Default)]
pub struct RunEvaluations(BTreeMap<u64, EvaluationSummary>);

impl FromIterator<(u64, EvaluationSummary)> for RunEvaluations {
    fn from_iter<Rounds: IntoIterator<Item = (u64, EvaluationSummary)>>(rounds: Rounds) -> Self {
        Self(rounds.into_iter().collect())
    }
}

impl RunEvaluations {
    /// Reads the summaries in JSON metrics records.
    pub(crate) fn parse(records: &[String]) -> Self {
        let records = records.iter().filter_map(|text| serde_json::from_str::<Value>(text).ok());
        records.filter_map(|record| Some((record["round"].as_u64()?, read_summary(&record)?))).collect()
    }

    pub(crate) fn get(&self, round: u64) -> Option<&EvaluationSummary> {
        self.0.get(&round)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the last round that has figures.
    pub(crate) fn latest(&self) -> Option<(u64, &EvaluationSummary)> {
        self.0
            .iter()
            .map(|(round, summary)| (*round, summary))
            .rfind(|(_, summary)| !summary.figures.is_empty())
    }

    /// Describes the coverage of a figure's latest value.
    pub(crate) fn latest_label(&self, name: &str) -> Option<String> {
        Some(label(self.latest()?.1, name).unwrap_or_else(|| "not in the latest evaluation".to_owned()))
    }

    /// Describes the coverage of the end of a figure's curve, and says so if the number of sites is known to vary.
    pub(crate) fn curve_label(&self, name: &str) -> Option<String> {
        let mut rounds =
            self.0.iter().filter_map(|(round, summary)| Some((round, summary, summary.figures.get(name)?)));
        let (round, summary, last) = rounds.next_back()?;
        let varies = rounds.any(|(_, _, figure)| figure.coverage.sites != last.coverage.sites);
        Some(format!(
            "round {round}: {}{}",
            summary.label(last),
            if varies { "; the sites vary by round" } else { "" }
        ))
    }

    /// Formats the best round with the coverage of its metric.
    pub(crate) fn describe_best(&self, best: &proto::v1::BestRound) -> String {
        let coverage = self.get(best.round).and_then(|summary| best_label(summary, &best.metric));
        with_label(table::best(best.round, &best.metric, best.value), coverage.as_deref())
    }

    /// Describes the coverage of the named figures in a row of a table. Only those that differ from the first are named.
    pub(crate) fn row_label<'a>(&self, round: u64, names: impl Iterator<Item = &'a str>) -> Option<String> {
        let summary = self.get(round)?;
        let groups = group(names.filter_map(|name| Some((label(summary, name)?, display_name(name)))));
        let ((first, _), others) = groups.split_first()?;
        let others = others.iter().map(|(label, names)| format!("{}: {label}", names.join(", ")));
        Some(std::iter::once(first.clone()).chain(others).collect::<Vec<_>>().join("; "))
    }
}

/// Describes the coverage of a figure.
pub(crate) fn label(summary: &EvaluationSummary, name: &str) -> Option<String> {
    summary.figures.get(name).map(|figure| summary.label(figure))
}

/// Describes the coverage of the metric that selects the best round, unless that is the training loss.
pub(crate) fn best_label(summary: &EvaluationSummary, best: &str) -> Option<String> {
    find_best(best, |name| label(summary, name)).filter(|_| best != TRAIN_LOSS)
}

/// Appends a coverage in parentheses.
pub(crate) fn with_label(text: String, label: Option<&str>) -> String {
    match label {
        Some(label) => format!("{text} ({label})"),
        None => text,
    }
}

/// Groups distinct texts by key, in order of first appearance.
pub(crate) fn group<Key: PartialEq>(items: impl Iterator<Item = (Key, String)>) -> Vec<(Key, Vec<String>)> {
    let mut groups: Vec<(Key, Vec<String>)> = Vec::new();
    for (key, text) in items {
        match groups.iter_mut().find(|(known, _)| *known == key) {
            Some((_, texts)) if texts.contains(&text) => {}
            Some((_, texts)) => texts.push(text),
            None => groups.push((key, vec![text])),
        }
    }
    groups
}

/// Returns whether a private run has replaced the record's counts of updates and bytes by zeros.
pub(crate) fn hides_participation(record: &RoundMetrics) -> bool {
    record.epsilon.is_some() && record.participants == 0 && record.bytes_down == 0
}

/// The headings of [`traffic_cells`].
pub(crate) const TRAFFIC_COLUMNS: [&str; 5] = ["updates", "rejected", "seconds", "down", "up"];

/// Formats a round's counts and duration.
pub(crate) fn traffic_cells(record: &RoundMetrics) -> [String; 5] {
    let count = |text: String| if hides_participation(record) { "–".to_owned() } else { text };
    [
        count(record.participants.to_string()),
        count(record.rejected.to_string()),
        format!("{:.2}", record.seconds),
        count(table::bytes(record.bytes_down)),
        count(table::bytes(record.bytes_up)),
    ]
}

/// A figure that is ready for display.
#[derive(Debug)]
pub(crate) struct DisplayedFigure {
    pub(crate) name: String,
    pub(crate) value: String,
    /// The value for the worst 10 % of workers.
    pub(crate) worst: Option<String>,
    pub(crate) coverage: Option<String>,
}

/// Returns the names and values of the accuracies and losses on the coordinator's held-out set.
pub(crate) fn central_figures(record: &RoundMetrics) -> Vec<(String, String)> {
    let averages = record
        .averages
        .iter()
        .map(|(name, scores)| (format!("{name} "), scores.eval_accuracy, scores.eval_loss));
    let mut figures = Vec::new();
    for (prefix, accuracy, loss) in
        std::iter::once((String::new(), record.eval_accuracy, record.eval_loss)).chain(averages)
    {
        figures.extend(accuracy.map(|value| (format!("{prefix}accuracy"), percent(value))));
        figures.extend(loss.map(|value| (format!("{prefix}loss"), Unit::Loss.format(value))));
    }
    figures
}

/// Returns the workers' built-in figures, followed by at most `limit` custom metrics.
pub(crate) fn displayed_figures(
    record: &RoundMetrics,
    summary: Option<&EvaluationSummary>,
    limit: usize,
) -> Vec<DisplayedFigure> {
    let pooled = |name: &str, key: &str, value: f64, worst: Option<f64>| {
        let unit = Unit::from_name(key);
        let noise = summary.and_then(|summary| summary.figures.get(key)?.noise_std);
        DisplayedFigure {
            name: display_name(name),
            value: unit.format(value)
                + &noise.map_or_else(String::new, |noise| format!(" ± {}", unit.format(noise))),
            worst: worst.map(|worst| unit.format(worst)),
            coverage: summary.and_then(|summary| label(summary, key)),
        }
    };
    let clients = record.clients.as_deref();
    let worst = clients.map(|clients| clients.accuracy.worst_decile);
    let mut figures = Vec::new();
    figures
        .extend(record.federated_accuracy.map(|value| pooled("workers' accuracy", ACCURACY, value, worst)));
    figures.extend(record.federated_loss.map(|value| pooled("workers' loss", LOSS, value, None)));
    if let Some(clients) = clients {
        if let Some(personal) = &clients.personal {
            let mut figure = pooled("personal accuracy", ACCURACY, personal.mean_accuracy, None);
            if personal.accuracy.clients != clients.accuracy.clients {
                figure.coverage = Some(table::pluralise(personal.accuracy.clients, "site"));
            }
            figures.push(figure);
        }
        let from_details = [
            ("calibration error", "calibration_error", clients.calibration.map(|estimate| estimate.ece)),
            ("AUC", "auroc", mean_auc(&clients.auc)),
        ];
        for (name, key, value) in from_details {
            let coverage = summary.and_then(|summary| Some(summary.describe(summary.per_class?)));
            let value = value.filter(|_| !record.eval_metrics.contains_key(key));
            figures.extend(value.map(|value| DisplayedFigure { coverage, ..pooled(name, key, value, None) }));
        }
    }
    for name in ranked(record.eval_metrics.keys(), best_metric(record)).into_iter().take(limit) {
        let worst = record.client_metrics.get(name).map(|spread| spread.worst_decile);
        figures.push(pooled(name, name, record.eval_metrics[name], worst));
    }
    figures
}
