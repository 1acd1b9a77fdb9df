//! A-FedPD's aligned dual variables, computed without updating every absent worker.
//!
//! In the paper, participating workers set `λ_i ← λ_i + ρ (θ_i − θ)` and absent workers set `λ_i ← λ_i + ρ
//! (θ̄ − θ)`. Then `λ̄ = mean λ_i` and `θ⁺ = θ̄ + λ̄/ρ`.
//!
//! Write `λ_i = Λ + e_i`. Then `Λ ← Λ + ρ (θ̄ − θ)` in every round, `e_i` changes only when worker i
//! participates, and the `e_i` always sum to 0, so `λ̄ = Λ`.
//!
//! A worker stores the `λ_i` of its last round. The updates that it has missed total `Λ_now − Λ_then`, where
//! `Λ_then` is the server's vector after that round, which the server sends again
//! ([`crate::Algorithm::recalled`]). A new worker starts with `λ_i = Λ`.

use super::mean::{DELTA, add_error, move_model, named_vectors, server_vector};
use crate::{Finished, LocalRun, Scalar, Vectors, axpy};

/// Name of Λ in the server state and of λ_i in the client state.
pub(crate) const DUAL: &str = "dual";
/// Name under which a worker receives Λ as it was after the worker's last round.
pub(crate) const THEN: &str = "dual_then";

/// Returns λ_i at the start of the round.
pub(crate) fn dual<S: Scalar>(down: &Vectors<S>, state: &Vectors<S>) -> Vec<S> {
    let mut dual = down[DUAL].as_ref().clone();
    if let (Some(own), Some(then)) = (state.get(DUAL), down.get(THEN)) {
        axpy(&mut dual, -S::ONE, then);
        axpy(&mut dual, S::ONE, own);
    }
    dual
}

/// Uploads Δ_i and stores `λ_i + ρ Δ_i` as client state.
pub(crate) fn finish<S: Scalar>(run: LocalRun<S>, mut dual: Vec<S>, prox: f64) -> Finished<S> {
    let delta = run.into_delta();
    axpy(&mut dual, S::of(prox), &delta);
    Finished { upload: named_vectors([(DELTA, delta)]), next: named_vectors([(DUAL, dual)]) }
}

/// Corrects λ_i for the compression error in the uploaded Δ_i.
pub(crate) fn realign<S: Scalar>(next: &mut Vectors<S>, error: &Vectors<S>, prox: f64) {
    add_error(next, DUAL, S::of(prox), error, DELTA);
}

/// Updates Λ, then sets `w ← w + Δ̄ + Λ/ρ`.
pub(crate) fn apply<S: Scalar>(server: &mut Vectors<S>, mean: &Vectors<S>, prox: f64) {
    axpy(server_vector(server, DUAL), S::of(prox), &mean[DELTA]);
    let dual = server[DUAL].clone();
    move_model(server, S::ONE, &mean[DELTA]);
    move_model(server, S::of(1.0 / prox), &dual);
}
