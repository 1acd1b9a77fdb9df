//! FedYogi: the server takes Yogi's step along the mean change (Reddi et al., "Adaptive Federated Optimization", 2021, Algorithm 2).
//!
//! `v ← v − (1−β₂) Δ̄² sign(v − Δ̄²)`, no bias correction; see `parts/moments.rs` for the step.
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
    Rule { citation: "Reddi et al., ICLR 2021, arXiv:2003.00295", ..Rule::of::<FedYogi>() };

/// Keys under `[algorithm]`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FedYogi {
    /// Server learning rate η_g.
    pub server_lr: f64,
    /// Decay β₁ of the first moment.
    pub beta1: f64,
    /// Decay β₂ of the second moment.
    pub beta2: f64,
    /// Adaptivity τ, above 0.
    pub tau: f64,
    /// `reddi`: v starts at τ², or `fl-simulator`: at 0.
    pub form: Form,
    /// How clients count in the mean: `examples` or `uniform`.
    pub weighting: Weighting,
}

impl Default for FedYogi {
    fn default() -> Self {
        Self {
            server_lr: 0.01,
            beta1: 0.9,
            beta2: 0.99,
            tau: 1e-3,
            form: Form::Reddi,
            weighting: Weighting::Examples,
        }
    }
}

impl Settings for FedYogi {
    const NAME: &'static str = "fedyogi";

    fn check(&self) -> Result<(), ParamError> {
        moments::check(Self::NAME, self.server_lr, [("beta1", self.beta1), ("beta2", self.beta2)], self.tau)
    }
}

impl Variant for FedYogi {
    fn underlying<S: Scalar>(&self) -> impl Algorithm<S> {
        let Self { server_lr, beta1, tau, form, weighting, .. } = *self;
        let beta2 = S::of(self.beta2);
        let second_moment = move |v: S, d2: S| {
            let step = (S::ONE - beta2) * d2;
            if v > d2 {
                v - step
            } else if v < d2 {
                v + step
            } else {
                v
            }
        };
        AdaptiveServer { server_lr, beta1, tau, form, weighting, second_moment }
    }
}
