//! Chooses and names the custom metrics that a line, table or plot has room for.

use algorithms::evaluation::{ACCURACY, BestMetric, LOSS, ScoreMetric};
use proto::event::RoundMetrics;
use std::collections::BTreeSet;

/// Maximum number of custom metrics in a line, a table of rounds or a set of plots.
pub(crate) const SHOWN: usize = 8;

/// The built-in series and columns that a model's metric could be mistaken for.
const RESERVED: [&str; 14] = [
    "round",
    "epsilon",
    "train_loss",
    "eval_loss",
    "eval_accuracy",
    "federated_loss",
    "federated_accuracy",
    "participants",
    "updates",
    "rejected",
    "seconds",
    "down",
    "up",
    "coverage",
];

/// Returns the name under which a custom metric is displayed. The Python package uses the same prefix.
pub fn display_name(name: &str) -> String {
    if RESERVED.contains(&name) { format!("eval/{name}") } else { name.to_owned() }
}

/// Returns the metric that selects the best round, as the run file spells it.
pub(crate) fn best_metric(record: &RoundMetrics) -> Option<&str> {
    record.best.as_ref().map(|best| best.metric.as_str())
}

/// Looks up the metric that `evaluation.best` names, which may have a prefix such as `val_`.
pub(crate) fn find_best<T>(best: &str, get: impl Fn(&str) -> Option<T>) -> Option<T> {
    BestMetric { metric: best.to_owned(), goal: None }.find(get)
}

/// Orders distinct names by importance: the `best` metrics, the standard figures, single metrics, and then the
/// members of lists such as `dice/3`.
pub(crate) fn ranked<'a, 'b>(
    names: impl IntoIterator<Item = &'a String>,
    best: impl IntoIterator<Item = &'b str>,
) -> Vec<&'a str> {
    let names: BTreeSet<&str> = names.into_iter().map(String::as_str).collect();
    let mut first: Vec<&str> =
        best.into_iter().filter_map(|best| find_best(best, |name| names.get(name).copied())).collect();
    first.extend([ACCURACY, LOSS]);
    first.extend(ScoreMetric::standard().filter_map(|(name, _)| names.get(name).copied()));
    let mut names: Vec<&str> = names.into_iter().collect();
    names.sort_by_cached_key(|&name| {
        let member = name.rsplit_once('/').map(|(list, index)| (list, index.parse::<u64>().ok()));
        (first.iter().position(|known| *known == name).unwrap_or(usize::MAX), member)
    });
    names
}

/// Says how many items are left out and where they are, if any are.
pub(crate) fn omitted_note(total: usize, shown: usize, plural: &str) -> Option<String> {
    (total > shown)
        .then(|| format!("{} of {total} {plural} left out (see `starling run show --json`)", total - shown))
}
