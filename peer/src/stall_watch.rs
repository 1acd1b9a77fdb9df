//! Decides when a job counts as stuck. A job that reports progress never does, however long it takes.

use spec::RunSpec;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// A job may be silent for this many times the duration of the longest earlier one.
const SLOWDOWN: u32 = 3;
/// Time for which a job must be silent after `policy.round_seconds`. One that reports progress is cancelled instead.
const LIMIT_GRACE: Duration = Duration::from_secs(5);

/// Counts a job's progress reports.
#[derive(Debug, Clone, Default)]
pub(crate) struct Heartbeat(Arc<AtomicU64>);

impl Heartbeat {
    pub(crate) fn beat(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct WatchedJob {
    heartbeat: Heartbeat,
    beats: u64,
    started: Instant,
    silent_since: Instant,
    awaited_since: Option<Instant>,
}

/// Watches one job at a time.
#[derive(Debug)]
pub(crate) struct StallWatch {
    timeout: Duration,
    /// The site's `policy.round_seconds`.
    limit: Option<Duration>,
    longest: Duration,
    job: Option<WatchedJob>,
}

/// Returns how long the members wait for a training job that makes no progress.
pub(crate) fn training_timeout(spec: &RunSpec) -> Duration {
    let of_rounds =
        spec.topology.as_ref().and_then(|section| Some(section.deadline_s?.max(section.evict_after_s)));
    Duration::from_secs(spec.cohort.wait_s()).min(of_rounds.map_or(Duration::MAX, Duration::from_secs_f64))
}

impl StallWatch {
    pub(crate) fn new(timeout: Duration, limit: Option<Duration>) -> Self {
        Self { timeout, limit, longest: Duration::ZERO, job: None }
    }

    pub(crate) fn begin(&mut self, now: Instant) -> Heartbeat {
        let heartbeat = Heartbeat::default();
        self.job = Some(WatchedJob {
            heartbeat: heartbeat.clone(),
            beats: 0,
            started: now,
            silent_since: now,
            awaited_since: None,
        });
        heartbeat
    }

    pub(crate) fn end(&mut self, now: Instant) {
        self.longest = self.job.take().map_or(self.longest, |job| self.longest.max(now - job.started));
    }

    /// Records that another member needs the job's result.
    pub(crate) fn note_awaited(&mut self, now: Instant) {
        if let Some(job) = &mut self.job {
            job.awaited_since.get_or_insert(now);
        }
    }

    /// Returns whether others have waited for the job for long enough to name it.
    pub(crate) fn is_awaited(&self, now: Instant) -> bool {
        self.job
            .as_ref()
            .and_then(|job| job.awaited_since)
            .is_some_and(|since| now - since > Duration::from_secs(1))
    }

    /// Returns whether the job would be stuck if others were waiting for it, as of the last [`Self::is_stuck`].
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.job
            .as_ref()
            .is_some_and(|job| now - job.silent_since > self.timeout.max(SLOWDOWN * self.longest))
    }

    pub(crate) fn is_stuck(&mut self, now: Instant) -> bool {
        let Some(job) = &mut self.job else { return false };
        let beats = job.heartbeat.0.load(Ordering::Relaxed);
        if std::mem::replace(&mut job.beats, beats) != beats {
            job.silent_since = now;
        }
        // The time counts only while others wait, because all members' jobs may be long and silent.
        let holds_up =
            job.awaited_since.is_some_and(|since| now - since.max(job.silent_since) > self.timeout);
        let silence = now - job.silent_since;
        (holds_up && silence > SLOWDOWN * self.longest)
            || (silence > LIMIT_GRACE && self.limit.is_some_and(|limit| now - job.started > limit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_silent_job_that_others_wait_for_is_stuck() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut watch = StallWatch::new(Duration::from_secs(10), None);
        let heartbeat = watch.begin(start);
        assert!(!watch.is_stuck(at(100)) && watch.is_overdue(at(100)));
        watch.note_awaited(at(100));
        assert!(!watch.is_stuck(at(109)) && watch.is_stuck(at(111)));
        heartbeat.beat();
        assert!(!watch.is_stuck(at(112)));
        watch.end(at(112));
        watch.begin(at(112));
        watch.note_awaited(at(112));
        assert!(!watch.is_stuck(at(400)) && watch.is_stuck(at(500)));
    }

    #[test]
    fn the_owners_time_limit_applies_even_if_no_member_waits() {
        let (start, mut watch) =
            (Instant::now(), StallWatch::new(Duration::MAX, Some(Duration::from_secs(20))));
        watch.begin(start);
        assert_eq!(
            [19, 21].map(|seconds| watch.is_stuck(start + Duration::from_secs(seconds))),
            [false, true]
        );
    }
}
