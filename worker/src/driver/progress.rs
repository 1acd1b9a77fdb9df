//! Rate-limited progress reports, which let the coordinator distinguish a slow worker from a stuck one.

use crate::transfer::SessionWatch;
use proto::{
    limits::{HEARTBEAT, SESSION_QUEUE},
    v1::{self, Phase, WorkerMessage, worker_message::Body},
};
use spec::names::RunId;
use std::time::Duration;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

/// Minimum interval between reports, and from the start of a job to its first report. Shorter jobs send none.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Timer-driven reports stop after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_mins(5);

/// Reports the progress of one phase of a round.
pub(super) struct ProgressReporter {
    line: SessionWatch,
    run: RunId,
    round: u64,
    phase: Phase,
    last: Instant,
    /// Time of the last progress, if reports are timer-driven.
    moved: Option<watch::Sender<Instant>>,
}

impl ProgressReporter {
    /// Creates a reporter for one phase of a job that started at `started`.
    pub(super) fn new(line: &SessionWatch, run: &RunId, round: u64, phase: Phase, started: Instant) -> Self {
        Self { line: line.clone(), run: run.clone(), round, phase, last: started, moved: None }
    }

    /// Switches to timer-driven reports that only show that the phase is still running, until the handle is
    /// dropped.
    ///
    /// Use this when the number of steps is secret, because reports that follow the steps could be counted.
    pub(super) fn report_on_timer(&mut self) -> AbortOnDropHandle<()> {
        let (moved, last) = watch::channel(Instant::now());
        self.moved = Some(moved);
        let clock = Self::new(&self.line, &self.run, self.round, self.phase, self.last);
        AbortOnDropHandle::new(tokio::spawn(async move {
            for report in 1..=u64::MAX {
                sleep(HEARTBEAT).await;
                if last.borrow().elapsed() < STALL_TIMEOUT {
                    clock.send(report, 0);
                }
            }
        }))
    }

    /// Reports progress on a best-effort basis. Skips the report if one was just sent or there is no session.
    pub(super) fn report(&mut self, done: u64, total: u64) {
        if let Some(moved) = &self.moved {
            moved.send_replace(Instant::now());
            return;
        }
        if self.last.elapsed() < MIN_REPORT_INTERVAL {
            return;
        }
        self.last = Instant::now();
        self.send(done, total);
    }

    fn send(&self, done: u64, total: u64) {
        let progress = v1::Progress {
            run: self.run.to_string(),
            round: self.round,
            phase: self.phase.into(),
            done,
            due: total,
        };
        if let Some(live) = &*self.line.0.borrow()
            // Leave half of the queue free for heartbeats.
            && live.out.capacity() > SESSION_QUEUE / 2
        {
            let _ = live.out.try_send(WorkerMessage { body: Some(Body::Progress(progress)) });
        }
    }
}
