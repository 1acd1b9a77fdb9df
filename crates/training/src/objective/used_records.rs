//! Counts the distinct records in the mini-batches of a local run.

use std::collections::BTreeMap;

/// A set of example indices. It is a sparse bit set, because a model's sampler may return any index.
#[derive(Debug, Default)]
pub(super) struct UsedRecords(BTreeMap<usize, u64>);

impl UsedRecords {
    pub(super) fn add(&mut self, batches: &[Vec<usize>]) {
        for index in batches.iter().flatten() {
            *self.0.entry(index / 64).or_default() |= 1 << (index % 64);
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.0.values().map(|bits| u64::from(bits.count_ones())).sum()
    }
}
