//! The metrics that the dashboard tracks over rounds. Table columns, plots and comparisons all use this list,
//! so they name and format a metric in the same way.

use crate::{plot::PlotPoint, table::percent};
use std::collections::BTreeSet;

/// Maximum number of custom metrics, chosen in name order.
const CUSTOM: usize = 8;

type Field = fn(&PlotPoint) -> Option<f64>;

const BUILT_IN: [(&str, Unit, Field); 8] = [
    ("accuracy", Unit::Accuracy, |point| point.eval_accuracy),
    ("workers' accuracy", Unit::Accuracy, |point| point.federated_accuracy),
    ("worst-decile accuracy", Unit::Accuracy, |point| point.worst_decile),
    ("personalised accuracy", Unit::Accuracy, |point| point.personal_accuracy),
    ("loss", Unit::Loss, |point| point.eval_loss),
    ("workers' loss", Unit::Loss, |point| point.federated_loss),
    ("train loss", Unit::Loss, |point| point.train_loss),
    ("ε", Unit::Other, |point| point.epsilon),
];

/// What a metric measures. Accuracies share one plot, and so do losses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Accuracy,
    Loss,
    Other,
}

impl Unit {
    /// Formats a value for a table.
    pub(crate) fn format(self, value: f64) -> String {
        if self == Self::Accuracy { percent(value) } else { format!("{value:.4}") }
    }
}

/// One metric of a run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Metric<'a> {
    pub(crate) name: &'a str,
    pub(crate) unit: Unit,
    /// `None` for a custom metric, which is looked up by name.
    field: Option<Field>,
}

impl Metric<'_> {
    /// Returns the metric's value in one round.
    pub(crate) fn value(&self, point: &PlotPoint) -> Option<f64> {
        let value =
            self.field.map_or_else(|| point.eval_metrics.get(self.name).copied(), |field| field(point));
        value.filter(|value| value.is_finite())
    }

    /// Returns the metric's most recent value.
    pub(crate) fn latest(&self, points: &[PlotPoint]) -> Option<f64> {
        points.iter().rev().find_map(|point| self.value(point))
    }

    /// Returns `(round, value)` for each round with a value. Accuracies are in per cent.
    pub(crate) fn curve(&self, points: &[PlotPoint]) -> Vec<(u64, f64)> {
        let scale = if self.unit == Unit::Accuracy { 100.0 } else { 1.0 };
        points.iter().filter_map(|point| Some((point.round, self.value(point)? * scale))).collect()
    }
}

/// Returns the metrics that have a value in at least one of `points`.
pub(crate) fn measured<'a>(points: &(impl Iterator<Item = &'a PlotPoint> + Clone)) -> Vec<Metric<'a>> {
    let built_in = BUILT_IN.into_iter().map(|(name, unit, field)| Metric { name, unit, field: Some(field) });
    let names: BTreeSet<&str> =
        points.clone().flat_map(|point| point.eval_metrics.keys().map(String::as_str)).collect();
    let custom = names.into_iter().take(CUSTOM).map(|name| Metric { name, unit: Unit::Other, field: None });
    built_in
        .chain(custom)
        .filter(|metric| points.clone().any(|point| metric.value(point).is_some()))
        .collect()
}
