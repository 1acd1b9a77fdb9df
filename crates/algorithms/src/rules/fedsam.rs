//! FedSAM: local steps use sharpness-aware minimisation (SAM), which finds flatter minima by taking the
//! gradient at a nearby point of high loss (Qu et al., "Generalized Federated Learning via Sharpness Aware
//! Minimization", 2022, Algorithm 1; Caldarola et al. 2022).
//!
//! Traffic: d down, d up. Client state: none. Server state: w. Each step computes two gradients. With `rho =
//! 0` it is exactly FedAvg.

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
pub const RULE: Rule = Rule { citation: "Qu et al., ICML 2022, arXiv:2206.02618", ..Rule::new::<FedSam>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedSam {
    /// Radius ρ of the sharpness-aware perturbation, at least 0. 0 disables it.
    pub rho: f64,
    /// How updates are weighted: by number of examples (`examples`) or equally (`uniform`).
    pub weighting: Weighting,
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for FedSam {
    fn default() -> Self {
        Self { rho: 0.1, weighting: Weighting::Examples, server_lr: 1.0 }
    }
}

impl Settings for FedSam {
    const NAME: &'static str = "fedsam";

    fn check(&self) -> Result<(), ParamError> {
        non_negative(Self::NAME, "rho", self.rho)?;
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl Variant for FedSam {
    fn underlying<S: Scalar>(&self) -> impl Algorithm<S> {
        FedAvg { weighting: self.weighting, server_lr: self.server_lr }
    }

    fn perturbation(&self) -> Option<Perturbation> {
        Some(Perturbation::Gradient { rho: self.rho })
    }
}
