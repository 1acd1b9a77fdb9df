//! FedAdagrad: the server applies Adagrad to the mean change (Reddi et al., "Adaptive Federated
//! Optimization", 2021, Algorithm 2).
//!
//! The second moment is `v ← v + Δ̄²`. See `parts/moments.rs` for the step. The paper uses β₁ = 0.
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
    Rule { citation: "Reddi et al., ICLR 2021, arXiv:2003.00295", ..Rule::new::<FedAdagrad>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedAdagrad {
    /// Server learning rate η_g.
    pub server_lr: f64,
    /// Decay rate β₁ of the first moment, at least 0 and below 1.
    pub beta1: f64,
    /// Adaptivity τ, the term added to the step's denominator. Must be above 0.
    pub tau: f64,
    /// Initial second moment: τ² with `reddi` (as in the paper), or 0 with `fl-simulator`.
    pub form: SecondMomentInit,
    /// How updates are weighted: by number of examples (`examples`) or equally (`uniform`).
    pub weighting: Weighting,
}

impl Default for FedAdagrad {
    fn default() -> Self {
        Self {
            server_lr: 0.1,
            beta1: 0.0,
            tau: 1e-3,
            form: SecondMomentInit::Reddi,
            weighting: Weighting::Examples,
        }
    }
}

impl Settings for FedAdagrad {
    const NAME: &'static str = "fedadagrad";

    fn check(&self) -> Result<(), ParamError> {
        moments::check(Self::NAME, self.server_lr, [("beta1", self.beta1), ("beta2", 0.0)], self.tau)
    }
}

impl Variant for FedAdagrad {
    fn underlying<S: Scalar>(&self) -> impl Algorithm<S> {
        let Self { server_lr, beta1, tau, form, weighting, .. } = *self;
        let second_moment = |v: S, d2: S| v + d2;
        AdaptiveServer { server_lr, beta1, tau, form, weighting, second_moment }
    }
}
