//! Metadata and staleness statistics of the buffered updates in an asynchronous run.

use crate::machine::Buffered;
use algorithms::fold::UploadFacts;
use proto::event::Asynchrony;
use std::collections::BTreeMap;

impl Buffered {
    /// The scalars that a fold needs.
    pub fn fold_facts(&self) -> UploadFacts {
        UploadFacts { examples: self.facts.examples, steps: self.kept.steps, lr: self.kept.lr }
    }
}

/// Figures about a version's updates for its line of the metrics. `training` workers were at work when it was
/// committed, after it had been open for `seconds`.
pub fn asynchrony(updates: &[Buffered], training: usize, seconds: f64) -> Asynchrony {
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for update in updates {
        *counts.entry(update.staleness).or_default() += 1;
    }
    let sum: u64 = updates.iter().map(|update| update.staleness).sum();
    Asynchrony {
        mean_staleness: sum as f64 / updates.len().max(1) as f64,
        max_staleness: counts.keys().copied().max().unwrap_or(0),
        staleness: counts.into_iter().collect(),
        training,
        updates_per_s: if seconds > 0.0 { updates.len() as f64 / seconds } else { 0.0 },
    }
}
