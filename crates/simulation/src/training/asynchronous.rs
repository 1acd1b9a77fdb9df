//! The update buffer for asynchronous training. It holds each update in memory with the model that it was
//! trained on. The real coordinator keeps this on disk (`coordinator::run::asynchronous`).
//!
//! Asynchronous simulations have their own checkpoint file.

use algorithms::{Vector, Vectors};
use coordinator::machine::StoredUpdate;
use proto::digest::Digest;

/// Buffered updates, in the same order as in the state machine's buffer.
#[derive(Debug, Default)]
pub(super) struct UpdateBuffer {
    updates: Vec<(Vectors, Vector)>,
}

impl UpdateBuffer {
    /// Creates a buffer that holds `updates`.
    pub(super) fn new(updates: Vec<(Vectors, Vector)>) -> Self {
        Self { updates }
    }

    /// Returns the buffered updates.
    pub(super) fn updates(&self) -> &[(Vectors, Vector)] {
        &self.updates
    }

    /// Removes and returns all updates.
    pub(super) fn take(&mut self) -> Vec<(Vectors, Vector)> {
        std::mem::take(&mut self.updates)
    }

    /// Adds an update with the model that it was trained on.
    pub(super) fn push(&mut self, upload: Vectors, base: Vector) {
        self.updates.push((upload, base));
    }
}

/// Returns the metadata by which the coordinator identifies a stored update.
pub(super) fn stored_update_metadata(upload: &Vectors, steps: u32, lr: f32) -> StoredUpdate {
    // Asynchronous algorithms upload only the model delta.
    let digest = upload.values().next().map_or(Digest([0; 32]), |change| Digest::hash_vector(change));
    StoredUpdate { digest, steps, lr }
}
