//! Stops a simulation between rounds, so that it can be resumed later.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

/// A stop request with an optional deadline. Once it is due, the simulation stops before its next round.
/// Clones share the request.
#[derive(Debug, Clone, Default)]
pub struct StopSignal {
    at: Option<Instant>,
    is_reported: Arc<AtomicBool>,
}

impl StopSignal {
    /// Creates a signal that becomes due at `instant`, if given.
    pub fn at(instant: Option<Instant>) -> Self {
        Self { at: instant, is_reported: Arc::default() }
    }

    /// Requests a stop.
    pub fn request(&self) {
        self.is_reported.store(true, Ordering::Relaxed);
    }

    /// Returns true if a stop was requested or the deadline has passed.
    pub fn is_due(&self) -> bool {
        self.is_reported.load(Ordering::Relaxed) || self.at.is_some_and(|at| Instant::now() >= at)
    }
}
