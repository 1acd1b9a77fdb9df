//! SCAFFOLD's control variates (option II), with one uploaded vector instead of two.
//!
//! The change `c_i⁺ − c_i = −c − Δ_i / (K_i η)` does not depend on `c_i`, so the server can derive its new
//! control variate from the model updates alone: `c ← (1 − q) c − (1/N) Σ_S Δ_i / (K_i η)`, with `q = |S|/N`.

use super::mean::{DELTA, add_error, delta_fold, direction_fold, move_model, named_vectors, server_vector};
use crate::{
    Finished, LocalRun, RoundMetadata, Scalar, Vector, Vectors, axpy,
    fold::{Fold, Weighting},
    zeros,
};
use std::sync::Arc;

/// Name of the control variate in the server state (c), the download and the client state (c_i).
pub(crate) const CONTROL: &str = "c";
const DIRECTION: &str = "direction";

/// Returns the means to accumulate: Δ̄ and the mean of `Δ_i / (K_i η)`.
pub(crate) fn folds() -> Vec<Fold> {
    vec![delta_fold(Weighting::Uniform), direction_fold(DIRECTION)]
}

/// Returns the gradient correction `c − c_i`.
pub(crate) fn shift<S: Scalar>(down: &Vectors<S>, state: &Vectors<S>) -> Vector<S> {
    let mut shift = down[CONTROL].as_ref().clone();
    if let Some(own) = state.get(CONTROL) {
        axpy(&mut shift, -S::ONE, own);
    }
    Arc::new(shift)
}

/// Uploads Δ_i and stores `c_i⁺ = c_i − c − Δ_i / (K_i η)` as client state.
pub(crate) fn finish<S: Scalar>(run: LocalRun<S>, down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
    let to_gradient = -S::ONE / (S::of(run.reach.max(1.0)) * run.lr);
    let delta = run.into_delta();
    let mut own = zeros(state, CONTROL, delta.len()).as_ref().clone();
    axpy(&mut own, -S::ONE, &down[CONTROL]);
    axpy(&mut own, to_gradient, &delta);
    Finished { upload: named_vectors([(DELTA, delta)]), next: named_vectors([(CONTROL, own)]) }
}

/// Corrects c_i for the compression error in the uploaded Δ_i.
pub(crate) fn realign<S: Scalar>(next: &mut Vectors<S>, error: &Vectors<S>, steps: u32, lr: S) {
    let to_gradient = -S::ONE / (S::of(f64::from(steps.max(1))) * lr);
    add_error(next, CONTROL, to_gradient, error, DELTA);
}

/// Sets `w ← w + η_g Δ̄` and updates c.
pub(crate) fn apply<S: Scalar>(
    server: &mut Vectors<S>,
    mean: &Vectors<S>,
    metadata: &RoundMetadata,
    server_lr: f64,
) {
    move_model(server, S::of(server_lr), &mean[DELTA]);
    let control = server_vector(server, CONTROL);
    crate::scale(control, metadata.growth::<S>() - metadata.share());
    axpy(control, -metadata.share::<S>(), &mean[DIRECTION]);
}
