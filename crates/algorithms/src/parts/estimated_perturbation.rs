//! FedLESAM's perturbation `e = ρ (w_old − w) / (‖w_old − w‖ + 1e-7)`, where `w_old` is the model that the
//! worker received in its previous round. It is constant during a round, and absent in a worker's first
//! round.
//!
//! This follows the paper. The authors' code differs: it broadcasts the server's last change instead of using
//! the worker's own difference, sums per-tensor norms instead of taking the norm of the whole vector, and
//! indexes the flat vector by tensor.

use crate::{Finished, MODEL, Scalar, Vectors, axpy, local::Probe, local::norm, scale};
use std::sync::Arc;

/// Name of the previously received model in the client state.
const SEEN: &str = "seen";

/// Returns the perturbation for this round.
pub(crate) fn probe<S: Scalar>(down: &Vectors<S>, state: &Vectors<S>, rho: f64) -> Probe<S> {
    let Some(seen) = state.get(SEEN).filter(|_| rho > 0.0) else { return Probe::Here };
    let mut e = seen.as_ref().clone();
    axpy(&mut e, -S::ONE, &down[MODEL]);
    let reach = rho / (norm(&e) + 1e-7);
    scale(&mut e, S::of(reach));
    Probe::Fixed(Arc::new(e))
}

/// Stores the received model in the next client state.
pub(crate) fn store_received_model<S: Scalar>(mut finished: Finished<S>, down: &Vectors<S>) -> Finished<S> {
    finished.next.insert(SEEN.to_owned(), down[MODEL].clone());
    finished
}
