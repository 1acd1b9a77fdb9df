//! A peer's training job, which runs on a blocking thread. It first measures the mixed model (sketch, digest
//! and evaluation) and then trains from it.

use super::{
    context::PeerContext,
    custom_round::CustomPeerRound,
    peer_privacy::PeerPrivacy,
    peer_round::{PeerRound, answer, difference_seed},
};
use gossip::{
    machine::{CustomRequest, TrainRequest, TrainResult},
    sketch::sketch,
};
use proto::digest::Digest;
use std::{
    ops::ControlFlow,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use tokio_util::sync::CancellationToken;
use training::{EvaluateJob, EvaluationResult, LocalResult, Train, TrainError, packing_seed};

/// Measurements of the model after a round.
pub(super) struct ModelSummary {
    pub(super) sketch: Vec<f32>,
    /// Sketch of the gradient correction, with gradient tracking.
    pub(super) correction: Option<Vec<f32>>,
    pub(super) digest: Digest,
    /// Evaluation results. `None` if this round is not evaluated or there is no held-out data.
    pub(super) scores: Option<EvaluationResult>,
}

/// The result of a local run, ready for mixing.
pub(super) struct PeerUpdate {
    /// Result to pass to the mixing state machine.
    pub(super) done: TrainResult<f32>,
    /// Final weights, if the algorithm needs them for relaxed initialisation.
    pub(super) end: Option<Vec<f32>>,
    pub(super) summary: LocalSummary,
}

/// Summary of a local run, for the report of its round.
pub(super) struct LocalSummary {
    /// Sketch of the model change.
    pub(super) sketch: Vec<f32>,
    pub(super) loss: f64,
}

/// The result of a local run before weighting and compression.
struct RawChange {
    /// Final weights minus the mixed model.
    change: Vec<f32>,
    steps: u64,
    end: Option<Vec<f32>>,
    loss: f64,
}

/// A result from a job. `life` identifies the incarnation that started the job.
pub(super) enum JobOutcome {
    /// Measurements of the round before `step`.
    Measured { life: u64, step: u64, measured: ModelSummary },
    /// Training for `step` has finished or was not needed. The trainer is returned.
    Done { life: u64, step: u64, trained: Result<Option<PeerUpdate>, TrainError>, trainer: Box<dyn Train> },
}

/// A job that measures a model and then trains from it.
pub(super) struct PeerTrainingJob {
    pub(super) context: Arc<PeerContext>,
    pub(super) life: u64,
    /// The state machine's mixing step.
    pub(super) step: u64,
    pub(super) request: TrainRequest<f32>,
    /// The corresponding request for a custom algorithm.
    pub(super) own: Option<CustomRequest<f32>>,
    /// `Some` if a round ended with this model. The flag says whether to evaluate it.
    pub(super) measure: Option<bool>,
    /// The training round, or `None` if the run has ended.
    pub(super) train: Option<u64>,
    pub(super) last_end: Option<Arc<Vec<f32>>>,
    pub(super) cancel: CancellationToken,
    pub(super) private: Option<Arc<Mutex<PeerPrivacy>>>,
}

impl PeerTrainingJob {
    /// Runs the job. The measurements are passed to `send_outcome` before training starts.
    pub(super) fn run(
        mut self,
        mut trainer: Box<dyn Train>,
        send_outcome: impl Fn(JobOutcome),
    ) -> JobOutcome {
        let model = std::mem::take(&mut self.request.model);
        if let Some(evaluate) = self.measure {
            let scores = evaluate.then(|| self.evaluate(trainer.as_mut(), &model)).flatten();
            let seed = self.context.spec.seed;
            let measured = ModelSummary {
                sketch: sketch(seed, &model),
                correction: self.request.correction().map(|off| sketch(seed, off)),
                digest: self.context.shared.digests.get_or_compute(&model),
                scores,
            };
            send_outcome(JobOutcome::Measured { life: self.life, step: self.step, measured });
        }
        let incarnation = self.life;
        let step = self.step;
        let trained = self.train.map(|round| {
            if let Some(own) = &self.own {
                return self.train_custom(trainer.as_mut(), round, own);
            }
            let raw = self.train(trainer.as_mut(), round, &model)?;
            self.finish(round, &model, raw)
        });
        JobOutcome::Done { life: incarnation, step, trained: trained.transpose(), trainer }
    }

    fn evaluate(&self, trainer: &mut dyn Train, model: &Arc<Vec<f32>>) -> Option<EvaluationResult> {
        let spec = Arc::clone(&self.context.spec);
        let job = EvaluateJob { spec, model: Arc::clone(model), buffers: None };
        match trainer.measure(&job, &mut |_| self.check_cancelled()) {
            Ok(found) => Some(found).filter(|found| *found != EvaluationResult::default()),
            Err(TrainError::Cancelled) => None,
            Err(error) => {
                tracing::warn!(%error, "the model was not evaluated");
                None
            }
        }
    }

    fn train(
        &self,
        trainer: &mut dyn Train,
        round: u64,
        model: &Arc<Vec<f32>>,
    ) -> Result<RawChange, TrainError> {
        if self.is_budget_spent() {
            return Ok(RawChange { change: vec![0.0; model.len()], steps: 0, end: None, loss: f64::NAN });
        }
        let last_end = self.last_end.as_deref().map(Vec::as_slice);
        let spec = &self.context.spec;
        let local = &self.context.mixing.local;
        let peer_round = PeerRound { spec, local, round, last_end };
        let job = peer_round.job(model, self.request.shift.clone());
        let LocalResult { run, loss, .. } = trainer.train(&job, &mut |_| self.check_cancelled())?;
        let end = (local.relax != 0.0).then(|| run.end.clone());
        let steps = run.steps.into();
        let mut change = run.end;
        change.iter_mut().zip(model.iter()).for_each(|(end, z)| *end -= z);
        self.release(round, &mut change)?;
        Ok(RawChange { change, steps, end, loss })
    }

    /// Returns whether the privacy budget cannot cover another round.
    fn is_budget_spent(&self) -> bool {
        let Some(reason) = self.private.as_ref().and_then(|private| lock(private).exhaustion_reason()) else {
            return false;
        };
        tracing::warn!(
            reason,
            "the privacy budget is used up: this peer stops training but continues to mix"
        );
        true
    }

    /// In a private run, clips, noises and charges a round's update.
    fn release(&self, round: u64, change: &mut [f32]) -> Result<(), TrainError> {
        let Some(private) = &self.private else { return Ok(()) };
        let released = lock(private).release(round, change);
        released.map_err(|why| TrainError::Training(format!("privacy: {why}")))
    }

    /// Trains one round of a custom algorithm. In a private run its formulas only see the noised update, so
    /// their output is covered by the privacy guarantee.
    fn train_custom(
        &self,
        trainer: &mut dyn Train,
        round: u64,
        request: &CustomRequest<f32>,
    ) -> Result<PeerUpdate, TrainError> {
        let spec = &self.context.spec;
        let mixing = &self.context.mixing;
        let program = mixing.own.as_ref();
        let program = program.ok_or_else(|| TrainError::Training("the run has no formulas".into()))?;
        let own = CustomPeerRound { program, request, spec, round };
        let start = own.start();
        let (end, steps, loss) = if self.is_budget_spent() {
            (start.to_vec(), 0, f64::NAN)
        } else {
            let job = PeerRound { spec, local: &mixing.local, round, last_end: None }.job(&start, None);
            let LocalResult { run, loss, .. } = trainer.train(&job, &mut |_| self.check_cancelled())?;
            let mut end = run.end;
            if self.private.is_some() {
                let mut change: Vec<f32> =
                    end.iter().zip(start.iter()).map(|(end, start)| end - start).collect();
                self.release(round, &mut change)?;
                end = change.iter().zip(start.iter()).map(|(change, start)| start + change).collect();
            }
            (end, run.steps, loss)
        };
        let done = own.answer(&start, end, steps);
        let sketch = sketch(spec.seed, &done.change[..request.parameters]);
        Ok(PeerUpdate { done, end: None, summary: LocalSummary { sketch, loss } })
    }

    /// Builds the state machine's result from a local run. Everything that is sent to other peers derives
    /// from this result.
    fn finish(self, round: u64, model: &[f32], raw: RawChange) -> Result<PeerUpdate, TrainError> {
        let RawChange { mut change, steps, end, loss } = raw;
        self.request.weigh(&mut change);
        let PeerContext { spec, shared, name, origin, .. } = self.context.as_ref();
        let sketch = sketch(spec.seed, &change);
        let pack = |off: Vec<f32>| {
            let form = shared.form.get().ok_or_else(|| "no vectors are expected yet".to_owned())?;
            let seed = difference_seed(packing_seed(spec.seed, name), round);
            form.pack(&off, seed).map_err(|error| error.to_string())
        };
        let step = spec.lr(round).into();
        let done = answer(self.request, model, change, step, steps, origin, pack)?;
        Ok(PeerUpdate { done, end, summary: LocalSummary { sketch, loss } })
    }

    fn check_cancelled(&self) -> ControlFlow<()> {
        if self.cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

pub(super) fn lock(private: &Mutex<PeerPrivacy>) -> MutexGuard<'_, PeerPrivacy> {
    private.lock().unwrap_or_else(PoisonError::into_inner)
}
