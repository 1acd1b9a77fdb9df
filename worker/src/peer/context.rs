//! Immutable information about a peer and its run, shared by all parts of the peer.

use super::{net::PeerConnections, serve::SharedPeerState};
use proto::spec::{MixingSpec, RunSpec};
use std::sync::Arc;

/// A peer's name, run and connections.
pub(super) struct PeerContext {
    pub(super) name: String,
    pub(super) spec: Arc<RunSpec>,
    pub(super) mixing: MixingSpec,
    pub(super) net: PeerConnections,
    pub(super) shared: Arc<SharedPeerState>,
    /// Number of training examples if updates are weighted by examples, otherwise 0.
    pub(super) examples: u64,
    /// The run's initial model if compression uses it as the origin of public copies, otherwise empty.
    pub(super) origin: Arc<Vec<f32>>,
}

impl PeerContext {
    /// Returns the number of model parameters.
    pub(super) fn parameters(&self) -> usize {
        self.shared.form.get().map_or(0, |form| form.parameters)
    }

    /// Converts a mixing step into the number of completed training rounds.
    pub(super) fn rounds_done(&self, step: u64) -> u64 {
        step / self.mixing.repeats
    }
}
