//! A-FedPDSAM: A-FedPD with sharpness-aware minimisation (SAM) in the local steps (Sun et al., "A-FedPD:
//! Aligning Dual-Drift is All Federated Primal-Dual Learning Needs", 2024).
//!
//! Traffic: 2d down (3d for a returning worker), d up. Client state: λ_i (d), which must survive restarts.
//! Server state: w, Λ (2d). Each step computes two gradients. With `rho = 0` it is exactly A-FedPD.

use super::afedpd::AFedPd;
use crate::{
    Algorithm, ParamError, Rule, Scalar,
    parts::variant::{Perturbation, Variant},
    rule::{Settings, non_negative, positive},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule = Rule {
    citation: "Sun et al., NeurIPS 2024, arXiv:2409.18915",
    ..Rule::with_weighted_form::<AFedPdSam>()
};

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AFedPdSam {
    /// Penalty coefficient of the augmented Lagrangian, above 0.
    pub prox: f64,
    /// Radius ρ of the sharpness-aware perturbation, at least 0. 0 disables it.
    pub rho: f64,
}

impl Default for AFedPdSam {
    fn default() -> Self {
        Self { prox: 0.1, rho: 0.1 }
    }
}

impl Settings for AFedPdSam {
    const NAME: &'static str = "afedpdsam";

    fn check(&self) -> Result<(), ParamError> {
        positive(Self::NAME, "prox", self.prox)?;
        non_negative(Self::NAME, "rho", self.rho)
    }
}

impl Variant for AFedPdSam {
    fn underlying<S: Scalar>(&self) -> impl Algorithm<S> {
        AFedPd { prox: self.prox }
    }

    fn perturbation(&self) -> Option<Perturbation> {
        Some(Perturbation::Gradient { rho: self.rho })
    }
}
