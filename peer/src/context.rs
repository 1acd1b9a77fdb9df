//! Immutable information about a peer and its run, shared by all parts of the peer.

use super::{net::PeerConnections, serve::SharedPeerState};
use gossip::machine::PeerMachine;
use site::WorkerError;
use spec::{MachineStart, MixingSpec, RunSpec};
use std::sync::Arc;

/// A peer's name, run and connections.
pub(crate) struct PeerContext {
    pub(crate) name: String,
    pub(crate) spec: Arc<RunSpec>,
    pub(crate) mixing: MixingSpec,
    pub(crate) net: PeerConnections,
    pub(crate) shared: Arc<SharedPeerState>,
    /// The run's initial model if compression uses it as the origin of public copies, otherwise empty.
    pub(crate) origin: Arc<Vec<f32>>,
}

impl PeerContext {
    /// Returns the number of model parameters.
    pub(crate) fn parameters(&self) -> usize {
        self.shared.parameters()
    }

    /// Creates the mixing state machine.
    pub(crate) fn machine(&self, start: MachineStart<'_>) -> Result<PeerMachine<f32>, WorkerError> {
        let machine = self
            .mixing
            .machine(&self.spec, start)
            .map_err(|error| WorkerError::Internal(error.to_string()))?;
        Ok(machine.with_recovery(self.spec.rounds, self.mixing.repeats))
    }

    /// Converts a mixing step into the number of completed training rounds.
    pub(crate) fn rounds_done(&self, step: u64) -> u64 {
        step / self.mixing.repeats
    }
}
