//! FedGamma: SCAFFOLD with sharpness-aware minimisation (SAM) in the local steps (Dai et al., "FedGAMMA:
//! Federated Learning With Global Sharpness-Aware Minimization", 2023). The ascent step uses the uncorrected
//! local gradient, and the control variate correction is added afterwards.
//!
//! Traffic: 2d down, d up. Client state: c_i (d), which must survive restarts. Server state: w, c (2d). Each
//! step computes two gradients. With `rho = 0` it is exactly SCAFFOLD.

use super::scaffold::Scaffold;
use crate::{
    Algorithm, ParamError, Rule, Scalar,
    parts::variant::{Perturbation, Variant},
    rule::{Settings, non_negative},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule = Rule {
    citation: "Dai et al., IEEE TNNLS 2023, doi:10.1109/TNNLS.2023.3304453",
    ..Rule::with_weighted_form::<FedGamma>()
};

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedGamma {
    /// Radius ρ of the sharpness-aware perturbation, at least 0. 0 disables it.
    pub rho: f64,
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for FedGamma {
    fn default() -> Self {
        Self { rho: 0.01, server_lr: 1.0 }
    }
}

impl Settings for FedGamma {
    const NAME: &'static str = "fedgamma";

    fn check(&self) -> Result<(), ParamError> {
        non_negative(Self::NAME, "rho", self.rho)?;
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl Variant for FedGamma {
    fn underlying<S: Scalar>(&self) -> impl Algorithm<S> {
        Scaffold { server_lr: self.server_lr }
    }

    fn perturbation(&self) -> Option<Perturbation> {
        Some(Perturbation::Gradient { rho: self.rho })
    }
}
