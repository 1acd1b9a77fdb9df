//! FedGamma: SCAFFOLD whose local gradients are taken where the loss is worst nearby (Dai et al.,
//! "FedGAMMA: Federated Learning With Global Sharpness-Aware Minimization", 2023). The ascent follows
//! the local gradient alone; the correction is added afterwards.
//!
//! Traffic: 2d down, d up. Client state: c_i (d), which must survive restarts. Server state: w, c (2d).
//! Two gradients a step. With `rho = 0` it is SCAFFOLD, exactly.

use super::scaffold::Scaffold;
use crate::{
    Algorithm, ParamError, Rule, Scalar,
    parts::variant::{Perturbation, Variant},
    rule::{Settings, non_negative},
};
use serde::{Deserialize, Serialize};

/// The registry's row.
pub const RULE: Rule = Rule {
    citation: "Dai et al., IEEE TNNLS 2023, doi:10.1109/TNNLS.2023.3304453",
    ..Rule::of::<FedGamma>()
};

/// Keys under `[algorithm]`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FedGamma {
    /// Radius ρ of the perturbation; 0: none.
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
