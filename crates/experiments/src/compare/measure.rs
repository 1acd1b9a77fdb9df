//! Numbers that runs end with: the columns of a comparison.

use super::read::{Line, Run};
use crate::{
    by_class::mean,
    trial_files::{UNSEEN, UNSEEN_TUNED},
};
use algorithms::evaluation::Goal;
use std::collections::{BTreeMap, BTreeSet};

/// Most classes of which each has a column.
const CLASSES: usize = 3;

/// A number that a run ends with, in the order of columns.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Measure {
    /// Accuracy on the held-out set, mean of the last evaluated rounds.
    Accuracy,
    /// The best accuracy of any round.
    Best,
    /// Accuracy of the shared model on what clients hold out.
    Shared,
    /// Accuracy of the clients' own models there.
    Personal,
    /// Accuracy of clients at the end, by its key in the summary.
    AtEnd(&'static str),
    /// Accuracy for the tenth of the clients that fares worst.
    Worst,
    /// F1, mean over the classes.
    F1,
    /// Area under the ROC curve, mean over the classes.
    Auc,
    /// Share of a class's examples that are recognised.
    Sensitivity(String),
    /// A metric that the model names, mean of the last evaluated rounds.
    Named(String),
    /// A metric that the model names, for the tenth of the clients that fares worst by it.
    NamedWorst(String),
}

impl Measure {
    /// Name for programs.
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

    /// Heading of a column.
    pub(super) fn heading(&self) -> String {
        match self {
            Self::Accuracy => "final accuracy, %".into(),
            Self::Best => "best, %".into(),
            Self::Shared => "shared at clients, %".into(),
            Self::Personal => "personal, %".into(),
            Self::AtEnd(UNSEEN) => "unseen clients, %".into(),
            Self::AtEnd(UNSEEN_TUNED) => "unseen, fine-tuned, %".into(),
            Self::AtEnd(_) => "fine-tuned, %".into(),
            Self::Worst => "worst tenth of clients, %".into(),
            Self::F1 => "F1, %".into(),
            Self::Auc => "AUC".into(),
            Self::Sensitivity(class) => format!("sensitivity {class}, %"),
            Self::Named(name) => written(name),
            Self::NamedWorst(name) => format!("{}, worst tenth of clients", written(name)),
        }
    }

    /// Whether it tells of the worst clients alone.
    pub(super) fn is_of_worst(&self) -> bool {
        matches!(self, Self::Worst | Self::NamedWorst(_))
    }

    /// Direction in which it gets better.
    pub(super) fn goal(&self) -> Goal {
        if let Self::Named(name) | Self::NamedWorst(name) = self { Goal::of(name) } else { Goal::Max }
    }

    fn is_share(&self) -> bool {
        !matches!(self, Self::Auc | Self::Named(_) | Self::NamedWorst(_))
    }

    /// A value as the column has it.
    pub(super) fn show(&self, value: f64) -> String {
        if self.is_share() { format!("{:.2}", value * 100.0) } else { format!("{value:.4}") }
    }

    /// A difference of two values, with its sign.
    pub(super) fn show_change(&self, change: f64) -> String {
        if self.is_share() { format!("{:+.2}", change * 100.0) } else { format!("{change:+.4}") }
    }
}

/// A metric's name as papers write it.
fn written(name: &str) -> String {
    match name {
        "mae" | "rmse" => name.to_uppercase(),
        "r2" => "R²".into(),
        _ => name.to_owned(),
    }
}

/// Mean of the last values that were measured.
fn last_of(lines: &[Line], last: usize, value: impl Fn(&Line) -> Option<f64>) -> Option<f64> {
    let known: Vec<f64> = lines.iter().filter_map(value).collect();
    let shown = &known[known.len().saturating_sub(last)..];
    (!shown.is_empty()).then(|| shown.iter().sum::<f64>() / shown.len() as f64)
}

/// Measured numbers of a run; values of rounds are means of the `last` evaluated ones.
pub(super) fn measures(run: &Run, last: usize) -> BTreeMap<Measure, f64> {
    let lines = &run.lines;
    let best = lines.iter().filter_map(|line| line.eval_accuracy).reduce(f64::max);
    let known = [
        (Measure::Accuracy, last_of(lines, last, |line| line.eval_accuracy)),
        (Measure::Best, best),
        (Measure::Shared, last_of(lines, 1, |line| line.federated_accuracy)),
        (Measure::Personal, last_of(lines, 1, |line| line.personal_accuracy)),
        (Measure::Worst, last_of(lines, last, |line| line.worst_accuracy)),
        (Measure::F1, mean(&run.classes, |class| class.rates.f1)),
        (Measure::Auc, mean(&run.classes, |class| class.auc)),
    ];
    let few = run.classes.iter().filter(|_| run.classes.len() <= CLASSES);
    let sensitivities = few.map(|class| (Measure::Sensitivity(class.name.clone()), class.rates.sensitivity));
    let names: BTreeSet<&String> = lines.iter().flat_map(|line| line.named.keys()).collect();
    let named = names.into_iter().map(|name| {
        let value = last_of(lines, last, |line| line.named.get(name).copied());
        (Measure::Named(name.clone()), value)
    });
    let names: BTreeSet<&String> = lines.iter().flat_map(|line| line.named_worst.keys()).collect();
    let worst = names.into_iter().map(|name| {
        let value = last_of(lines, last, |line| line.named_worst.get(name).copied());
        (Measure::NamedWorst(name.clone()), value)
    });
    let at_end = run.clients.iter().map(|(&key, &value)| (Measure::AtEnd(key), Some(value)));
    let all = known.into_iter().chain(at_end).chain(sensitivities).chain(named).chain(worst);
    all.filter_map(|(measure, value)| Some((measure, value?))).collect()
}
