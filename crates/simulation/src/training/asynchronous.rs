//! Runs without rounds: the updates of the open version are in memory, each with the model that it was
//! trained on. What the coordinator does from its disk (`coordinator::run::asynchronous`).
//!
//! Where such a simulation stands is one file of its own (`round/pause.rs`).

use algorithms::{Vector, Vectors};
use coordinator::machine::Kept;
use proto::digest::Digest;

/// Updates that wait, in the order of the machine's buffer.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    updates: Vec<(Vectors, Vector)>,
}

impl Buffer {
    /// A buffer of these updates.
    pub(super) fn of(updates: Vec<(Vectors, Vector)>) -> Self {
        Self { updates }
    }

    /// Updates that wait.
    pub(super) fn updates(&self) -> &[(Vectors, Vector)] {
        &self.updates
    }

    /// Takes all updates out.
    pub(super) fn take(&mut self) -> Vec<(Vectors, Vector)> {
        std::mem::take(&mut self.updates)
    }

    /// An update and the model that it was trained on.
    pub(super) fn push(&mut self, upload: Vectors, base: Vector) {
        self.updates.push((upload, base));
    }
}

/// Name of an update, as the coordinator names it.
pub(super) fn kept(upload: &Vectors, steps: u32, lr: f32) -> Kept {
    // Its change of the model is all that a rule of such a run uploads.
    let digest = upload.values().next().map_or(Digest([0; 32]), |change| Digest::of_vector(change));
    Kept { digest, steps, lr }
}
