//! FedLESAM: sharpness-aware minimisation with one gradient per step. The ascent direction is estimated from
//! the difference between the previous and the current model that a worker received (Fan et al., "Locally
//! Estimated Global Perturbations are Better than Local Perturbations for Federated Sharpness-aware
//! Minimization", 2024). `parts/estimated_perturbation.rs` lists how the authors' code differs.
//!
//! Traffic: d down, d up. Client state: the previously received model (d). Losing it only skips the
//! perturbation for one round. Server state: w. With `rho = 0` it is exactly FedAvg.

use super::fedavg::FedAvg;
use crate::{
    Algorithm, ParamError, Rule, Scalar,
    fold::Weighting,
    parts::variant::{Perturbation, Variant},
    rule::{Settings, non_negative},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Fan et al., ICML 2024, arXiv:2405.18890", ..Rule::new::<FedLesam>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedLesam {
    /// Radius ρ of the sharpness-aware perturbation, at least 0. 0 disables it.
    pub rho: f64,
    /// How updates are weighted: by number of examples (`examples`) or equally (`uniform`).
    pub weighting: Weighting,
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for FedLesam {
    fn default() -> Self {
        Self { rho: 0.1, weighting: Weighting::Examples, server_lr: 1.0 }
    }
}

impl Settings for FedLesam {
    const NAME: &'static str = "fedlesam";

    fn check(&self) -> Result<(), ParamError> {
        non_negative(Self::NAME, "rho", self.rho)?;
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl Variant for FedLesam {
    fn underlying<S: Scalar>(&self) -> impl Algorithm<S> {
        FedAvg { weighting: self.weighting, server_lr: self.server_lr }
    }

    fn perturbation(&self) -> Option<Perturbation> {
        Some(Perturbation::Estimated { rho: self.rho })
    }
}
