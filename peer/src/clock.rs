//! A peer's clock: the time for the mixing state machine, its wake-up time, and periodic tasks.

use std::time::Duration;
use tokio::time::Instant;

/// Interval between liveness checks.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between membership messages, each of which goes to one peer.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(1);

/// The clock of one process.
#[derive(Debug)]
pub(crate) struct PeerClock {
    /// Unix time in milliseconds at process start. `began` is the same moment on the monotonic clock.
    wall: u64,
    began: Instant,
    /// Wake-up time that the state machine requested.
    wake: Option<u64>,
    looked: Instant,
    spread: Instant,
    /// Number of membership messages so far, used to rotate through the peers.
    turn: usize,
}

impl PeerClock {
    /// Creates a clock that reads `wall` (Unix milliseconds) at the instant `started`.
    pub(crate) fn new(wall: u64, started: Instant) -> Self {
        let now = Instant::now();
        Self { wall, began: started, wake: None, looked: now, spread: now, turn: 0 }
    }

    /// Returns Unix time in milliseconds. It is monotonic within the process and comparable with times in
    /// stored state.
    pub(crate) fn now(&self) -> u64 {
        self.wall + self.began.elapsed().as_millis() as u64
    }

    /// Replaces the state machine's wake-up time.
    pub(crate) fn wake_at(&mut self, at: Option<u64>) {
        self.wake = at;
    }

    /// Returns whether the wake-up time has passed, and clears it if so.
    pub(crate) fn take_due_wakeup(&mut self) -> bool {
        let due = self.wake.is_some_and(|at| at <= self.now());
        if due {
            self.wake = None;
        }
        due
    }

    /// Returns how long to sleep before something may be due.
    pub(crate) fn pause(&self) -> Duration {
        let due = self.wake.map(|at| Duration::from_millis(at.saturating_sub(self.now()).max(1)));
        due.unwrap_or(LIVENESS_INTERVAL).min(LIVENESS_INTERVAL)
    }

    /// Returns whether a liveness check is due, and restarts the interval if so.
    pub(crate) fn is_liveness_check_due(&mut self) -> bool {
        let due = self.looked.elapsed() > LIVENESS_INTERVAL;
        if due {
            self.looked = Instant::now();
        }
        due
    }

    /// Returns the next rotation index if a membership message is due.
    pub(crate) fn next_turn(&mut self) -> Option<usize> {
        if self.spread.elapsed() <= MEMBERSHIP_INTERVAL {
            return None;
        }
        self.spread = Instant::now();
        self.turn += 1;
        Some(self.turn)
    }
}
