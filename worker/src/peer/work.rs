//! Work of a peer's own trainer, on a thread that may block: to look at the model that mixing gave (sketch,
//! digest, evaluation), then to train on from it.

use super::{
    context::PeerContext,
    own_round::OwnRound,
    peer_round::{PeerRound, answer, difference_seed},
    private::PeerPrivacy,
};
use gossip::{
    machine::{Done, OwnRequest, TrainRequest},
    sketch::sketch,
};
use proto::digest::Digest;
use std::{
    ops::ControlFlow,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use tokio_util::sync::CancellationToken;
use training::{EvaluateJob, LocalResult, Measured, Train, TrainError, packing_seed};

/// A model after a round.
pub(super) struct ModelSummary {
    pub(super) sketch: Vec<f32>,
    /// Sketch of the correction of steps, where gradients are tracked.
    pub(super) correction: Option<Vec<f32>>,
    pub(super) digest: Digest,
    /// `None` when this round is not evaluated, or there is nothing to evaluate on.
    pub(super) scores: Option<Measured>,
}

/// A local run, with what its change became.
pub(super) struct PeerUpdate {
    /// Answer to the mixing machine.
    pub(super) done: Done<f32>,
    /// Last parameters, if the local rule wants them.
    pub(super) end: Option<Vec<f32>>,
    pub(super) summary: LocalSummary,
}

/// Summary of a local run, for the report of its round.
pub(super) struct LocalSummary {
    /// Sketch of the model change.
    pub(super) sketch: Vec<f32>,
    pub(super) loss: f64,
}

/// A local run as it ended.
struct RawChange {
    /// End minus model.
    change: Vec<f32>,
    steps: u64,
    end: Option<Vec<f32>>,
    loss: f64,
}

/// Result of a job; `life` tells work for an earlier incarnation from this one's.
pub(super) enum Outcome {
    /// The round before `step` was measured.
    Measured { life: u64, step: u64, measured: ModelSummary },
    /// `step` was trained, or there was nothing to train; the trainer comes back.
    Done { life: u64, step: u64, trained: Result<Option<PeerUpdate>, TrainError>, trainer: Box<dyn Train> },
}

/// Order to a trainer: a model to look at, then to train on from.
pub(super) struct Job {
    pub(super) context: Arc<PeerContext>,
    pub(super) life: u64,
    /// The machine's round.
    pub(super) step: u64,
    pub(super) request: TrainRequest<f32>,
    /// The same for an algorithm that somebody has written for the run.
    pub(super) own: Option<OwnRequest<f32>>,
    /// Whether a round ended with this model, and whether it is evaluated.
    pub(super) measure: Option<bool>,
    /// The training round; `None` when the run is over.
    pub(super) train: Option<u64>,
    pub(super) last_end: Option<Arc<Vec<f32>>>,
    pub(super) cancel: CancellationToken,
    pub(super) private: Option<Arc<Mutex<PeerPrivacy>>>,
}

impl Job {
    /// Does it, telling what was measured before it trains.
    pub(super) fn run(mut self, mut trainer: Box<dyn Train>, tell: impl Fn(Outcome)) -> Outcome {
        let model = std::mem::take(&mut self.request.model);
        if let Some(evaluate) = self.measure {
            let scores = evaluate.then(|| self.evaluate(trainer.as_mut(), &model)).flatten();
            let seed = self.context.spec.seed;
            let measured = ModelSummary {
                sketch: sketch(seed, &model),
                correction: self.request.correction().map(|off| sketch(seed, off)),
                digest: self.context.shared.digests.of(&model),
                scores,
            };
            tell(Outcome::Measured { life: self.life, step: self.step, measured });
        }
        let life = self.life;
        let step = self.step;
        let trained = self.train.map(|round| {
            if let Some(own) = &self.own {
                return self.train_own(trainer.as_mut(), round, own);
            }
            let raw = self.train(trainer.as_mut(), round, &model)?;
            self.finish(round, &model, raw)
        });
        Outcome::Done { life, step, trained: trained.transpose(), trainer }
    }

    fn evaluate(&self, trainer: &mut dyn Train, model: &Arc<Vec<f32>>) -> Option<Measured> {
        let spec = Arc::clone(&self.context.spec);
        let job = EvaluateJob { spec, model: Arc::clone(model), buffers: None };
        match trainer.measure(&job, &mut |_| self.go_on()) {
            Ok(found) => Some(found).filter(|found| *found != Measured::default()),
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
        let LocalResult { run, loss, .. } = trainer.train(&job, &mut |_| self.go_on())?;
        let end = (local.relax != 0.0).then(|| run.end.clone());
        let steps = run.steps.into();
        let mut change = run.end;
        change.iter_mut().zip(model.iter()).for_each(|(end, z)| *end -= z);
        self.release(round, &mut change)?;
        Ok(RawChange { change, steps, end, loss })
    }

    /// Tells whether the privacy budget has no room for another round.
    fn is_budget_spent(&self) -> bool {
        let Some(reason) = self.private.as_ref().and_then(|private| lock(private).spent()) else {
            return false;
        };
        tracing::warn!(reason, "the privacy budget is used up: this peer goes on mixing and trains no more");
        true
    }

    /// Makes the change of a round fit to leave, if the run is private.
    fn release(&self, round: u64, change: &mut [f32]) -> Result<(), TrainError> {
        let Some(private) = &self.private else { return Ok(()) };
        let released = lock(private).release(round, change);
        released.map_err(|why| TrainError::Training(format!("privacy: {why}")))
    }

    /// A round with formulas that somebody has written for the run. In a private run they read a change that has its
    /// noise already, so that whatever they make of it is covered by the promise.
    fn train_own(
        &self,
        trainer: &mut dyn Train,
        round: u64,
        request: &OwnRequest<f32>,
    ) -> Result<PeerUpdate, TrainError> {
        let spec = &self.context.spec;
        let mixing = &self.context.mixing;
        let program = mixing.own.as_ref();
        let program = program.ok_or_else(|| TrainError::Training("the run has no formulas".into()))?;
        let own = OwnRound { program, request, spec, round };
        let start = own.start();
        let (end, steps, loss) = if self.is_budget_spent() {
            (start.to_vec(), 0, f64::NAN)
        } else {
            let job = PeerRound { spec, local: &mixing.local, round, last_end: None }.job(&start, None);
            let LocalResult { run, loss, .. } = trainer.train(&job, &mut |_| self.go_on())?;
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

    /// Makes the answer to the machine from a local run; what travels is made of it alone.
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

    fn go_on(&self) -> ControlFlow<()> {
        if self.cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

pub(super) fn lock(private: &Mutex<PeerPrivacy>) -> MutexGuard<'_, PeerPrivacy> {
    private.lock().unwrap_or_else(PoisonError::into_inner)
}
