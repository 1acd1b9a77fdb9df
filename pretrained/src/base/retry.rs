//! Decides when a failed request to the hub is repeated.
//!
//! Only attempts without progress are limited, so a large file arrives over a connection that keeps breaking.

use crate::{
    error::{Failure, FailureCode, Result},
    output,
};
use std::time::{Duration, SystemTime};

/// The number of consecutive attempts without progress after which a request fails.
const STALLED_ATTEMPTS_MAX: u32 = 6;
/// The pause after an attempt that made progress. It doubles with each attempt that made none.
const SHORTEST_PAUSE: Duration = Duration::from_millis(125);
/// The longest pause that a server may ask for.
const LONGEST_PAUSE: Duration = Duration::from_mins(10);

/// A failure, and the pause that the server asked for.
#[derive(Debug)]
pub(super) struct FailedAttempt {
    pub(super) failure: Failure,
    pub(super) retry_after: Option<Duration>,
}

impl From<Failure> for FailedAttempt {
    fn from(failure: Failure) -> Self {
        Self { failure, retry_after: None }
    }
}

pub(super) type Attempt<T> = std::result::Result<T, FailedAttempt>;

/// Parses a `Retry-After` header, which is a number of seconds or a date (RFC 9110, section 10.2.3).
pub(super) fn parse_retry_after(value: &str, now: SystemTime) -> Option<Duration> {
    let until_date = || Some(httpdate::parse_http_date(value).ok()?.duration_since(now).unwrap_or_default());
    value.trim().parse().ok().map(Duration::from_secs).or_else(until_date)
}

/// Repeats an attempt while the hub is unavailable. `received` returns the number of bytes that have been stored.
pub(super) fn with_retries<T>(received: impl Fn() -> u64, attempt: impl Fn() -> Attempt<T>) -> Result<T> {
    let mut backoff = Backoff { most_received: received(), stalled: 0 };
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(failed) => std::thread::sleep(backoff.pause(failed, received())?),
        }
    }
}

#[derive(Debug)]
struct Backoff {
    /// Receiving the same bytes again, from a server that ignores ranges, is not progress.
    most_received: u64,
    stalled: u32,
}

impl Backoff {
    /// Returns the pause before the next attempt, or the final error.
    fn pause(&mut self, failed: FailedAttempt, received: u64) -> Result<Duration> {
        self.stalled = if received > self.most_received { 0 } else { self.stalled + 1 };
        self.most_received = self.most_received.max(received);
        if failed.failure.code != FailureCode::Unavailable || self.stalled == STALLED_ATTEMPTS_MAX {
            return Err(failed.failure);
        }
        let pause = SHORTEST_PAUSE * (1 << self.stalled);
        let Some(requested) = failed.retry_after else { return Ok(pause) };
        let request = format!("the hub asks for a pause of {} s", requested.as_secs());
        if requested > LONGEST_PAUSE {
            let limit = LONGEST_PAUSE.as_secs();
            let text =
                format!("{request}, and the limit is {limit} s; try again later to resume the download");
            return Err(Failure::new(FailureCode::Unavailable, text).into_public());
        }
        output::note(format!("waiting: {request}"));
        Ok(pause.max(requested))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unavailable(seconds: Option<u64>) -> FailedAttempt {
        let failure = Failure::new(FailureCode::Unavailable, "broken");
        FailedAttempt { failure, retry_after: seconds.map(Duration::from_secs) }
    }

    #[test]
    fn only_new_bytes_reset_the_attempts() {
        let mut backoff = Backoff { most_received: 0, stalled: 0 };
        assert!((0..500).all(|attempt| backoff.pause(unavailable(None), 1 + attempt / 5).is_ok()));
        let retried =
            [200, 10, 200, 10, 200, 10, 200].map(|bytes| backoff.pause(unavailable(None), bytes).is_ok());
        assert_eq!(retried, [true, true, true, true, true, true, false]);
    }

    #[test]
    fn the_requested_pause_is_honoured_up_to_the_limit() {
        let mut backoff = Backoff { most_received: 0, stalled: 0 };
        assert_eq!(backoff.pause(unavailable(Some(600)), 0), Ok(LONGEST_PAUSE));
        assert!(backoff.pause(unavailable(Some(601)), 0).unwrap_err().message.contains("601 s"));
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(10);
        let values = ["5", "Thu, 01 Jan 1970 00:00:17 GMT", "Thu, 01 Jan 1970 00:00:01 GMT", "soon"];
        let seconds = values.map(|value| parse_retry_after(value, now).map(|pause| pause.as_secs()));
        assert_eq!(seconds, [Some(5), Some(7), Some(0), None]);
    }
}
