//! The `metrics.jsonl` record of a federated simulation: the coordinator's metrics plus some that only a
//! simulation can compute.

use proto::event::RoundMetrics;
use serde::{Deserialize, Serialize};

/// Metrics of one round. Fields other than [`RoundMetrics`] are null if the round was not evaluated.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SimulatedRoundMetrics {
    /// The metrics that a real coordinator records. `seconds` is virtual time.
    #[serde(flatten)]
    pub metrics: RoundMetrics,
    /// Top-1 ℓ2 calibration error on the held-out set, debiased.
    #[serde(default)]
    pub ece: Option<f64>,
    /// Lower end of the 95 % confidence interval of `ece`.
    #[serde(default)]
    pub ece_low: Option<f64>,
    /// Upper end of the 95 % confidence interval of `ece`.
    #[serde(default)]
    pub ece_high: Option<f64>,
    /// Mean accuracy across clients, measured on their held-out examples or estimated from their label
    /// distributions.
    #[serde(default)]
    pub client_accuracy: Option<f64>,
    /// Mean accuracy of the worst 10 % of clients.
    #[serde(default)]
    pub client_accuracy_worst_decile: Option<f64>,
    /// Variance of the accuracy over clients.
    #[serde(default)]
    pub client_accuracy_variance: Option<f64>,
}

impl SimulatedRoundMetrics {
    /// Creates the record of a round that has not been evaluated yet.
    pub fn new(metrics: RoundMetrics) -> Self {
        Self {
            metrics,
            ece: None,
            ece_low: None,
            ece_high: None,
            client_accuracy: None,
            client_accuracy_worst_decile: None,
            client_accuracy_variance: None,
        }
    }
}
