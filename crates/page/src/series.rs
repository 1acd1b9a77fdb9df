//! The metrics that the dashboard tracks over rounds. Table columns, plots and comparisons all use this list,
//! so they name and format a metric in the same way.

use crate::{
    RunEvaluations,
    metric_names::{SHOWN, display_name, ranked},
    plot::PlotPoint,
    table::percent,
    view::RunView,
};
use algorithms::evaluation::{ACCURACY, LOSS};

type Field = fn(&PlotPoint) -> Option<f64>;

const BUILT_IN: [(&str, Unit, Option<&str>, Field); 8] = [
    ("accuracy", Unit::Accuracy, None, |point| point.eval_accuracy),
    ("workers' accuracy", Unit::Accuracy, Some(ACCURACY), |point| point.federated_accuracy),
    ("worst-decile accuracy", Unit::Accuracy, Some(ACCURACY), |point| point.worst_decile),
    ("personalised accuracy", Unit::Accuracy, None, |point| point.personal_accuracy),
    ("loss", Unit::Loss, None, |point| point.eval_loss),
    ("workers' loss", Unit::Loss, Some(LOSS), |point| point.federated_loss),
    ("train loss", Unit::Loss, None, |point| point.train_loss),
    ("ledger ε", Unit::Other, None, |point| point.epsilon),
];

/// What a metric measures. Accuracies share one plot, and so do losses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Accuracy,
    Loss,
    Other,
}

impl Unit {
    /// Returns the unit in which a figure of an evaluation is formatted.
    pub(crate) fn from_name(name: &str) -> Self {
        if name == ACCURACY { Self::Accuracy } else { Self::Other }
    }

    /// Formats a value for a table.
    pub(crate) fn format(self, value: f64) -> String {
        if self == Self::Accuracy { percent(value) } else { format!("{value:.4}") }
    }
}

/// One metric of a run.
#[derive(Debug, Clone)]
pub(crate) struct Metric<'a> {
    pub(crate) name: String,
    /// The figure of a federated evaluation whose coverage applies.
    pub(crate) figure: Option<&'a str>,
    pub(crate) unit: Unit,
    /// `None` for a custom metric, which is looked up by `figure`.
    field: Option<Field>,
}

impl Metric<'_> {
    /// Returns the metric's value in one round.
    pub(crate) fn value(&self, point: &PlotPoint) -> Option<f64> {
        let value =
            self.field.map_or_else(|| point.eval_metrics.get(self.figure?).copied(), |field| field(point));
        value.filter(|value| value.is_finite())
    }

    /// Returns the metric's most recent value.
    pub(crate) fn latest(&self, points: &[PlotPoint]) -> Option<f64> {
        points.iter().rev().find_map(|point| self.value(point))
    }

    /// Describes the coverage of the metric's most recent value.
    pub(crate) fn latest_label(&self, evaluations: &RunEvaluations) -> Option<String> {
        evaluations.latest_label(self.figure?)
    }

    /// Returns `(round, value)` for each round with a value. Accuracies are in per cent.
    pub(crate) fn curve(&self, points: &[PlotPoint]) -> Vec<(u64, f64)> {
        let scale = if self.unit == Unit::Accuracy { 100.0 } else { 1.0 };
        points.iter().filter_map(|point| Some((point.round, self.value(point)? * scale))).collect()
    }
}

/// Returns the custom metrics of some runs, most important first.
pub(crate) fn custom_names(runs: &[RunView]) -> Vec<&str> {
    let names = runs.iter().flat_map(|run| &run.points).flat_map(|point| point.eval_metrics.keys());
    ranked(names, runs.iter().filter_map(RunView::best_metric))
}

/// Returns the metrics to display for some runs.
pub(crate) fn run_metrics(runs: &[RunView]) -> Vec<Metric<'_>> {
    measured(&runs.iter().flat_map(|run| &run.points), &custom_names(runs))
}

/// Returns the built-in metrics and the first few of `custom`, if they have a value in at least one of `points`.
pub(crate) fn measured<'a>(
    points: &(impl Iterator<Item = &'a PlotPoint> + Clone),
    custom: &[&'a str],
) -> Vec<Metric<'a>> {
    let built_in = BUILT_IN.into_iter().map(|(name, unit, figure, field)| Metric {
        name: name.to_owned(),
        figure,
        unit,
        field: Some(field),
    });
    let custom = custom.iter().take(SHOWN).map(|&name| Metric {
        name: display_name(name),
        figure: Some(name),
        unit: Unit::Other,
        field: None,
    });
    built_in
        .chain(custom)
        .filter(|metric| points.clone().any(|point| metric.value(point).is_some()))
        .collect()
}
