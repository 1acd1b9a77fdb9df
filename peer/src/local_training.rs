//! Schedules a peer's local training and keeps the results of its last local run.

use super::{
    context::PeerContext,
    final_model::ScoreSharing,
    round_log::TrainedRound,
    stall_watch::StallWatch,
    training_job::{JobOutcome, LocalSummary, PeerTrainingJob, PeerUpdate},
};
use gossip::machine::{PeerMachine, TrainResult};
use site::WorkerError;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use training::Train;

/// Runs a peer's training jobs, one at a time.
pub(crate) struct LocalTraining {
    context: Arc<PeerContext>,
    sharing: Option<Arc<ScoreSharing>>,
    /// Whether requested training must wait.
    is_paused: bool,
    /// Minimum duration of a local run.
    pace: Duration,
    /// The trainer, or `None` while a job has it.
    trainer: Option<Box<dyn Train>>,
    jobs: JoinSet<()>,
    cancel: CancellationToken,
    /// Results from the job. The channel can be unbounded because a job sends at most two.
    results: mpsc::UnboundedReceiver<JobOutcome>,
    teller: mpsc::UnboundedSender<JobOutcome>,
    /// Incarnation counter. Results from an earlier incarnation are discarded.
    life: u64,
    /// Mixing step that is waiting for the trainer.
    wanted: Option<u64>,
    /// Final weights of the last local run, for relaxed initialisation.
    last_end: Option<Arc<Vec<f32>>>,
    /// Summary of the last local run, for the report of its round.
    summary: Option<LocalSummary>,
    /// The last local run before a restart, if its round was not measured.
    resumed: Option<TrainedRound>,
    /// Whether the current model came from a sponsor and has not been evaluated here yet.
    is_sponsored: bool,
    pub(crate) watch: StallWatch,
}

impl LocalTraining {
    pub(crate) fn new(
        context: Arc<PeerContext>,
        trainer: Box<dyn Train>,
        sharing: Option<ScoreSharing>,
        pace: Duration,
        last_end: Option<Arc<Vec<f32>>>,
        is_sponsored: bool,
        watch: StallWatch,
    ) -> Self {
        context.shared.view().is_copy = is_sponsored;
        let (outcome_sender, results) = mpsc::unbounded_channel();
        Self {
            context,
            sharing: sharing.map(Arc::new),
            is_paused: false,
            pace,
            trainer: Some(trainer),
            jobs: JoinSet::new(),
            cancel: CancellationToken::new(),
            results,
            teller: outcome_sender,
            life: 0,
            wanted: None,
            last_end: last_end.map(super::step::release_from_quarantine),
            summary: None,
            resumed: None,
            is_sponsored,
            watch,
        }
    }

    /// Makes the next job measure the round of `trained`, if the stored state is just past that local run.
    pub(crate) fn resume_after(&mut self, trained: Option<TrainedRound>) {
        self.resumed = trained.filter(|_| !self.is_sponsored);
    }

    /// Waits for the next result from a job.
    ///
    /// # Errors
    /// Fails if the job panicked.
    pub(crate) async fn next(&mut self) -> Result<JobOutcome, WorkerError> {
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

    /// Queues training for a mixing step, and starts it if the trainer is idle.
    pub(crate) fn request_step(&mut self, step: u64, machine: &mut PeerMachine<f32>) {
        self.wanted = Some(step);
        self.start(machine);
    }

    /// Starts the queued training if there is any and the trainer is idle.
    pub(crate) fn start(&mut self, machine: &mut PeerMachine<f32>) {
        let Some(step) = self.wanted.filter(|_| self.trainer.is_some() && !self.is_paused) else { return };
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
        self.recycle_buffers(trainer.as_mut(), machine);
        if let Some(trained) = self.resumed.take().filter(|trained| trained.round + 1 == round) {
            self.summary = Some(LocalSummary { sketch: Vec::new(), loss: trained.loss.unwrap_or(f64::NAN) });
        }
        let spec = &self.context.spec;
        let every = spec.evaluation.every;
        let evaluate = every > 0 && (round.is_multiple_of(every) || round == spec.rounds);
        let measured = round > 0 && (std::mem::take(&mut self.is_sponsored) || self.summary.is_some());
        let job = PeerTrainingJob {
            life: self.life,
            step,
            heartbeat: self.watch.begin(Instant::now()),
            measure: measured.then_some(evaluate),
            train: (round < spec.rounds).then_some(round),
            last_end: self.last_end.clone(),
            cancel: self.cancel.clone(),
            sharing: self.sharing.clone(),
            train_loss: self.summary.as_ref().map(|summary| summary.loss),
            context: Arc::clone(&self.context),
        };
        let (pace, running) =
            (self.pace, job.run(request, machine.custom_request(), trainer, self.teller.clone()));
        self.jobs.spawn(async move {
            if !pace.is_zero() {
                sleep(pace).await;
            }
            running.await;
        });
    }

    /// Recycles the last round's allocations for training and for incoming vectors.
    fn recycle_buffers(&self, trainer: &mut dyn Train, machine: &mut PeerMachine<f32>) {
        if let Some(memory) = machine.spare() {
            trainer.reuse(memory);
        }
        let shared = &self.context.shared;
        while shared.needs_spare_buffer() {
            let Some(memory) = machine.spare() else { break };
            shared.add_spare_buffer(memory);
        }
    }

    /// Completes a mixing step that has no training by returning a zero update.
    fn only_mix(&mut self, step: u64) {
        let Some(trainer) = self.trainer.take() else { return };
        let done = vec![0.0; self.context.parameters()].into();
        let summary = LocalSummary { sketch: Vec::new(), loss: 0.0 };
        let trained = Ok(Some(PeerUpdate { done, end: None, summary, rejection: None }));
        drop(self.teller.send(JobOutcome::Done { life: self.life, step, trained, trainer }));
    }

    /// Takes the trainer back from a job.
    pub(crate) fn take_back(&mut self, trainer: Box<dyn Train>) {
        self.trainer = Some(trainer);
        self.watch.end(Instant::now());
    }

    /// Stores the data that the next local run and this round's report need, and returns the result for the
    /// state machine.
    pub(crate) fn store_result(&mut self, step: u64, trained: PeerUpdate) -> TrainResult<f32> {
        let PeerUpdate { done, end, summary, .. } = trained;
        if let Some(end) = end {
            self.last_end = Some(Arc::new(end));
        }
        if step.is_multiple_of(self.context.mixing.repeats) {
            self.summary = Some(summary);
        }
        done
    }

    /// Returns whether `incarnation` is the current incarnation.
    pub(crate) fn is_current(&self, incarnation: u64) -> bool {
        incarnation == self.life
    }

    /// Returns whether no job is running.
    pub(crate) fn is_idle(&self) -> bool {
        self.trainer.is_some()
    }

    /// Returns the final weights of the last local run, for relaxed initialisation.
    pub(crate) fn last_end(&self) -> Option<Arc<Vec<f32>>> {
        self.last_end.clone()
    }

    /// Takes the summary of the last local run.
    pub(crate) fn take_summary(&mut self) -> Option<LocalSummary> {
        self.summary.take()
    }

    /// Holds back further training, or starts what was held back.
    pub(crate) fn set_paused(&mut self, is_paused: bool, machine: &mut PeerMachine<f32>) {
        self.is_paused = is_paused;
        self.start(machine);
    }

    /// Resets the training state for a new incarnation.
    pub(crate) fn start_over(&mut self, is_sponsored: bool) {
        self.life += 1;
        self.is_sponsored = is_sponsored;
        self.context.shared.view().is_copy |= is_sponsored;
        (self.summary, self.resumed, self.wanted) = (None, None, None);
    }

    /// Cancels the job and waits for its end.
    pub(crate) async fn stop(&mut self) {
        self.cancel.cancel();
        while self.jobs.join_next().await.is_some() {}
    }
}
