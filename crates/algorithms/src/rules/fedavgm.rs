//! FedAvgM: the server applies momentum to the mean change (Hsu, Qi and Brown, "Measuring the Effects of
//! Non-Identical Data Distribution for Federated Visual Classification", 2019, §4). It sets `v ← β v + Δ̄`
//! and `w ← w + η_g v`.
//!
//! Traffic: d down, d up. Client state: none. Server state: w, v (2d). With `momentum = 0` it is exactly
//! FedAvg. A constant mean change is eventually amplified by `η_g / (1 − β)`, so choose η_g below 1 when β is
//! large.

use crate::{
    Algorithm, ParamError, RoundMetadata, Rule, Scalar, Vectors, axpy,
    fold::{Fold, Weighting},
    parts::mean::{DELTA, delta_fold, move_model, server_vector},
    rule::{Settings, decay, non_negative},
    scale,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Hsu, Qi and Brown, 2019, arXiv:1909.06335", ..Rule::new::<FedAvgM>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedAvgM {
    /// Momentum β, at least 0 and below 1.
    pub momentum: f64,
    /// How updates are weighted: by number of examples (`examples`) or equally (`uniform`).
    pub weighting: Weighting,
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for FedAvgM {
    fn default() -> Self {
        Self { momentum: 0.9, weighting: Weighting::Examples, server_lr: 1.0 }
    }
}

impl Settings for FedAvgM {
    const NAME: &'static str = "fedavgm";

    fn check(&self) -> Result<(), ParamError> {
        decay(Self::NAME, "momentum", self.momentum)?;
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl<S: Scalar> Algorithm<S> for FedAvgM {
    fn server_vectors(&self) -> &'static [&'static str] {
        &[VELOCITY]
    }

    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(self.weighting)]
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _facts: &RoundMetadata) {
        let velocity = server_vector(server, VELOCITY);
        scale(velocity, S::of(self.momentum));
        axpy(velocity, S::ONE, &mean[DELTA]);
        let velocity = server[VELOCITY].clone();
        move_model(server, S::of(self.server_lr), &velocity);
    }

    fn is_elementwise(&self) -> bool {
        true
    }
}

const VELOCITY: &str = "v";
