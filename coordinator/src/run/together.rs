//! Counts the assignments that a region receives at once, so that its relay knows how many updates to expect
//! and can send their sum without delay.
//!
//! The coordinator does not know its relays by name. However, the workers behind a relay share a name prefix
//! that ends in a dot, and the relay knows its own prefix.

use crate::machine::Action;
use std::collections::BTreeMap;

/// The number of assignments sent together, by worker name prefix.
#[derive(Debug)]
pub(super) struct OrdersTogether(BTreeMap<String, u32>);

/// Returns the prefixes of a name that end in a dot, shortest first.
fn beginnings(worker: &str) -> impl Iterator<Item = &str> {
    worker.match_indices('.').map(move |(at, dot)| &worker[..at + dot.len()])
}

impl OrdersTogether {
    /// Counts the assignments in `actions`.
    pub(super) fn among<'a>(actions: impl IntoIterator<Item = &'a Action>) -> Self {
        let mut counts = BTreeMap::new();
        for action in actions {
            let Action::Assign { worker, .. } = action else { continue };
            for beginning in beginnings(worker) {
                *counts.entry(beginning.to_owned()).or_default() += 1;
            }
        }
        Self(counts)
    }

    /// Returns the number of assignments for each prefix of this worker's name.
    pub(super) fn with(&self, worker: &str) -> Vec<u32> {
        beginnings(worker).map(|beginning| self.0.get(beginning).copied().unwrap_or(0)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_are_counted_for_each_region_and_its_parts() {
        let order = |worker: &str| Action::Assign {
            worker: worker.into(),
            round: 1,
            committed: None,
            remaining_ms: 1,
        };
        let actions = ["north.east.1", "north.east.2", "north.1", "south.1", "alone"].map(order);
        let orders = OrdersTogether::among(actions.iter().chain([&Action::Persist]));
        assert_eq!(orders.with("north.east.2"), [3, 2]);
        assert_eq!(orders.with("south.1"), [1]);
        assert!(orders.with("alone").is_empty());
    }
}
