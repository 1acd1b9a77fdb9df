//! Progress reports: often enough to tell slow from stuck, seldom enough not to matter.

use crate::transfer::Line;
use proto::{
    limits::{HEARTBEAT, SESSION_QUEUE},
    names::RunId,
    v1::{self, Phase, WorkerMessage, worker_message::Body},
};
use std::time::Duration;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

/// Reports are at least so far apart, and so far from the start of their job: a shorter job is not reported.
const APART: Duration = Duration::from_millis(250);
/// A phase in which nothing was done for so long has come to a standstill, where reports come by the clock.
const STANDSTILL: Duration = Duration::from_mins(5);

/// Reports one phase of one round.
pub(super) struct Reporter {
    line: Line,
    run: RunId,
    round: u64,
    phase: Phase,
    last: Instant,
    /// Time at which something was done last, where reports come by the clock.
    moved: Option<watch::Sender<Instant>>,
}

impl Reporter {
    /// Reports a phase of the job that `began` then.
    pub(super) fn new(line: &Line, run: &RunId, round: u64, phase: Phase, began: Instant) -> Self {
        Self { line: line.clone(), run: run.clone(), round, phase, last: began, moved: None }
    }

    /// Says from now on that the phase goes on, and nothing else, where nobody may learn how much is due. That is said by
    /// the clock: reports that follow steps could be counted. Ends with the handle.
    pub(super) fn keep_to_clock(&mut self) -> AbortOnDropHandle<()> {
        let (moved, last) = watch::channel(Instant::now());
        self.moved = Some(moved);
        let clock = Self::new(&self.line, &self.run, self.round, self.phase, self.last);
        AbortOnDropHandle::new(tokio::spawn(async move {
            for report in 1.. {
                sleep(HEARTBEAT).await;
                if last.borrow().elapsed() < STANDSTILL {
                    clock.say(report, 0);
                }
            }
        }))
    }

    /// Says how far the phase is, unless it was just said or nobody listens: a report may be lost.
    pub(super) fn report(&mut self, done: u64, due: u64) {
        if let Some(moved) = &self.moved {
            moved.send_replace(Instant::now());
            return;
        }
        if self.last.elapsed() < APART {
            return;
        }
        self.last = Instant::now();
        self.say(done, due);
    }

    fn say(&self, done: u64, due: u64) {
        let progress = v1::Progress {
            run: self.run.to_string(),
            round: self.round,
            phase: self.phase.into(),
            done,
            due,
        };
        if let Some(live) = &*self.line.0.borrow()
            // Heartbeats go first: a queue that fills up is theirs.
            && live.out.capacity() > SESSION_QUEUE / 2
        {
            let _ = live.out.try_send(WorkerMessage { body: Some(Body::Progress(progress)) });
        }
    }
}
