//! FedCM's client-level momentum, which needs no client state. Each local gradient is mixed with the previous
//! round's mean direction as `α g + (1 − α) M`, and the server computes `M = −mean Δ_i / (K_i η)`.

use super::mean::{DELTA, delta_fold, direction_fold, move_model, server_vector};
use crate::{
    ParamError, Scalar, Vector, Vectors,
    fold::{Fold, Weighting},
    rule::in_range,
    scale,
};
use std::sync::Arc;

/// Name of the momentum vector M.
pub(crate) const MOMENTUM: &str = "m";
const DIRECTION: &str = "direction";

/// Validates that α, the weight of the local gradient, is in `(0, 1]`.
pub(crate) fn check(rule: &'static str, alpha: f64) -> Result<(), ParamError> {
    in_range(rule, "alpha", alpha, |alpha| alpha > 0.0 && alpha <= 1.0, "above 0 and at most 1")
}

/// Returns the means to accumulate: Δ̄ and the mean of `Δ_i / (K_i η)`.
pub(crate) fn folds() -> Vec<Fold> {
    vec![delta_fold(Weighting::Uniform), direction_fold(DIRECTION)]
}

/// Returns the momentum term `(1 − α) M`.
pub(crate) fn shift<S: Scalar>(down: &Vectors<S>, alpha: f64) -> Vector<S> {
    let mut shift = down[MOMENTUM].as_ref().clone();
    scale(&mut shift, S::ONE - S::of(alpha));
    Arc::new(shift)
}

/// Sets `w ← w + η_g Δ̄` and updates M.
pub(crate) fn apply<S: Scalar>(server: &mut Vectors<S>, mean: &Vectors<S>, server_lr: f64) {
    move_model(server, S::of(server_lr), &mean[DELTA]);
    let momentum = server_vector(server, MOMENTUM);
    momentum.copy_from_slice(&mean[DIRECTION]);
    scale(momentum, -S::ONE);
}
