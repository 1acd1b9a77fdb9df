//! Final metrics of a run, which form the columns of a comparison.

use super::read::{FinishedRun, RoundRecord};
use crate::experiments::{
    by_class::macro_average,
    trial_files::{UNSEEN, UNSEEN_TUNED},
};
use algorithms::evaluation::MetricGoal;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of classes for which per-class columns are shown.
const CLASSES: usize = 3;
/// The columns of a CSV file that are neither metrics nor settings.
const CSV_COLUMNS: [&str; 7] =
    ["label", "seed", "rounds_to_target", "bytes_to_target", "seconds_to_target", "difference", "p"];

/// A final metric of a run. Variants are in column order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FinalMetric {
    /// Accuracy on the held-out set, averaged over the last evaluated rounds.
    Accuracy,
    /// The best accuracy of any round.
    Best,
    /// Accuracy of the global model on the clients' held-out data.
    Shared,
    /// Accuracy of the personalised models on the clients' held-out data.
    Personal,
    /// A client accuracy measured after training, identified by its key in the summary.
    AtEnd(&'static str),
    /// Accuracy of the worst 10 % of clients.
    Worst,
    /// Macro-averaged F1 score.
    F1,
    /// Macro-averaged area under the ROC curve.
    Auc,
    /// Sensitivity (recall) of the named class.
    Sensitivity(String),
    /// A named metric that the model reports, averaged over the last evaluated rounds.
    Named(String),
    /// A named metric for the 10 % of clients that score worst on it.
    NamedWorst(String),
}

impl FinalMetric {
    /// Returns the key used in JSON and CSV output.
    pub(super) fn key(&self) -> String {
        match self {
            Self::Accuracy => "final_accuracy".into(),
            Self::Best => "best_accuracy".into(),
            Self::Shared => "federated_accuracy".into(),
            Self::Personal => "personal_accuracy".into(),
            Self::AtEnd(key) => (*key).into(),
            Self::Worst => "worst_accuracy".into(),
            Self::F1 => "f1".into(),
            Self::Auc => "auc".into(),
            Self::Sensitivity(class) => format!("sensitivity_{class}"),
            Self::Named(name) => name.clone(),
            Self::NamedWorst(name) => format!("worst_{name}"),
        }
    }

    /// Returns the column heading.
    pub(super) fn heading(&self) -> String {
        match self {
            Self::Accuracy => "final accuracy, %".into(),
            Self::Best => "best, %".into(),
            Self::Shared => "shared at clients, %".into(),
            Self::Personal => "personal, %".into(),
            Self::AtEnd(UNSEEN) => "unseen clients, %".into(),
            Self::AtEnd(UNSEEN_TUNED) => "unseen, fine-tuned, %".into(),
            Self::AtEnd(_) => "fine-tuned, %".into(),
            Self::Worst => "worst 10 % of clients, %".into(),
            Self::F1 => "F1, %".into(),
            Self::Auc => "AUC".into(),
            Self::Sensitivity(class) => format!("sensitivity {class}, %"),
            Self::Named(name) => display_name(name),
            Self::NamedWorst(name) => format!("{}, worst 10 % of clients", display_name(name)),
        }
    }

    /// Returns true if the metric covers only the worst clients.
    pub(super) fn is_worst_decile(&self) -> bool {
        matches!(self, Self::Worst | Self::NamedWorst(_))
    }

    /// Returns whether higher or lower values are better.
    pub(super) fn goal(&self) -> MetricGoal {
        if let Self::Named(name) | Self::NamedWorst(name) = self {
            MetricGoal::for_metric(name)
        } else {
            MetricGoal::Max
        }
    }

    fn is_share(&self) -> bool {
        !matches!(self, Self::Auc | Self::Named(_) | Self::NamedWorst(_))
    }

    /// Formats a value for the table.
    pub(super) fn show(&self, value: f64) -> String {
        if self.is_share() { format!("{:.2}", value * 100.0) } else { format!("{value:.4}") }
    }

    /// Formats a difference between two values, with its sign.
    pub(super) fn show_change(&self, change: f64) -> String {
        if self.is_share() { format!("{:+.2}", change * 100.0) } else { format!("{change:+.4}") }
    }
}

/// Returns the conventional spelling of a metric name, such as `RMSE`.
fn display_name(name: &str) -> String {
    match name {
        "mae" | "rmse" => name.to_uppercase(),
        "r2" => "R²".into(),
        _ => name.to_owned(),
    }
}

/// Returns the mean of the `last` most recent values.
fn last_of(lines: &[RoundRecord], last: usize, value: impl Fn(&RoundRecord) -> Option<f64>) -> Option<f64> {
    let known: Vec<f64> = lines.iter().filter_map(value).collect();
    let shown = &known[known.len().saturating_sub(last)..];
    (!shown.is_empty()).then(|| shown.iter().sum::<f64>() / shown.len() as f64)
}

/// Returns the final metrics of a run. Per-round metrics are averaged over the `last` most recent
/// evaluations.
pub(super) fn final_metrics(run: &FinishedRun, last: usize) -> BTreeMap<FinalMetric, f64> {
    let lines = &run.lines;
    let best = lines.iter().filter_map(|line| line.eval_accuracy).reduce(f64::max);
    let known = [
        (FinalMetric::Accuracy, last_of(lines, last, |line| line.eval_accuracy)),
        (FinalMetric::Best, best),
        (FinalMetric::Shared, last_of(lines, 1, |line| line.federated_accuracy)),
        (FinalMetric::Personal, last_of(lines, 1, |line| line.personal_accuracy)),
        (FinalMetric::Worst, last_of(lines, last, |line| line.worst_accuracy)),
        (FinalMetric::F1, macro_average(&run.classes, |class| class.rates.f1)),
        (FinalMetric::Auc, macro_average(&run.classes, |class| class.auc)),
    ];
    let few = run.classes.iter().filter(|_| run.classes.len() <= CLASSES);
    let sensitivities =
        few.map(|class| (FinalMetric::Sensitivity(class.name.clone()), class.rates.sensitivity));
    let at_end = run.clients.iter().map(|(&key, &value)| (FinalMetric::AtEnd(key), Some(value)));
    let built_in: Vec<_> = known.into_iter().chain(at_end).chain(sensitivities).collect();
    // A model's metric must not take the JSON key or the CSV column of a built-in one.
    let distinct = |name: &String| {
        let is_taken = built_in.iter().any(|(metric, value)| value.is_some() && metric.key() == *name);
        if is_taken || CSV_COLUMNS.contains(&name.as_str()) { format!("eval/{name}") } else { name.clone() }
    };
    let names: BTreeSet<&String> = lines.iter().flat_map(|line| line.named.keys()).collect();
    let named = names.into_iter().map(|name| {
        let value = last_of(lines, last, |line| line.named.get(name).copied());
        (FinalMetric::Named(distinct(name)), value)
    });
    let names: BTreeSet<&String> = lines.iter().flat_map(|line| line.named_worst.keys()).collect();
    let worst = names.into_iter().map(|name| {
        let value = last_of(lines, last, |line| line.named_worst.get(name).copied());
        (FinalMetric::NamedWorst(distinct(name)), value)
    });
    let all = built_in.iter().cloned().chain(named).chain(worst);
    all.filter_map(|(measure, value)| Some((measure, value?))).collect()
}
