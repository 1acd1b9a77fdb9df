//! Primal-dual steps in which the server averages dual-corrected ("amended") models: FedPD, FedADMM, and
//! FedSpeed as published.
//!
//! With the scaled dual `h_i = λ_i/ρ`, a worker minimises `F_i(w) + ρ⟨h_i, w − w_t⟩ + (ρ/2)‖w − w_t‖²`, sets
//! `h_i ← h_i + Δ_i` and contributes `w_{i,K} + h_i`. The server averages over the round's workers and keeps
//! no other state.

use super::{
    dynamic_regulariser::MEMORY,
    mean::{DELTA, named_vectors},
};
use crate::{Finished, LocalRun, Scalar, Vectors, axpy, zeros};

/// Uploads `Δ_i + h_i⁺` and stores `h_i⁺ = h_i + Δ_i` as client state.
pub(crate) fn finish<S: Scalar>(run: LocalRun<S>, state: &Vectors<S>) -> Finished<S> {
    let mut delta = run.into_delta();
    let mut own = zeros(state, MEMORY, delta.len()).as_ref().clone();
    axpy(&mut own, S::ONE, &delta);
    axpy(&mut delta, S::ONE, &own);
    Finished { upload: named_vectors([(DELTA, delta)]), next: named_vectors([(MEMORY, own)]) }
}
