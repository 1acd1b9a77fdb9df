//! Counts the assignments that a region receives at once, so that its relay knows how many updates to expect
//! and can send their sum without delay.
//!
//! The coordinator does not know its relays by name. However, the workers behind a relay share a name prefix
//! that ends in a dot, and the relay knows its own prefix.

use crate::machine::Action;
use std::collections::BTreeMap;

/// The number of assignments sent together, by worker name prefix.
#[derive(Debug)]
pub(crate) struct AssignmentCounts(BTreeMap<String, u32>);

/// Returns the prefixes of a name that end in a dot, shortest first.
fn prefixes(worker: &str) -> impl Iterator<Item = &str> {
    worker.match_indices('.').map(move |(at, dot)| &worker[..at + dot.len()])
}

impl AssignmentCounts {
    /// Counts the assignments in `actions`.
    pub(crate) fn from_actions<'a>(actions: impl IntoIterator<Item = &'a Action>) -> Self {
        let mut counts = BTreeMap::new();
        for action in actions {
            let Action::Assign { worker, .. } = action else { continue };
            for beginning in prefixes(worker) {
                *counts.entry(beginning.to_owned()).or_default() += 1;
            }
        }
        Self(counts)
    }

    /// Returns the number of assignments for each prefix of this worker's name.
    pub(crate) fn for_worker(&self, worker: &str) -> Vec<u32> {
        prefixes(worker).map(|beginning| self.0.get(beginning).copied().unwrap_or(0)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignments_are_counted_for_each_region_and_subregion() {
        let order = |worker: &str| Action::Assign {
            worker: worker.into(),
            round: 1,
            committed: None,
            remaining_ms: 1,
        };
        let actions = ["north.east.1", "north.east.2", "north.1", "south.1", "alone"].map(order);
        let orders = AssignmentCounts::from_actions(actions.iter().chain([&Action::Persist]));
        assert_eq!(orders.for_worker("north.east.2"), [3, 2]);
        assert_eq!(orders.for_worker("south.1"), [1]);
        assert!(orders.for_worker("alone").is_empty());
    }
}
