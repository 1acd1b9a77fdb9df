//! FedLESAM-S: the ascent direction of sharpness-aware minimisation is estimated by the difference between the
//! model that a worker received last time and the one it receives now: one gradient a step (Fan et al.,
//! "Locally Estimated Global Perturbations are Better than Local Perturbations for Federated
//! Sharpness-aware Minimization", 2024). See `parts/estimated.rs` for what the public code does instead.
//!
//! The gradients are corrected as SCAFFOLD's.
//!
//! Traffic: 2d down, d up. Client state: the model received last and c_i (2d); c_i must survive
//! restarts. Server state: w, c (2d). With `rho = 0` it is SCAFFOLD, exactly.

use super::scaffold::Scaffold;
use crate::{
    Algorithm, ParamError, Rule, Scalar,
    parts::variant::{Perturbation, Variant},
    rule::{Settings, non_negative},
};
use serde::{Deserialize, Serialize};

/// The registry's row.
pub const RULE: Rule =
    Rule { citation: "Fan et al., ICML 2024, arXiv:2405.18890", ..Rule::of::<FedLesamS>() };

/// Keys under `[algorithm]`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FedLesamS {
    /// Radius ρ of the perturbation; 0: none.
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
