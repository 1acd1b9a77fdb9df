//! The `metrics.jsonl` record of a decentralised simulation: the federated metrics averaged over peers, plus
//! consensus metrics.

use proto::event::RoundMetrics;
use serde::{Deserialize, Serialize};

/// Metrics of one round across all peers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerRoundMetrics {
    /// The standard metrics. `participants` counts peers, and `bytes_up` is their total traffic. Evaluation
    /// metrics are means over the peers' models on the whole held-out set. `model_digest` is that of the
    /// consensus model, as are `eval_metrics`. `seconds` is virtual time. `rejected` counts the peers whose
    /// latest update was rejected. Losses, accuracies and the consensus distance leave out Byzantine peers.
    #[serde(flatten)]
    pub metrics: RoundMetrics,
    /// Accuracy of the worst peer's model.
    pub worst_accuracy: Option<f64>,
    /// Accuracy of the consensus model, `Σ w z / Σ w`.
    pub consensus_accuracy: Option<f64>,
    /// Mean loss of the consensus model.
    pub consensus_loss: Option<f64>,
    /// Consensus distance `(1/n) Σ‖z_i − z̄‖²`, estimated from sketches as real peers do. For large models it
    /// is measured only shortly before evaluations.
    pub consensus_distance: Option<f64>,
    /// Consensus distance predicted from the topology and recent updates.
    pub consensus_predicted: Option<f64>,
    /// Sum of all push-sum weights.
    pub mass: f64,
    /// Smallest push-sum weight of any peer.
    pub w_min: f64,
    /// Largest push-sum weight of any peer.
    pub w_max: f64,
}
