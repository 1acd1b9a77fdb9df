//! Client state that a worker keeps between rounds, and the rules for committing it.
//!
//! SCAFFOLD's `c_i` and FedDyn's `h_i` have counterparts in the coordinator's state. If only one side applies
//! a round, the run is permanently biased. The next state therefore stays *pending* until the coordinator
//! confirms that it has durably aggregated the update, and a retried round resends the same bytes. The worker
//! never trains on state that disagrees with the coordinator's record.

mod file;
mod personal;
mod store;
mod stored_runs;

pub use crate::message::update::{PendingUpload, UpdateMetadata};
pub use file::{StateFileError, StateOwner, read as read_file, write as write_file};
pub use personal::personal_vectors;
pub use store::{ClientStateStore, StateError, lock};
pub use stored_runs::StoredRunIndex;

use algorithms::Vectors;
use proto::digest::Digest;

/// The client state of one run.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DurableClientState {
    /// Committed state, which is consistent with the coordinator's. An empty map means all zeros.
    pub state: Vectors,
    /// Last round in which this worker's update was aggregated.
    pub round: Option<u64>,
    /// Upload that is awaiting confirmation.
    pub pending: Option<PendingUpload>,
}

/// How to handle an assignment, given the client state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AssignmentAction {
    /// Train from `state`.
    Train,
    /// This round's upload already exists, so resend the same bytes.
    Offer,
    /// The coordinator has already aggregated this worker's update for the round.
    Counted,
    /// The local state disagrees with the coordinator's record.
    Lost {
        /// Last round that the local state includes.
        ours: Option<u64>,
    },
}

impl DurableClientState {
    /// Applies or discards the pending upload after `round` is committed. Returns whether anything changed.
    pub fn on_round_committed(&mut self, round: u64, included: bool) -> bool {
        match self.pending.take() {
            Some(pending) if pending.round == round => {
                if included {
                    self.promote(pending);
                }
                true
            }
            other => {
                self.pending = other;
                false
            }
        }
    }

    /// Reconciles the state with an assignment for `round` and returns what to do.
    ///
    /// `committed` is the last round in which the coordinator aggregated this worker's update. If `stateful`
    /// is false, the algorithm has no client state that could be lost.
    pub fn on_assignment(
        &mut self,
        round: u64,
        basis: Digest,
        committed: Option<u64>,
        stateful: bool,
    ) -> AssignmentAction {
        match self.pending.take() {
            Some(pending) if Some(pending.round) == committed => self.promote(pending),
            // Keep the upload only if its basis matches. Another basis means that the coordinator was rolled
            // back.
            Some(pending) if pending.round == round && pending.basis == basis => self.pending = Some(pending),
            _ => {}
        }
        if stateful && self.round != committed {
            return AssignmentAction::Lost { ours: self.round };
        }
        match (&self.pending, committed) {
            (_, Some(counted)) if counted >= round => AssignmentAction::Counted,
            (Some(_), _) => AssignmentAction::Offer,
            (None, _) => AssignmentAction::Train,
        }
    }

    /// Clears the algorithm's state when the run resets all clients, but keeps the personalised parts. A
    /// pending upload with this `basis` was made after the reset and is kept.
    pub fn reset_shared_state(&mut self, basis: Digest) {
        self.pending.take_if(|pending| pending.basis != basis);
        self.state = personal_vectors(&self.state);
        self.round = None;
    }

    fn promote(&mut self, pending: PendingUpload) {
        self.state = pending.next;
        self.round = Some(pending.round);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use algorithms::personal::OWN;
    use std::sync::Arc;

    pub(crate) fn vectors(name: &str, value: f32) -> Vectors {
        Vectors::from([(name.to_owned(), Arc::new(vec![value, -value, 0.5]))])
    }

    pub(crate) fn pending(round: u64) -> PendingUpload {
        let upload = vectors("delta", round as f32);
        PendingUpload {
            round,
            basis: basis(round),
            facts: UpdateMetadata { examples: 7, steps: 3, lr: 0.1, train_loss: 0.3, seconds: 1.5 },
            digest: Digest::hash_vector(&upload["delta"]),
            upload,
            next: vectors("c", 10.0 + round as f32),
        }
    }

    fn basis(round: u64) -> Digest {
        Digest::hash(&round.to_le_bytes())
    }

    /// Returns a state with round 4 committed and round 6 pending.
    pub(crate) fn durable() -> DurableClientState {
        DurableClientState { state: vectors("c", 4.0), round: Some(4), pending: Some(pending(6)) }
    }

    #[test]
    fn a_confirmed_round_becomes_the_state() {
        let mut by_closure = durable();
        assert!(by_closure.on_round_committed(6, true));
        assert_eq!((by_closure.round, &by_closure.state), (Some(6), &vectors("c", 16.0)));
        let mut by_assignment = durable();
        assert_eq!(by_assignment.on_assignment(9, basis(9), Some(6), true), AssignmentAction::Train);
        assert_eq!(by_assignment, by_closure);
    }

    #[test]
    fn an_unaggregated_round_leaves_the_state_unchanged() {
        let old = DurableClientState { pending: None, ..durable() };
        let mut by_closure = durable();
        assert!(by_closure.on_round_committed(6, false));
        assert_eq!(by_closure, old);
        let mut by_assignment = durable();
        assert_eq!(by_assignment.on_assignment(7, basis(7), Some(4), true), AssignmentAction::Train);
        assert_eq!(by_assignment, old);
    }

    #[test]
    fn closure_of_another_round_changes_nothing() {
        let mut state = durable();
        assert!(!state.on_round_committed(5, true));
        assert!(!state.on_round_committed(7, false));
        assert_eq!(state, durable());
    }

    #[test]
    fn the_same_round_again_offers_the_same_bytes() {
        let mut state = durable();
        assert_eq!(state.on_assignment(6, basis(6), Some(4), true), AssignmentAction::Offer);
        assert_eq!(state, durable());
        assert_eq!(state.on_assignment(6, basis(1), Some(4), true), AssignmentAction::Train);
        assert_eq!(state.pending, None);
    }

    #[test]
    fn state_loss_at_the_worker_or_the_coordinator_is_detected() {
        let lost =
            |mut state: DurableClientState, committed| state.on_assignment(9, basis(9), committed, true);
        assert_eq!(lost(DurableClientState::default(), Some(6)), AssignmentAction::Lost { ours: None });
        assert_eq!(lost(durable(), Some(5)), AssignmentAction::Lost { ours: Some(4) });
        assert_eq!(lost(durable(), None), AssignmentAction::Lost { ours: Some(4) });
        assert_eq!(lost(DurableClientState::default(), None), AssignmentAction::Train);
        assert_eq!(
            DurableClientState::default().on_assignment(9, basis(9), Some(6), false),
            AssignmentAction::Train
        );
    }

    #[test]
    fn resetting_client_state_keeps_only_personal_layers() {
        let mut state = durable();
        state.state.extend(vectors(OWN, 3.0));
        state.reset_shared_state(basis(5));
        assert_eq!(state, DurableClientState { state: vectors(OWN, 3.0), ..DurableClientState::default() });
        assert_eq!(state.on_assignment(5, basis(5), None, true), AssignmentAction::Train);
        state.pending = Some(PendingUpload { basis: basis(5), ..pending(5) });
        state.reset_shared_state(basis(5));
        assert_eq!(
            state.on_assignment(5, basis(5), None, true),
            AssignmentAction::Offer,
            "it was computed from the empty state"
        );
    }

    #[test]
    fn a_round_that_already_counted_is_not_trained_again() {
        let mut state = durable();
        assert_eq!(state.on_assignment(6, basis(6), Some(6), true), AssignmentAction::Counted);
        assert_eq!(state.round, Some(6));
        assert_eq!(
            DurableClientState::default().on_assignment(6, basis(6), Some(6), false),
            AssignmentAction::Counted
        );
    }
}
