//! Metadata and staleness statistics of the buffered updates in an asynchronous run.

use crate::machine::BufferedUpdate;
use algorithms::fold::UploadMetadata;
use proto::event::AsyncMetrics;
use std::collections::BTreeMap;

impl BufferedUpdate {
    /// Returns the metadata needed to accumulate this update.
    pub fn fold_facts(&self) -> UploadMetadata {
        UploadMetadata { examples: self.facts.examples, steps: self.kept.steps, lr: self.kept.lr }
    }
}

/// Computes the staleness and throughput metrics of one model version. `training` is the number of workers
/// that were training at the commit, and `seconds` is how long the version was open.
pub fn asynchrony(updates: &[BufferedUpdate], training: usize, seconds: f64) -> AsyncMetrics {
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for update in updates {
        *counts.entry(update.staleness).or_default() += 1;
    }
    let sum: u64 = updates.iter().map(|update| update.staleness).sum();
    AsyncMetrics {
        mean_staleness: sum as f64 / updates.len().max(1) as f64,
        max_staleness: counts.keys().copied().max().unwrap_or(0),
        staleness: counts.into_iter().collect(),
        training,
        updates_per_s: if seconds > 0.0 { updates.len() as f64 / seconds } else { 0.0 },
    }
}
