//! The layout of the one vector in which a driver stores what a peer's step needs from earlier rounds.
//!
//! The vector holds the algorithm's state. If the last update was withheld, a count and an infinite marker follow. An
//! algorithm's state ends with a finite value, so a vector without that trailer is read as it is.

use std::sync::Arc;

const MARKER: f32 = f32::INFINITY;

/// A view of the stored vector.
#[derive(Debug, Clone, Copy)]
pub(super) struct StepState<'a> {
    /// The last final weights for relaxed initialisation, the optimiser state of DiLoCo, or nothing.
    pub(super) algorithm: &'a [f32],
    /// Number of consecutive rounds in which `[update_validation]` has withheld the update.
    pub(super) withheld: u32,
}

impl<'a> StepState<'a> {
    pub(super) fn decode(stored: &'a [f32]) -> Self {
        match stored {
            [algorithm @ .., count, MARKER] => Self { algorithm, withheld: *count as u32 },
            algorithm => Self { algorithm, withheld: 0 },
        }
    }

    pub(super) fn encode(mut algorithm: Vec<f32>, withheld: u32) -> Vec<f32> {
        if withheld > 0 {
            algorithm.extend([withheld as f32, MARKER]);
        }
        algorithm
    }
}

/// Resets the count of withheld updates. A restart calls this, because the site owner may have corrected the data.
pub(crate) fn release_from_quarantine(mut stored: Arc<Vec<f32>>) -> Arc<Vec<f32>> {
    let length = StepState::decode(&stored).algorithm.len();
    Arc::make_mut(&mut stored).truncate(length);
    stored
}
