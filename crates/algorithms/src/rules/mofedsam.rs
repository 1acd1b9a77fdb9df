//! MoFedSAM: FedCM with sharpness-aware minimisation (SAM) in the local steps (Qu et al., "Generalized
//! Federated Learning via Sharpness Aware Minimization", 2022, Algorithm 2). The ascent step uses the
//! unscaled gradient, and α scales the second gradient.
//!
//! Traffic: 2d down, d up. Client state: none. Server state: w, M (2d). Each step computes two gradients.
//! With `alpha = 1` it is exactly FedSAM with uniform weighting, and with `rho = 0` it is exactly FedCM.
//!
//! It is sensitive to ρ: a third party measured 73.9 % with ρ = 0.01 and 55.6 % with ρ = 0.1 (CIFAR-10,
//! Dirichlet 0.1, 500 rounds).

use super::fedcm::FedCm;
use crate::{
    Algorithm, ParamError, Rule, Scalar,
    parts::{
        momentum,
        variant::{Perturbation, Variant},
    },
    rule::{Settings, non_negative},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Qu et al., ICML 2022, arXiv:2206.02618", ..Rule::with_weighted_form::<MoFedSam>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct MoFedSam {
    /// Weight α of the local gradient, above 0 and at most 1. The momentum has weight 1 − α.
    pub alpha: f64,
    /// Radius ρ of the sharpness-aware perturbation, at least 0. 0 disables it.
    pub rho: f64,
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for MoFedSam {
    fn default() -> Self {
        Self { alpha: 0.1, rho: 0.1, server_lr: 1.0 }
    }
}

impl Settings for MoFedSam {
    const NAME: &'static str = "mofedsam";

    fn check(&self) -> Result<(), ParamError> {
        momentum::check(Self::NAME, self.alpha)?;
        non_negative(Self::NAME, "rho", self.rho)?;
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl Variant for MoFedSam {
    fn underlying<S: Scalar>(&self) -> impl Algorithm<S> {
        FedCm { alpha: self.alpha, server_lr: self.server_lr }
    }

    fn perturbation(&self) -> Option<Perturbation> {
        Some(Perturbation::Gradient { rho: self.rho })
    }
}
