//! Tracks the workers behind a relay during one round: whose update is pending, summed, sent or accepted. No
//! I/O.
//!
//! An update cannot be removed from a sum. A worker is therefore not reassigned while a sum with its update
//! may still be accepted, just as the coordinator does not reassign accepted workers. A worker that had lost
//! its disk would train a different update and keep the client state of that one.

use crate::machine::UploadDecision;
use proto::v1::{RejectReason, SummedUpdate};
use std::collections::BTreeMap;

#[derive(Debug, Clone, PartialEq)]
enum RelayMember {
    /// The worker's update is pending.
    Training,
    /// The worker is disconnected. Its update is still accepted, but the relay does not wait for it.
    Away,
    /// The worker declined, or its update was rejected.
    Out,
    /// The worker's update is in the sum.
    Folded(SummedUpdate),
    /// The sum that contains the worker's update is being uploaded.
    Sent,
    /// The coordinator accepted the worker's update before the session with this number started.
    Counted(u64),
}

/// The state of each worker in one round.
#[derive(Debug, Default)]
pub(super) struct RoundMembers {
    members: BTreeMap<String, RelayMember>,
}

impl RoundMembers {
    /// Records an assignment that arrived on this session. Returns whether to forward it to the worker.
    pub(super) fn assign(&mut self, worker: &str, session: u64) -> bool {
        let is_settled = match self.members.get(worker) {
            Some(RelayMember::Folded(_) | RelayMember::Sent) => true,
            // An older session's assignment predates the acceptance. A newer one means the coordinator lost
            // the update.
            Some(RelayMember::Counted(at)) => session < *at,
            _ => false,
        };
        if !is_settled {
            self.members.insert(worker.to_owned(), RelayMember::Training);
        }
        !is_settled
    }

    /// Decides whether a worker may upload its update.
    pub(super) fn offer(&self, worker: &str) -> UploadDecision {
        match self.members.get(worker) {
            Some(RelayMember::Training | RelayMember::Away) => UploadDecision::Accept,
            Some(RelayMember::Folded(_) | RelayMember::Sent | RelayMember::Counted(_)) => {
                UploadDecision::Duplicate
            }
            Some(RelayMember::Out) | None => UploadDecision::reject(
                RejectReason::NotAssigned,
                "the worker has no assignment for this round",
            ),
        }
    }

    /// Records that a worker's update is in the sum.
    pub(super) fn record_summed(&mut self, update: SummedUpdate) {
        self.members.insert(update.worker.clone(), RelayMember::Folded(update));
    }

    /// Stops waiting for a disconnected worker.
    pub(super) fn leave(&mut self, worker: &str) {
        if let Some(member) = self.members.get_mut(worker).filter(|member| **member == RelayMember::Training)
        {
            *member = RelayMember::Away;
        }
    }

    /// Removes a worker from the round. Returns false if its update is already in a sum.
    pub(super) fn dismiss(&mut self, worker: &str) -> bool {
        let is_in = matches!(self.members.get(worker), Some(RelayMember::Folded(_) | RelayMember::Sent));
        if !is_in {
            self.members.insert(worker.to_owned(), RelayMember::Out);
        }
        !is_in
    }

    /// Records that the coordinator accepted an update that was forwarded on its own.
    pub(super) fn record_forwarded(&mut self, worker: &str, at: u64) {
        self.members.insert(worker.to_owned(), RelayMember::Counted(at));
    }

    /// Returns the number of workers that were assigned this round.
    pub(super) fn count(&self) -> usize {
        self.members.len()
    }

    /// Returns whether any update is pending.
    pub(super) fn is_awaiting(&self) -> bool {
        self.members.values().any(|member| *member == RelayMember::Training)
    }

    /// Returns whether a sum is ready to send. Only one sum is uploaded at a time.
    pub(super) fn has_sum(&self) -> bool {
        let is_on_its_way = self.members.values().any(|member| *member == RelayMember::Sent);
        !is_on_its_way && self.members.values().any(|member| matches!(member, RelayMember::Folded(_)))
    }

    /// Returns the workers whose updates are in a sum that has not been accepted yet.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &String> {
        let waits = |member: &RelayMember| matches!(member, RelayMember::Folded(_) | RelayMember::Sent);
        self.members.iter().filter(move |(_, member)| waits(member)).map(|(worker, _)| worker)
    }

    /// Marks the sum as sent and returns the updates in it.
    pub(super) fn send(&mut self) -> Vec<SummedUpdate> {
        let mut updates = Vec::new();
        for member in self.members.values_mut() {
            if let RelayMember::Folded(update) = member {
                updates.push(std::mem::take(update));
                *member = RelayMember::Sent;
            }
        }
        updates
    }

    /// Records that the uploaded sum was accepted before the session with this number started.
    pub(super) fn confirm(&mut self, at: u64) {
        for member in self.members.values_mut().filter(|member| **member == RelayMember::Sent) {
            *member = RelayMember::Counted(at);
        }
    }

    /// Records that the uploaded sum was lost. Returns the workers that must be assigned again.
    pub(super) fn lose(&mut self) -> Vec<String> {
        let lost = self.members.extract_if(.., |_, member| *member == RelayMember::Sent);
        lost.map(|(worker, _)| worker).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(worker: &str) -> SummedUpdate {
        SummedUpdate { worker: worker.into(), examples: 3, steps: 1, ..SummedUpdate::default() }
    }

    fn round(workers: &[&str]) -> RoundMembers {
        let mut members = RoundMembers::default();
        for worker in workers {
            assert!(members.assign(worker, 0));
        }
        members
    }

    #[test]
    fn a_sum_waits_for_all_workers_that_can_still_answer() {
        let mut members = round(&["a", "b", "c"]);
        members.record_summed(update("a"));
        assert!(members.is_awaiting() && members.has_sum());
        members.leave("b");
        assert!(members.dismiss("c"));
        assert!(!members.is_awaiting());
        assert_eq!(members.send(), [update("a")]);
        members.record_summed(update("b"));
        assert!(!members.has_sum(), "one sum is on its way at a time");
        members.confirm(1);
        assert_eq!(members.send(), [update("b")]);
    }

    #[test]
    fn a_worker_whose_update_may_be_aggregated_is_not_asked_again() {
        let mut members = round(&["a"]);
        members.record_summed(update("a"));
        assert!(!members.assign("a", 5) && !members.dismiss("a"));
        members.send();
        assert!(!members.assign("a", 5));
        assert_eq!(members.offer("a"), UploadDecision::Duplicate);
        members.confirm(7);
        assert!(!members.assign("a", 6), "the order is older than the verdict");
        assert!(members.assign("a", 8), "the coordinator has lost the sum");
        assert_eq!(members.offer("a"), UploadDecision::Accept);
    }

    #[test]
    fn a_lost_sum_lists_the_workers_that_must_resend() {
        let mut members = round(&["a", "b", "c"]);
        members.record_summed(update("a"));
        members.record_summed(update("b"));
        members.send();
        members.record_summed(update("c"));
        assert_eq!(members.lose(), ["a", "b"]);
        assert!(members.assign("a", 1));
        assert_eq!(members.send(), [update("c")]);
    }

    #[test]
    fn an_update_without_an_assignment_is_not_handled_by_the_relay() {
        let mut members = round(&["a"]);
        assert!(matches!(members.offer("b"), UploadDecision::Reject(_)));
        members.record_forwarded("b", 3);
        assert_eq!(members.offer("b"), UploadDecision::Duplicate);
        members.leave("a");
        assert_eq!(members.offer("a"), UploadDecision::Accept);
    }
}
