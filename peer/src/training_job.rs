//! A peer's training job, which measures the mixed model (sketch, digest and evaluation), trains from it, and
//! validates the update.

use super::{
    context::PeerContext,
    final_model::ScoreSharing,
    notices::TICK,
    stall_watch::{Heartbeat, training_timeout},
    step::{PeerStep, StepOutcome, StepRequest, TrainedStep, UpdateSize},
};
use gossip::{
    machine::{CustomRequest, TrainRequest, TrainResult},
    sketch::sketch,
};
use proto::digest::Digest;
use std::{ops::ControlFlow, panic::resume_unwind, sync::Arc};
use tokio::{
    sync::mpsc::UnboundedSender,
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use training::{EvaluateJob, EvaluationResult, Train, TrainError, TrainJob};

/// Measurements of the model after a round.
pub(crate) struct ModelSummary {
    pub(crate) sketch: Vec<f32>,
    /// Sketch of the gradient correction, with gradient tracking.
    pub(crate) correction: Option<Vec<f32>>,
    pub(crate) digest: Digest,
    /// Evaluation results. `None` if this round is not evaluated or there is no held-out data.
    pub(crate) scores: Option<EvaluationResult>,
    /// The total of the ledger, in a private run.
    pub(crate) epsilon: Option<f64>,
}

/// The result of a local run, ready for mixing.
pub(crate) struct PeerUpdate {
    /// Result to pass to the mixing state machine.
    pub(crate) done: TrainResult<f32>,
    /// The algorithm's opaque state for the next round, or `None` to keep the previous one.
    pub(crate) end: Option<Vec<f32>>,
    pub(crate) summary: LocalSummary,
    /// Why `[update_validation]` withheld the update. It is set in every round of a quarantine, and has already been logged.
    pub(crate) rejection: Option<String>,
}

/// Summary of a local run, for the report of its round.
pub(crate) struct LocalSummary {
    /// Sketch of the model change.
    pub(crate) sketch: Vec<f32>,
    pub(crate) loss: f64,
}

/// A result from a job. `life` identifies the incarnation that started the job.
pub(crate) enum JobOutcome {
    /// Measurements of the round before `step`.
    Measured { life: u64, step: u64, measured: ModelSummary },
    /// Training for `step` has finished or was not needed. The trainer is returned.
    Done { life: u64, step: u64, trained: Result<Option<PeerUpdate>, TrainError>, trainer: Box<dyn Train> },
}

/// A job that measures a model and then trains from it.
pub(crate) struct PeerTrainingJob {
    pub(crate) context: Arc<PeerContext>,
    pub(crate) life: u64,
    /// The state machine's mixing step.
    pub(crate) step: u64,
    /// `Some` if a round ended with this model. The flag says whether to evaluate it.
    pub(crate) measure: Option<bool>,
    /// The training round, or `None` if the run has ended.
    pub(crate) train: Option<u64>,
    pub(crate) last_end: Option<Arc<Vec<f32>>>,
    pub(crate) cancel: CancellationToken,
    pub(crate) heartbeat: Heartbeat,
    pub(crate) sharing: Option<Arc<ScoreSharing>>,
    /// The mean loss of the last local run.
    pub(crate) train_loss: Option<f64>,
}

impl PeerTrainingJob {
    /// Runs the job. `own` is the request of a custom algorithm. The measurements are sent before training starts.
    pub(crate) async fn run(
        self,
        request: TrainRequest<f32>,
        own: Option<CustomRequest<f32>>,
        mut trainer: Box<dyn Train>,
        outcomes: UnboundedSender<JobOutcome>,
    ) {
        let job = Arc::new(self);
        let (working, sender) = (Arc::clone(&job), outcomes.clone());
        let (trained, trainer) = blocking(move || {
            if let Some(evaluate) = working.measure {
                let measured = working.measure(trainer.as_mut(), &request, evaluate);
                drop(sender.send(JobOutcome::Measured { life: working.life, step: working.step, measured }));
            }
            let request = own.map_or(StepRequest::BuiltIn(request), StepRequest::Custom);
            (working.train.map(|round| working.train(trainer.as_mut(), round, request)).transpose(), trainer)
        })
        .await;
        let trained = match trained {
            Ok(Some(trained)) => {
                let (typical, working) = (job.typical_update(&trained).await, Arc::clone(&job));
                blocking(move || working.complete(trained, typical)).await.map(Some)
            }
            other => other.map(|_| None),
        };
        drop(outcomes.send(JobOutcome::Done { life: job.life, step: job.step, trained, trainer }));
    }

    fn measure(&self, trainer: &mut dyn Train, request: &TrainRequest<f32>, evaluate: bool) -> ModelSummary {
        let (model, seed) = (&request.model, self.context.spec.seed);
        let scores = evaluate.then(|| self.evaluate(trainer, model)).flatten();
        if let Some((sharing, scores)) = self.sharing.as_ref().zip(scores.as_ref()) {
            sharing.release(self.context.rounds_done(self.step) - 1, scores.clone(), self.train_loss);
        }
        ModelSummary {
            scores,
            sketch: sketch(seed, model),
            correction: request.correction().map(|off| sketch(seed, off)),
            digest: self.context.shared.digests.get_or_compute(model),
            epsilon: self.context.shared.view().spent.map(|spent| spent.epsilon),
        }
    }

    fn evaluate(&self, trainer: &mut dyn Train, model: &Arc<Vec<f32>>) -> Option<EvaluationResult> {
        let spec = Arc::clone(&self.context.spec);
        let job = EvaluateJob { spec, model: Arc::clone(model), buffers: None };
        match trainer.measure(&job, &mut |_| self.report_progress()) {
            Ok(found) => Some(found).filter(|found| *found != EvaluationResult::default()),
            Err(TrainError::Cancelled) => None,
            Err(error) => {
                tracing::warn!(%error, "the model was not evaluated");
                None
            }
        }
    }

    fn peer_step(&self) -> Result<PeerStep<'_>, TrainError> {
        let PeerContext { spec, mixing, shared, name, origin, .. } = self.context.as_ref();
        let format =
            shared.form.get().ok_or_else(|| TrainError::Training("the model is not open yet".into()))?;
        Ok(PeerStep::new(spec, mixing, format, origin, name))
    }

    fn stored(&self) -> Option<&[f32]> {
        self.last_end.as_deref().map(Vec::as_slice)
    }

    fn train(
        &self,
        trainer: &mut dyn Train,
        round: u64,
        request: StepRequest,
    ) -> Result<TrainedStep, TrainError> {
        let mut train = |job: &TrainJob| trainer.train(job, &mut |_| self.report_progress());
        self.peer_step()?.train(round, request, self.stored(), &mut train)
    }

    /// Publishes the size of this update, and returns the typical one. A large first update waits for those of the others.
    async fn typical_update(&self, trained: &TrainedStep) -> Option<UpdateSize> {
        let PeerContext { spec, shared, name, .. } = self.context.as_ref();
        let started = Instant::now();
        loop {
            {
                let mut view = shared.view();
                view.trainer.has_trained = true;
                view.trainer.largest_update = view.trainer.largest_update.max(trained.size());
                let mut awaited = view.undecided_by(name, trained);
                if self.report_progress().is_break() || started.elapsed() > training_timeout(spec) {
                    awaited.clear();
                }
                view.set_wait("validation", "the validation of this site's update", &awaited);
                if awaited.is_empty() {
                    return view.typical_update(name);
                }
            }
            sleep(TICK).await;
        }
    }

    fn complete(&self, trained: TrainedStep, typical: Option<UpdateSize>) -> Result<PeerUpdate, TrainError> {
        let StepOutcome { done, state, loss, rejection } =
            self.peer_step()?.complete(trained, self.stored(), typical)?;
        // The state machine would ignore such a result, and wait for another one.
        if !algorithms::is_finite(&done.change) || !done.gradient.as_deref().is_none_or(algorithms::is_finite)
        {
            return Err(TrainError::Training(
                "the model change is not finite, so training has diverged; lower `local.lr`".into(),
            ));
        }
        let sketch = sketch(self.context.spec.seed, &done.change[..self.context.parameters()]);
        Ok(PeerUpdate { done, end: state, summary: LocalSummary { sketch, loss }, rejection })
    }

    fn report_progress(&self) -> ControlFlow<()> {
        self.heartbeat.beat();
        if self.cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

/// Runs `work` on a blocking thread, and passes on its panic. It never completes if the runtime is shutting down.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => resume_unwind(panic),
        Err(Err(_)) => std::future::pending().await,
    }
}
