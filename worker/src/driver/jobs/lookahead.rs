//! Trains the expected next round on a background thread, while the job runner uploads and downloads.
//!
//! The result is only a cache. It stays in memory, and is used only if the assigned local run is equivalent. Any other
//! use of the trainer interrupts the background run, so assigned work never waits for work that may be discarded. A
//! background run that fails is repeated on assignment, which reports the failure according to the site's policy.

use super::{
    JobError,
    limits::{TRAINING_ADVICE, time_limit_error},
};
use platform::sync::lock;
use spec::names::RunId;
use std::{
    num::NonZeroU64,
    ops::ControlFlow,
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{Receiver, RecvTimeoutError, sync_channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;
use training::{LocalResult, ProgressCallback, StepProgress, Train, TrainError, TrainJob};

/// Longest time between two checks for cancellation while waiting for a background run.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A completed local run, its duration and the number of records that it used.
pub(super) type TimedResult = (LocalResult, Duration, Option<u64>);

/// A trainer that can run one local run in the background.
pub(super) struct LookaheadTrainer {
    /// Shared only with the thread in `running`.
    trainer: Arc<Mutex<Box<dyn Train>>>,
    /// The run and the job that `running` and `result` belong to.
    expected: Option<(RunId, TrainJob)>,
    running: Option<BackgroundRun>,
    result: Option<Result<TimedResult, JobError>>,
}

struct BackgroundRun {
    thread: JoinHandle<Option<Result<TimedResult, JobError>>>,
    /// Disconnects when the thread ends.
    progress: Receiver<StepProgress>,
    cancel: CancellationToken,
}

impl LookaheadTrainer {
    pub(super) fn new(trainer: Box<dyn Train>) -> Self {
        Self { trainer: Arc::new(Mutex::new(trainer)), expected: None, running: None, result: None }
    }

    /// Returns the trainer, after stopping an unfinished background run at its next step.
    pub(super) fn acquire(&mut self) -> &mut dyn Train {
        if let Some(running) = self.running.take() {
            running.cancel.cancel();
            self.result = running.thread.join().ok().flatten();
            if self.result.is_none() {
                self.expected = None;
            }
        }
        let trainer = Arc::get_mut(&mut self.trainer).expect("the only other owner was joined");
        trainer.get_mut().unwrap_or_else(PoisonError::into_inner).as_mut()
    }

    /// Returns the trainer, unless a background run has it.
    pub(super) fn if_idle(&mut self) -> Option<&mut dyn Train> {
        if self.running.is_some() { None } else { Some(self.acquire()) }
    }

    /// Starts `job` in the background, for at most `limit` seconds.
    pub(super) fn start(&mut self, run: RunId, job: TrainJob, limit: Option<NonZeroU64>) {
        self.acquire();
        (self.expected, self.result) = (Some((run, job.clone())), None);
        let (sender, progress) = sync_channel(1);
        let cancel = CancellationToken::new();
        let (trainer, token) = (Arc::clone(&self.trainer), cancel.clone());
        let spawned = thread::Builder::new().name("lookahead".into()).spawn(move || {
            let started = Instant::now();
            let exceeded = || limit.filter(|limit| started.elapsed().as_secs() >= limit.get());
            let mut report = |step| {
                let _ = sender.try_send(step);
                if exceeded().is_some() || token.is_cancelled() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            };
            let mut trainer = lock(&trainer);
            match trainer.train(&job, &mut report) {
                Ok(result) => Some(Ok((result, started.elapsed(), trainer.records_used()))),
                Err(TrainError::Cancelled) => {
                    exceeded().map(|limit| Err(time_limit_error(limit, TRAINING_ADVICE)))
                }
                Err(error) => {
                    tracing::warn!(round = job.round, %error, "early training failed and will be repeated");
                    None
                }
            }
        });
        match spawned {
            Ok(thread) => self.running = Some(BackgroundRun { thread, progress, cancel }),
            Err(error) => {
                tracing::warn!(%error, "cannot start a thread, so training waits for the transfers");
            }
        }
    }

    /// Returns whether the background run of `run` is equivalent to `job`, and discards it otherwise.
    pub(super) fn keep_if_equivalent(&mut self, run: &RunId, job: Option<&TrainJob>) -> bool {
        let both = self.expected.as_ref().zip(job);
        let is_kept =
            both.is_some_and(|((owner, expected), job)| owner == run && expected.is_equivalent(job));
        if !is_kept {
            self.discard(run);
        }
        is_kept
    }

    /// Stops and forgets the background run, if it belongs to `run`.
    pub(super) fn discard(&mut self, run: &RunId) {
        if self.expected.take_if(|(owner, _)| owner == run).is_some() {
            self.acquire();
            self.result = None;
        }
    }

    /// Waits for the background run and forwards its progress. Returns `None` if it failed or was interrupted.
    /// Exceeding the time limit is an error, because repeating the run would double the limit.
    pub(super) fn finish(&mut self, report: ProgressCallback<'_>) -> Result<Option<TimedResult>, JobError> {
        let mut latest = StepProgress { done: 0, due: 0 };
        let mut flow = ControlFlow::Continue(());
        while let Some(running) = self.running.as_ref().filter(|_| flow.is_continue()) {
            match running.progress.recv_timeout(POLL_INTERVAL) {
                Ok(step) => latest = step,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            flow = report(latest);
        }
        self.acquire();
        self.expected = None;
        let result = self.result.take();
        if flow.is_break() { Err(JobError::Cancelled) } else { result.transpose() }
    }
}

impl Drop for LookaheadTrainer {
    /// Does not wait for the thread, because this may run on the async runtime. The thread writes no state.
    fn drop(&mut self) {
        if let Some(running) = &self.running {
            running.cancel.cancel();
        }
    }
}
