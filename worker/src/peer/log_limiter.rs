//! Rate-limits the logging of rejected calls, so that a caller cannot flood the log.
//!
//! Each caller gets one line per interval, with a count of the suppressed lines.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};
use tokio::time::Instant;

/// Minimum interval between log lines about one caller.
const PAUSE: Duration = Duration::from_secs(10);
/// Maximum number of tracked callers. Callers need a certificate, so there are few.
const CALLERS: usize = 1_024;

/// For each caller, the time of the last log line and the number of rejections suppressed since.
#[derive(Debug, Default)]
pub(super) struct LogLimiter(Mutex<BTreeMap<String, (Instant, u64)>>);

impl LogLimiter {
    /// Records a rejection. If it should be logged, returns the number suppressed since the last log line.
    pub(super) fn note(&self, who: &str, now: Instant) -> Option<u64> {
        let mut callers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((since, kept)) = callers.get_mut(who) {
            if now.duration_since(*since) < PAUSE {
                *kept += 1;
                return None;
            }
            *since = now;
            return Some(std::mem::take(kept));
        }
        if callers.len() >= CALLERS {
            callers.pop_first();
        }
        callers.insert(who.to_owned(), (now, 0));
        Some(0)
    }

    /// Logs a rejection, unless one was logged recently for the same caller.
    pub(super) fn tell(&self, who: &str, why: &str) {
        if let Some(more) = self.note(who, Instant::now()) {
            tracing::warn!(who, why, more, "refused");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_one_line_and_a_number() {
        let refusals = LogLimiter::default();
        let began = Instant::now();
        assert_eq!(refusals.note("a", began), Some(0));
        for _ in 0..5_000 {
            assert_eq!(refusals.note("a", began + PAUSE / 2), None);
        }
        assert_eq!(refusals.note("b", began + PAUSE / 2), Some(0), "another caller is not the first one's");
        assert_eq!(refusals.note("a", began + PAUSE), Some(5_000));
        assert_eq!(refusals.note("a", began + 2 * PAUSE), Some(0));
        for caller in 0..2 * CALLERS {
            refusals.note(&format!("c{caller}"), began);
        }
        assert_eq!(refusals.0.lock().unwrap().len(), CALLERS);
    }
}
