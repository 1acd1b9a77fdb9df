//! Rate-limits the logging of rejected calls, so that a caller cannot flood the log.
//!
//! Each caller gets one line per interval, with a count of the suppressed lines.

use platform::sync::lock;
use std::{collections::BTreeMap, sync::Mutex, time::Duration};
use tokio::time::Instant;

/// Minimum interval between log lines about one caller.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of tracked callers. Callers need a certificate, so there are few.
const CALLERS: usize = 1_024;

/// For each caller, the time of the last log line and the number of rejections suppressed since.
#[derive(Debug, Default)]
pub(crate) struct LogLimiter(Mutex<BTreeMap<String, (Instant, u64)>>);

impl LogLimiter {
    /// Records a rejection. If it should be logged, returns the number suppressed since the last log line.
    pub(crate) fn record(&self, who: &str, now: Instant) -> Option<u64> {
        let mut callers = lock(&self.0);
        if let Some((since, kept)) = callers.get_mut(who) {
            if now.duration_since(*since) < LOG_INTERVAL {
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
    pub(crate) fn log(&self, who: &str, why: &str) {
        if let Some(more) = self.record(who, Instant::now()) {
            tracing::warn!(who, why, more, "refused");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_messages_are_logged_once_with_a_count() {
        let refusals = LogLimiter::default();
        let started = Instant::now();
        assert_eq!(refusals.record("a", started), Some(0));
        for _ in 0..5_000 {
            assert_eq!(refusals.record("a", started + LOG_INTERVAL / 2), None);
        }
        assert_eq!(
            refusals.record("b", started + LOG_INTERVAL / 2),
            Some(0),
            "another caller is not the first one's"
        );
        assert_eq!(refusals.record("a", started + LOG_INTERVAL), Some(5_000));
        assert_eq!(refusals.record("a", started + 2 * LOG_INTERVAL), Some(0));
        for caller in 0..2 * CALLERS {
            refusals.record(&format!("c{caller}"), started);
        }
        assert_eq!(refusals.0.lock().unwrap().len(), CALLERS);
    }
}
