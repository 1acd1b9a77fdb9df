//! FedLESAM-S: SCAFFOLD with FedLESAM's perturbation, which needs one gradient per step. The ascent direction
//! is estimated from the difference between the previous and the current model that a worker received (Fan et
//! al., "Locally Estimated Global Perturbations are Better than Local Perturbations for Federated
//! Sharpness-aware Minimization", 2024). `parts/estimated_perturbation.rs` lists how the authors' code differs.
//!
//! Traffic: 2d down, d up. Client state: the previously received model and c_i (2d), of which c_i must
//! survive restarts. Server state: w, c (2d). With `rho = 0` it is exactly SCAFFOLD.

use super::scaffold::Scaffold;
use crate::{
    Algorithm, ParamError, Rule, Scalar,
    parts::variant::{Perturbation, Variant},
    rule::{Settings, non_negative},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Fan et al., ICML 2024, arXiv:2405.18890", ..Rule::with_weighted_form::<FedLesamS>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedLesamS {
    /// Radius ρ of the sharpness-aware perturbation, at least 0. 0 disables it.
    pub rho: f64,
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for FedLesamS {
    fn default() -> Self {
        Self { rho: 0.1, server_lr: 1.0 }
    }
}

impl Settings for FedLesamS {
    const NAME: &'static str = "fedlesam-s";

    fn check(&self) -> Result<(), ParamError> {
        non_negative(Self::NAME, "rho", self.rho)?;
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl Variant for FedLesamS {
    fn underlying<S: Scalar>(&self) -> impl Algorithm<S> {
        Scaffold { server_lr: self.server_lr }
    }

    fn perturbation(&self) -> Option<Perturbation> {
        Some(Perturbation::Estimated { rho: self.rho })
    }
}
