//! FedLESAM-D: the ascent direction of sharpness-aware minimisation is estimated by the difference between the
//! model that a worker received last time and the one it receives now: one gradient a step (Fan et al.,
//! "Locally Estimated Global Perturbations are Better than Local Perturbations for Federated
//! Sharpness-aware Minimization", 2024). See `parts/estimated.rs` for what the public code does instead.
//!
//! The local objective is regularised as FedDyn's.
//!
//! Traffic: d down, d up. Client state: the model received last and h_i (2d); h_i must survive restarts.
//! Server state: w, H (2d). With `rho = 0` it is FedDyn, exactly.

use super::feddyn::FedDyn;
use crate::{
    Algorithm, ParamError, Rule, Scalar,
    parts::{
        dynamic,
        variant::{Perturbation, Variant},
    },
    rule::{Settings, non_negative},
};
use serde::{Deserialize, Serialize};

/// The registry's row.
pub const RULE: Rule =
    Rule { citation: "Fan et al., ICML 2024, arXiv:2405.18890", ..Rule::of::<FedLesamD>() };

/// Keys under `[algorithm]`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FedLesamD {
    /// Regularisation λ (the paper's α), above 0.
    pub prox: f64,
    /// Radius ρ of the perturbation; 0: none.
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
        dynamic::check(Self::NAME, self.prox)?;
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
