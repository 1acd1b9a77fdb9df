//! MoFedSAM: FedCM whose local gradients are taken where the loss is worst nearby (Qu et al.,
//! "Generalized Federated Learning via Sharpness Aware Minimization", 2022, Algorithm 2). The ascent
//! uses the unscaled gradient; α scales the second pass.
//!
//! Traffic: 2d down, d up. Client state: none. Server state: w, M (2d). Two gradients a step. With
//! `alpha = 1` it is uniform FedSAM, with `rho = 0` FedCM, exactly. Sensitive to ρ: a third party
//! measured 73.9 % for 0.01 and 55.6 % for 0.1 on CIFAR-10, Dirichlet 0.1, 500 rounds.

use crate::{
    Algorithm, ParamError, RoundFacts, Rule, Scalar, Vectors,
    fold::Fold,
    local::{LocalPlan, Probe},
    parts::momentum::{self, MOMENTUM},
    rule::{Settings, non_negative},
};
use serde::{Deserialize, Serialize};

/// The registry's row.
pub const RULE: Rule = Rule { citation: "Qu et al., ICML 2022, arXiv:2206.02618", ..Rule::of::<MoFedSam>() };

/// Keys under `[algorithm]`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MoFedSam {
    /// Share α of the local gradient, above 0 and at most 1.
    pub alpha: f64,
    /// Radius ρ of the perturbation; 0: none.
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

impl<S: Scalar> Algorithm<S> for MoFedSam {
    fn server_vectors(&self) -> &'static [&'static str] {
        &[MOMENTUM]
    }

    fn down(&self) -> &'static [&'static str] {
        &[MOMENTUM]
    }

    fn folds(&self) -> Vec<Fold> {
        momentum::folds()
    }

    fn plan(&self, down: &Vectors<S>, _state: &Vectors<S>) -> LocalPlan<S> {
        LocalPlan {
            grad_scale: S::of(self.alpha),
            shift: Some(momentum::shift(down, self.alpha)),
            probe: Probe::ascent(S::of(self.rho)),
            ..LocalPlan::default()
        }
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _facts: &RoundFacts) {
        momentum::apply(server, mean, self.server_lr);
    }
}
