//! FedDyn's dynamic regulariser, with one uploaded vector.
//!
//! Local steps use the shift `v = λ h_i` and a proximal term with coefficient λ around the round's starting
//! point. The worker then sets `h_i ← h_i + Δ_i`, so that `−λ h_i` estimates its local gradient. The server
//! tracks the mean of all h_i by `H ← H + q Δ̄` and sets `w ← w + Δ̄ + H`.

use super::mean::{DELTA, add_error, move_model, named_vectors, server_vector};
use crate::{
    Finished, LocalRun, ParamError, RoundMetadata, Scalar, Vector, Vectors, axpy, rule::in_range, zeros,
};
use std::sync::Arc;

/// Name of H in the server state and of h_i in the client state.
pub(crate) const MEMORY: &str = "h";

/// Validates that λ is above 0. With λ = 0 the server would still add H.
pub(crate) fn check(rule: &'static str, prox: f64) -> Result<(), ParamError> {
    let expected = "a finite number above 0 (0 is not FedAvg; use kind = \"fedavg\")";
    in_range(rule, "prox", prox, |prox| prox > 0.0, expected)
}

/// Returns the gradient correction `λ h_i`, or `None` for a worker without state.
pub(crate) fn shift<S: Scalar>(state: &Vectors<S>, prox: f64) -> Option<Vector<S>> {
    state.get(MEMORY).map(|own| {
        let mut shift = own.as_ref().clone();
        crate::scale(&mut shift, S::of(prox));
        Arc::new(shift)
    })
}

/// Uploads Δ_i and stores `h_i + Δ_i` as client state.
pub(crate) fn finish<S: Scalar>(run: LocalRun<S>, state: &Vectors<S>) -> Finished<S> {
    let delta = run.into_delta();
    let mut own = zeros(state, MEMORY, delta.len()).as_ref().clone();
    axpy(&mut own, S::ONE, &delta);
    Finished { upload: named_vectors([(DELTA, delta)]), next: named_vectors([(MEMORY, own)]) }
}

/// Corrects h_i for the compression error in the uploaded Δ_i.
pub(crate) fn realign<S: Scalar>(next: &mut Vectors<S>, error: &Vectors<S>) {
    add_error(next, MEMORY, S::ONE, error, DELTA);
}

/// Updates H, then sets `w ← w + Δ̄ + H`.
pub(crate) fn apply<S: Scalar>(server: &mut Vectors<S>, mean: &Vectors<S>, metadata: &RoundMetadata) {
    let memory = server_vector(server, MEMORY);
    crate::scale(memory, metadata.growth());
    axpy(memory, metadata.share(), &mean[DELTA]);
    let memory = server[MEMORY].clone();
    move_model(server, S::ONE, &mean[DELTA]);
    move_model(server, S::ONE, &memory);
}
