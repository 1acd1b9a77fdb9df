//! The coordinator's clocks. Timers and durations use milliseconds since startup on tokio's clock, which
//! simulated networks can control.
//!
//! Timestamps and certificates use the system clock. It is read each time, because it may be wrong at
//! startup, be corrected later, or advance while the machine sleeps.

use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

/// A monotonic clock that gives milliseconds to state machines and instants to timers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    start: Instant,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self { start: Instant::now() }
    }

    /// Returns the milliseconds since startup.
    pub(crate) fn now(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    /// Returns the instant at which [`Self::now`] equals `millis`.
    pub(crate) fn instant(&self, millis: u64) -> Instant {
        self.start + Duration::from_millis(millis)
    }

    /// Returns the Unix time in seconds.
    pub(crate) fn wall_s() -> u64 {
        Self::unix_ms() / 1000
    }

    /// Returns the Unix time in milliseconds.
    pub(crate) fn unix_ms() -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
    }

    /// Converts a value of [`Self::now`] to Unix time in milliseconds.
    pub(crate) fn unix_ms_of(&self, millis: u64) -> u64 {
        (Self::unix_ms() + millis).saturating_sub(self.now())
    }
}
