//! FedAdagrad: the server takes Adagrad's step along the mean change (Reddi et al., "Adaptive Federated Optimization", 2021, Algorithm 2).
//!
//! `v ← v + Δ̄²`; see `parts/moments.rs` for the step. The paper has β₁ = 0.
//!
//! Traffic: d down, d up. Client state: none. Server state: w, m, v (3d).

use crate::{
    Algorithm, ParamError, Rule, Scalar,
    fold::Weighting,
    parts::{
        moments::{self, AdaptiveServer, Form},
        variant::Variant,
    },
    rule::Settings,
};
use serde::{Deserialize, Serialize};

/// The registry's row.
pub const RULE: Rule =
    Rule { citation: "Reddi et al., ICLR 2021, arXiv:2003.00295", ..Rule::of::<FedAdagrad>() };

/// Keys under `[algorithm]`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FedAdagrad {
    /// Server learning rate η_g.
    pub server_lr: f64,
    /// Decay β₁ of the first moment.
    pub beta1: f64,
    /// Adaptivity τ, above 0.
    pub tau: f64,
    /// `reddi`: v starts at τ², or `fl-simulator`: at 0.
    pub form: Form,
    /// How clients count in the mean: `examples` or `uniform`.
    pub weighting: Weighting,
}

impl Default for FedAdagrad {
    fn default() -> Self {
        Self { server_lr: 0.1, beta1: 0.0, tau: 1e-3, form: Form::Reddi, weighting: Weighting::Examples }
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
