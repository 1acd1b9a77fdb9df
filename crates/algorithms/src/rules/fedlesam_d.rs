//! FedLESAM-D: FedDyn with FedLESAM's perturbation, which needs one gradient per step. The ascent direction
//! is estimated from the difference between the previous and the current model that a worker received (Fan et
//! al., "Locally Estimated Global Perturbations are Better than Local Perturbations for Federated
//! Sharpness-aware Minimization", 2024). `parts/estimated_perturbation.rs` lists how the authors' code differs.
//!
//! Traffic: d down, d up. Client state: the previously received model and h_i (2d), of which h_i must survive
//! restarts. Server state: w, H (2d). With `rho = 0` it is exactly FedDyn.

use super::feddyn::FedDyn;
use crate::{
    Algorithm, ParamError, Rule, Scalar,
    parts::{
        dynamic_regulariser,
        variant::{Perturbation, Variant},
    },
    rule::{Settings, non_negative},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Fan et al., ICML 2024, arXiv:2405.18890", ..Rule::with_weighted_form::<FedLesamD>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedLesamD {
    /// Regularisation coefficient λ (α in the FedDyn paper), above 0.
    pub prox: f64,
    /// Radius ρ of the sharpness-aware perturbation, at least 0. 0 disables it.
    pub rho: f64,
}

impl Default for FedLesamD {
    fn default() -> Self {
        Self { prox: 0.1, rho: 0.1 }
    }
}

impl Settings for FedLesamD {
    const NAME: &'static str = "fedlesam-d";

    fn check(&self) -> Result<(), ParamError> {
        dynamic_regulariser::check(Self::NAME, self.prox)?;
        non_negative(Self::NAME, "rho", self.rho)
    }
}

impl Variant for FedLesamD {
    fn underlying<S: Scalar>(&self) -> impl Algorithm<S> {
        FedDyn { prox: self.prox }
    }

    fn perturbation(&self) -> Option<Perturbation> {
        Some(Perturbation::Estimated { rho: self.rho })
    }
}
