//! FedAdam: the server applies Adam to the mean change (Reddi et al., "Adaptive Federated Optimization",
//! 2021, Algorithm 2).
//!
//! The second moment is `v ← β₂ v + (1−β₂) Δ̄²`, without bias correction. See `parts/moments.rs` for the
//! step. To match FL-Simulator's code, set `form = "fl-simulator"` and `tau = 0.01`.
//!
//! Traffic: d down, d up. Client state: none. Server state: w, m, v (3d).

use crate::{
    Algorithm, ParamError, Rule, Scalar,
    fold::Weighting,
    parts::{
        moments::{self, AdaptiveServer, SecondMomentInit},
        variant::Variant,
    },
    rule::Settings,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Reddi et al., ICLR 2021, arXiv:2003.00295", ..Rule::new::<FedAdam>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedAdam {
    /// Server learning rate η_g.
    pub server_lr: f64,
    /// Decay rate β₁ of the first moment, at least 0 and below 1.
    pub beta1: f64,
    /// Decay rate β₂ of the second moment, at least 0 and below 1.
    pub beta2: f64,
    /// Adaptivity τ, the term added to the step's denominator. Must be above 0.
    pub tau: f64,
    /// Initial second moment: τ² with `reddi` (as in the paper), or 0 with `fl-simulator`.
    pub form: SecondMomentInit,
    /// How updates are weighted: by number of examples (`examples`) or equally (`uniform`).
    pub weighting: Weighting,
}

impl Default for FedAdam {
    fn default() -> Self {
        Self {
            server_lr: 0.1,
            beta1: 0.9,
            beta2: 0.99,
            tau: 1e-3,
            form: SecondMomentInit::Reddi,
            weighting: Weighting::Examples,
        }
    }
}

impl Settings for FedAdam {
    const NAME: &'static str = "fedadam";

    fn check(&self) -> Result<(), ParamError> {
        moments::check(Self::NAME, self.server_lr, [("beta1", self.beta1), ("beta2", self.beta2)], self.tau)
    }
}

impl Variant for FedAdam {
    fn underlying<S: Scalar>(&self) -> impl Algorithm<S> {
        let Self { server_lr, beta1, tau, form, weighting, .. } = *self;
        let beta2 = S::of(self.beta2);
        let second_moment = move |v: S, d2: S| beta2 * v + (S::ONE - beta2) * d2;
        AdaptiveServer { server_lr, beta1, tau, form, weighting, second_moment }
    }
}
