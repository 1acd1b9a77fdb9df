//! Simulates decentralised training in one process, with the real mixing state machines and training code. A
//! virtual clock replaces the network.
//!
//! ```text
//! machines ──Train──▶ parallel local training ──Trained──▶ machines ──Send──▶ machines … until no messages remain
//! ```
//!
//! Events at one instant are processed in waves. Each peer handles its events in sender order, and the
//! messages that it sends form the next wave. Peers in a wave are independent, so they run in parallel
//! without affecting the result.
//!
//! A local step takes [`crate::training::STEP_MS`] of virtual time. Everything else is instantaneous, and no
//! message is lost. The models match those of real peers named `worker-1`, `worker-2`, … with the same
//! topology, seed and shards and with `barrier = "synchronous"`.

pub mod event_loop;
mod fleet;
mod own_models;
mod round_log;
mod round_metrics;

pub use event_loop::{run, run_keeping_state};
pub use round_metrics::PeerRoundMetrics;

use proto::digest::Digest;
use serde::{Deserialize, Serialize};

/// Progress notification from a decentralised simulation.
#[derive(Debug, Clone, Copy)]
pub enum PeerSimulationEvent<'a> {
    /// The simulation has started or resumed.
    Started {
        /// Number of rounds that all peers have already completed.
        rounds: u64,
    },
    /// All peers have completed a round.
    Round(&'a PeerRoundMetrics),
}

/// Result of a finished decentralised simulation.
#[derive(Debug, Clone, PartialEq)]
pub struct PeerSimulationOutcome {
    /// The records in `metrics.jsonl`.
    pub lines: Vec<PeerRoundMetrics>,
    /// Digest of the consensus model.
    pub digest: Digest,
    /// The consensus model, `Σ w z / Σ w` or the robust mean, in the safetensors format.
    pub model: Vec<u8>,
    /// Number of model parameters.
    pub parameters: usize,
    /// Final state of every peer, starting with `worker-1`.
    pub peers: Vec<PeerOutcome>,
    /// Analysis of the topology, as JSON.
    pub topology: serde_json::Value,
}

/// Final state of one peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerOutcome {
    /// Name of the peer.
    pub name: String,
    /// The peer's names in the data set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Number of training examples.
    pub examples: usize,
    /// Push-sum weight of the peer.
    pub w: f64,
    /// Digest of the peer's model.
    pub digest: Digest,
    /// Accuracy on the whole held-out set.
    pub accuracy: Option<f64>,
}
