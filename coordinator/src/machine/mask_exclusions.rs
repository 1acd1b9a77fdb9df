//! Decides when a worker that was excluded for its masks gets another try without reconnecting.
//!
//! A mismatch does not show which side is out of date. Changing the secret needs a restart, so an exclusion ends once
//! most of the workers on the other side have reconnected. Fewer are not enough, because each try can void a round.

use super::roster::WorkerRoster;
use std::collections::{BTreeMap, BTreeSet};

/// The connected workers that are excluded from masking groups.
#[derive(Debug, Clone, Default)]
pub(super) struct MaskExclusions {
    /// The workers whose updates were accepted in the round that is ending.
    pub(super) accepted: BTreeSet<String>,
    /// The workers that have connected since their last assignment, possibly with another secret.
    reconnected: BTreeSet<String>,
    excluded: BTreeMap<String, Comparison>,
    /// The workers whose exclusion has ended, until the driver has updated the run's status.
    pub(super) readmitted: BTreeSet<String>,
}

/// The workers with whose masks those of an excluded worker were compared.
#[derive(Debug, Clone)]
struct Comparison {
    total: usize,
    /// Those that have not reconnected since.
    unchanged: BTreeSet<String>,
}

impl Comparison {
    fn is_outdated(&self) -> bool {
        2 * self.unchanged.len() < self.total
    }
}

impl MaskExclusions {
    pub(super) fn assigned(&mut self, worker: &str) {
        self.reconnected.remove(worker);
    }

    /// Excludes a worker at the end of a round, unless the mismatch is already out of date.
    pub(super) fn exclude(&mut self, worker: String, roster: &mut WorkerRoster) {
        if !roster.is_connected(&worker) {
            roster.give_up(&worker);
            return;
        }
        let others = || self.accepted.iter().filter(|other| **other != worker);
        let unchanged = others().filter(|other| !self.reconnected.contains(*other)).cloned().collect();
        let comparison = Comparison { total: others().count(), unchanged };
        if comparison.is_outdated() || self.reconnected.contains(&worker) {
            self.readmitted.insert(worker);
        } else {
            roster.give_up(&worker);
            self.excluded.insert(worker, comparison);
        }
    }

    /// Records a new connection, and ends the exclusions that are now out of date.
    pub(super) fn joined(&mut self, worker: &str, roster: &mut WorkerRoster) {
        self.forget(worker);
        self.reconnected.insert(worker.to_owned());
        self.excluded.retain(|excluded, comparison| {
            comparison.unchanged.remove(worker);
            if comparison.is_outdated() {
                roster.connect(excluded);
                self.readmitted.insert(excluded.clone());
            }
            !comparison.is_outdated()
        });
    }

    /// Ensures that a worker returns only by joining again.
    pub(super) fn forget(&mut self, worker: &str) {
        self.excluded.remove(worker);
        self.readmitted.remove(worker);
    }
}
