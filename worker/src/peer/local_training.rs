//! Training in progress: the trainer, the job that has it, and what the last local run left.

use super::{
    context::PeerContext,
    private::PeerPrivacy,
    work::{self, Job, LocalSummary, Outcome, PeerUpdate},
};
use crate::WorkerError;
use gossip::machine::{Done, Machine};
use std::{
    panic::resume_unwind,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    task::{JoinSet, spawn_blocking},
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use training::Train;

/// The trainer of a peer, which does one job at a time.
pub(super) struct LocalTraining {
    context: Arc<PeerContext>,
    /// Noise and ledgers of this peer; only in private runs.
    private: Option<Arc<Mutex<PeerPrivacy>>>,
    /// Least duration of a local run.
    pace: Duration,
    /// Trainer, unless it is lent to a job.
    trainer: Option<Box<dyn Train>>,
    jobs: JoinSet<()>,
    cancel: CancellationToken,
    /// Results of the job, which never waits for room: it has two things to tell at most.
    results: mpsc::UnboundedReceiver<Outcome>,
    teller: mpsc::UnboundedSender<Outcome>,
    /// Counter that grows with each incarnation: what was trained for an earlier one is void.
    life: u64,
    /// The machine's round that waits for the trainer.
    wanted: Option<u64>,
    /// End of the last local run, for relaxed starts.
    last_end: Option<Arc<Vec<f32>>>,
    /// Summary of the last local run, for the report of its round.
    summary: Option<LocalSummary>,
    /// Whether the machine has a model of another peer, which was not measured here.
    is_sponsored: bool,
}

impl LocalTraining {
    pub(super) fn new(
        context: Arc<PeerContext>,
        trainer: Box<dyn Train>,
        private: Option<Arc<Mutex<PeerPrivacy>>>,
        pace: Duration,
        last_end: Option<Arc<Vec<f32>>>,
        is_sponsored: bool,
    ) -> Self {
        let (teller, results) = mpsc::unbounded_channel();
        Self {
            context,
            private,
            pace,
            trainer: Some(trainer),
            jobs: JoinSet::new(),
            cancel: CancellationToken::new(),
            results,
            teller,
            life: 0,
            wanted: None,
            last_end,
            summary: None,
            is_sponsored,
        }
    }

    /// Waits for what a job has to tell.
    ///
    /// # Errors
    /// If it panicked.
    pub(super) async fn next(&mut self) -> Result<Outcome, WorkerError> {
        loop {
            tokio::select! {
                biased;
                Some(outcome) = self.results.recv() => return Ok(outcome),
                Some(done) = self.jobs.join_next() => {
                    done.map_err(|error| WorkerError::Internal(format!("training: {error}")))?;
                }
            }
        }
    }

    /// Notes that the machine wants that round of its own to be trained, and begins if the trainer is there.
    pub(super) fn want(&mut self, step: u64, machine: &mut Machine<f32>) {
        self.wanted = Some(step);
        self.start(machine);
    }

    /// Gives the trainer what the machine wants, when both are there.
    pub(super) fn start(&mut self, machine: &mut Machine<f32>) {
        let Some(step) = self.wanted.filter(|_| self.trainer.is_some()) else { return };
        let repeats = self.context.mixing.repeats;
        let round = step / repeats;
        let within = step % repeats;
        if within > 0 {
            self.wanted = None;
            self.only_mix(step);
            return;
        }
        let Some(request) = machine.train_request() else { return };
        let Some(mut trainer) = self.trainer.take() else { return };
        self.wanted = None;
        self.hand_out(trainer.as_mut(), machine);
        let spec = &self.context.spec;
        let every = spec.evaluation.every;
        let evaluate = every > 0 && (round.is_multiple_of(every) || round == spec.rounds);
        let measured = round > 0 && (std::mem::take(&mut self.is_sponsored) || self.summary.is_some());
        let job = Job {
            life: self.life,
            step,
            request,
            own: machine.own_request(),
            measure: measured.then_some(evaluate),
            train: (round < spec.rounds).then_some(round),
            last_end: self.last_end.clone(),
            cancel: self.cancel.clone(),
            private: self.private.clone(),
            context: Arc::clone(&self.context),
        };
        self.spawn(job, trainer);
    }

    fn spawn(&mut self, job: Job, trainer: Box<dyn Train>) {
        let teller = self.teller.clone();
        let pace = self.pace;
        let run = move || {
            let tell = |outcome| drop(teller.send(outcome));
            let done = job.run(trainer, tell);
            tell(done);
        };
        if pace.is_zero() {
            self.jobs.spawn_blocking(run);
            return;
        }
        self.jobs.spawn(async move {
            sleep(pace).await;
            if let Err(error) = spawn_blocking(run).await
                && let Ok(panic) = error.try_into_panic()
            {
                resume_unwind(panic);
            }
        });
    }

    /// Memory of the last round, for what this one trains and receives.
    fn hand_out(&self, trainer: &mut dyn Train, machine: &mut Machine<f32>) {
        if let Some(memory) = machine.spare() {
            trainer.reuse(memory);
        }
        let shared = &self.context.shared;
        while shared.wants_memory() {
            let Some(memory) = machine.spare() else { break };
            shared.keep_memory(memory);
        }
    }

    /// Answers for a round of the machine in which mixing goes on and nothing is trained.
    fn only_mix(&mut self, step: u64) {
        let Some(trainer) = self.trainer.take() else { return };
        let done = vec![0.0; self.context.parameters()].into();
        let summary = LocalSummary { sketch: Vec::new(), loss: 0.0 };
        let trained = Ok(Some(PeerUpdate { done, end: None, summary }));
        drop(self.teller.send(Outcome::Done { life: self.life, step, trained, trainer }));
    }

    /// Takes the trainer back from a job.
    pub(super) fn take_back(&mut self, trainer: Box<dyn Train>) {
        self.trainer = Some(trainer);
    }

    /// Keeps what the next local run and the report of this one need, and gives what the machine gets.
    pub(super) fn keep(&mut self, step: u64, trained: PeerUpdate) -> Done<f32> {
        let PeerUpdate { done, end, summary } = trained;
        if let Some(end) = end {
            self.last_end = Some(Arc::new(end));
        }
        if step.is_multiple_of(self.context.mixing.repeats) {
            self.summary = Some(summary);
        }
        done
    }

    /// Whether work for that incarnation is work for the present one.
    pub(super) fn is_current(&self, life: u64) -> bool {
        life == self.life
    }

    /// Whether no job has the trainer.
    pub(super) fn is_idle(&self) -> bool {
        self.trainer.is_some()
    }

    /// End of the last local run, for relaxed starts.
    pub(super) fn last_end(&self) -> Option<Arc<Vec<f32>>> {
        self.last_end.clone()
    }

    /// Summary of the last local run, once.
    pub(super) fn take_summary(&mut self) -> Option<LocalSummary> {
        self.summary.take()
    }

    /// ε of all that left this peer; only in private runs.
    pub(super) fn epsilon(&self) -> Option<f64> {
        self.private.as_ref().map(|private| work::lock(private).epsilon())
    }

    /// Begins with another incarnation, for which nothing was trained yet.
    pub(super) fn start_over(&mut self, is_sponsored: bool) {
        self.life += 1;
        self.is_sponsored = is_sponsored;
        (self.summary, self.wanted) = (None, None);
    }

    /// Cancels the job and waits for its end.
    pub(super) async fn stop(&mut self) {
        self.cancel.cancel();
        while self.jobs.join_next().await.is_some() {}
    }
}
