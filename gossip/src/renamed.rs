//! Deprecated names and signatures, kept for compatibility with existing callers.

use crate::{
    kernel::Scalar,
    machine::{
        CowVector, MachineError, Member, Membership, Payload, PeerMachine, PeerMachineConfig, TrainRequest,
        TrainResult,
    },
    rule::LocalTask,
    rules::adpsgd::AdPsgd,
};

impl<T: Scalar> PeerMachine<T> {
    /// Calls [`PeerMachine::begin`], taking the round and the model as a pair.
    ///
    /// # Errors
    /// As for [`PeerMachine::begin`].
    #[deprecated(note = "use `PeerMachine::begin`")]
    pub fn new(
        config: PeerMachineConfig,
        me: Member,
        membership: Membership,
        start: (u64, impl Into<CowVector<T>>),
    ) -> Result<Self, MachineError> {
        Self::begin(config, me, membership, start.0, start.1)
    }

    /// Earlier name of [`PeerMachine::train_request`].
    #[deprecated(note = "use `PeerMachine::train_request`")]
    pub fn errand(&self) -> Option<TrainRequest<T>> {
        self.train_request()
    }
}

impl<T: Scalar> TrainRequest<T> {
    /// Calls [`TrainRequest::difference`], taking the model and the change as a pair.
    #[deprecated(note = "use `TrainRequest::difference`")]
    pub fn off(&self, moved: (&[T], &[T]), origin: &[T]) -> Option<Vec<T>> {
        self.difference(moved.0, moved.1, origin)
    }

    /// Calls [`TrainRequest::answer`], taking the step size and the step count as a pair.
    #[deprecated(note = "use `TrainRequest::answer`")]
    pub fn done(self, change: Vec<T>, steps: (f64, u64), difference: Option<Payload<T>>) -> TrainResult<T> {
        self.answer(change, steps.0, steps.1, difference)
    }
}

/// Earlier name of [`TrainRequest`].
#[deprecated(note = "use `TrainRequest`")]
pub type Errand<T> = TrainRequest<T>;

impl AdPsgd {
    /// Calls [`AdPsgd::mix_pair`], taking the two nodes as a pair.
    ///
    /// # Panics
    /// If there is no such node.
    #[deprecated(note = "use `AdPsgd::mix_pair`")]
    pub fn exchange(&mut self, round: u64, nodes: (usize, usize), task: &mut dyn LocalTask) {
        self.mix_pair(round, nodes.0, nodes.1, task);
    }
}

/// Earlier name of [`crate::report::MixingSetup`].
#[deprecated(note = "use `MixingSetup`")]
pub type Plan = crate::report::MixingSetup;
