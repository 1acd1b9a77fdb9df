//! Adaptive server optimisers (Reddi et al., "Adaptive Federated Optimization", 2021, Algorithm 2), which
//! treat the mean change Δ̄ as a pseudo-gradient.
//!
//! The server sets `m ← β₁ m + (1−β₁) Δ̄`, updates the second moment `v` as the algorithm specifies, and sets
//! `w ← w + η_g m / (√v + τ)`. There is no bias correction.

use super::mean::{DELTA, delta_fold, server_vector};
use crate::{
    Algorithm, MODEL, ParamError, RoundMetadata, Scalar, Vectors,
    fold::{Fold, Weighting},
    rule,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Names of the first and second moments in the server state.
const MOMENTS: &[&str] = &[FIRST, SECOND];
const FIRST: &str = "m";
/// Name of the second moment v.
pub(crate) const SECOND: &str = "v";

/// The initial value of the second moment v.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SecondMomentInit {
    /// v starts at `τ²`, as in the paper.
    #[default]
    Reddi,
    /// v starts at 0, as in FL-Simulator's code (which implements only FedAdam, with τ = 0.01).
    FlSimulator,
}

impl SecondMomentInit {
    /// Returns the initial element value of the server vector `name`.
    fn initial<S: Scalar>(self, name: &str, tau: f64) -> S {
        match self {
            Self::Reddi if name == SECOND => S::of(tau) * S::of(tau),
            Self::Reddi | Self::FlSimulator => S::ZERO,
        }
    }
}

/// Validates the hyperparameters. τ must be positive, or a coordinate that never changes would give 0/0.
pub(crate) fn check(
    name: &'static str,
    server_lr: f64,
    betas: [(&'static str, f64); 2],
    tau: f64,
) -> Result<(), ParamError> {
    rule::non_negative(name, "server_lr", server_lr)?;
    betas.into_iter().try_for_each(|(key, beta)| rule::decay(name, key, beta))?;
    rule::positive(name, "tau", tau)
}

/// Applies the server step. `second(v, Δ̄²)` computes the new v.
fn apply<S: Scalar>(
    server: &mut Vectors<S>,
    mean: &Vectors<S>,
    [server_lr, beta1, tau]: [f64; 3],
    second: impl Fn(S, S) -> S,
) {
    let [server_lr, beta1, tau] = [server_lr, beta1, tau].map(S::of);
    let delta = &mean[DELTA];
    let first = server_vector(server, FIRST);
    crate::scale(first, beta1);
    crate::axpy(first, S::ONE - beta1, delta);
    for (v, d) in server_vector(server, SECOND).iter_mut().zip(delta.iter()) {
        *v = second(*v, *d * *d);
    }
    let first = server[FIRST].clone();
    let v = server[SECOND].clone();
    for ((w, m), v) in server_vector(server, MODEL).iter_mut().zip(first.iter()).zip(v.iter()) {
        *w += server_lr * *m / (v.sqrt() + tau);
    }
}

/// The algorithm that FedAdam, FedYogi and FedAdagrad share. They differ only in `second_moment`.
pub(crate) struct AdaptiveServer<F> {
    pub(crate) server_lr: f64,
    pub(crate) beta1: f64,
    pub(crate) tau: f64,
    pub(crate) form: SecondMomentInit,
    pub(crate) weighting: Weighting,
    /// Computes the new v from `(v, Δ̄²)`, element by element.
    pub(crate) second_moment: F,
}

impl<F> std::fmt::Debug for AdaptiveServer<F> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("AdaptiveServer").finish_non_exhaustive()
    }
}

impl<S: Scalar, F: Fn(S, S) -> S + Send + Sync> Algorithm<S> for AdaptiveServer<F> {
    fn server_vectors(&self) -> &'static [&'static str] {
        MOMENTS
    }

    fn initial(&self, name: &str) -> S {
        self.form.initial(name, self.tau)
    }

    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(self.weighting)]
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _facts: &RoundMetadata) {
        apply(server, mean, [self.server_lr, self.beta1, self.tau], &self.second_moment);
    }

    fn is_elementwise(&self) -> bool {
        true
    }
}
