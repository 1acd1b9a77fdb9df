//! A peer's local step: it trains, validates the update, and builds the result for the mixing state machine.
//!
//! Real and simulated peers share this code. The result depends on the site's records only through the trainer's final
//! weights and, for algorithms that take gradients, its step count. A private trainer's guarantee therefore covers it.

mod diloco;
mod state;
mod validation;

pub use super::buffers::{check_buffer_names, train_with_buffers};
pub(crate) use state::release_from_quarantine;
pub use validation::UpdateSize;
pub use validation::UpdateStatus;

use super::{CustomPeerRound, PeerRound, WireFormat, answer, difference_seed};
use algorithms::{
    LocalRun, Vector,
    custom::{PeerProgram, RoundContext},
};
use gossip::machine::{CustomRequest, MixingMethod, TrainRequest, TrainResult};
use spec::{MixingSpec, RunSpec};
use state::StepState;
use std::sync::Arc;
use training::{LocalResult, TrainError, TrainJob, UPDATE_WARNINGS, packing_seed};

/// Performs a local run. A result with no steps means that the peer has no update.
pub type LocalTrainer<'a> = &'a mut dyn FnMut(&TrainJob) -> Result<LocalResult, TrainError>;

/// What the mixing state machine asks a peer to compute.
#[derive(Debug)]
#[non_exhaustive]
pub enum StepRequest {
    /// A round of a built-in algorithm.
    BuiltIn(TrainRequest<f32>),
    /// A round of a custom algorithm.
    Custom(CustomRequest<f32>),
}

/// The result of a peer's local step.
#[derive(Debug)]
#[non_exhaustive]
pub struct StepOutcome {
    /// The result for the mixing state machine.
    pub done: TrainResult<f32>,
    /// The opaque state for the next step, or `None` to keep the previous one. Store it with the machine's state.
    pub state: Option<Vec<f32>>,
    /// Mean training loss, or NaN if there is none.
    pub loss: f64,
    /// Why `[update_validation]` withheld this round's update.
    pub rejection: Option<String>,
}

/// The settings of one peer's local steps.
#[derive(Debug, Clone, Copy)]
pub struct PeerStep<'a> {
    spec: &'a Arc<RunSpec>,
    mixing: &'a MixingSpec,
    format: &'a WireFormat,
    origin: &'a [f32],
    name: &'a str,
}

/// A step whose local run has ended, and whose update has not been validated.
#[derive(Debug)]
pub struct TrainedStep {
    round: u64,
    request: StepRequest,
    /// The weights at which the local run started.
    start: Vector,
    /// `None` if the peer is quarantined.
    result: Option<LocalResult>,
    /// The largest element of the update, if it is to be compared with those of the other peers.
    magnitude: Option<f64>,
}

impl TrainedStep {
    /// Returns what the other peers may learn about the update's size.
    pub fn size(&self) -> Option<UpdateSize> {
        self.magnitude.map(UpdateSize::new)
    }

    /// Returns whether the update would be rejected if the peers' typical update had this size.
    pub fn is_outlier(&self, typical: UpdateSize) -> bool {
        self.outlier_reason(Some(typical)).is_some()
    }

    fn outlier_reason(&self, typical: Option<UpdateSize>) -> Option<String> {
        validation::outlier_reason(self.magnitude?, typical?, &self.start)
    }
}

impl<'a> PeerStep<'a> {
    /// Describes the peer `name`. `origin` is the run's initial model, if the run sends compressed differences.
    pub fn new(
        spec: &'a Arc<RunSpec>,
        mixing: &'a MixingSpec,
        format: &'a WireFormat,
        origin: &'a [f32],
        name: &'a str,
    ) -> Self {
        Self { spec, mixing, format, origin, name }
    }

    /// Performs the local step of `round`. `stored` is the last [`StepOutcome::state`].
    ///
    /// # Errors
    /// Fails if training or compression fails.
    pub fn run(
        &self,
        round: u64,
        request: StepRequest,
        stored: Option<&[f32]>,
        train: LocalTrainer<'_>,
    ) -> Result<StepOutcome, TrainError> {
        self.complete(self.train(round, request, stored, train)?, stored, None)
    }

    /// Performs the first part of [`Self::run`]: trains, unless the peer is quarantined.
    pub fn train(
        &self,
        round: u64,
        request: StepRequest,
        stored: Option<&[f32]>,
        train: LocalTrainer<'_>,
    ) -> Result<TrainedStep, TrainError> {
        let (spec, state) = (self.spec, StepState::decode(stored.unwrap_or_default()));
        let local = PeerRound { spec, local: &self.mixing.local, round, last_end: Some(state.algorithm) };
        let job = match &request {
            StepRequest::BuiltIn(request) => {
                let mut job = local.job(&request.model, request.shift.clone());
                if spec.peer_outer_optimizer().is_some() {
                    diloco::resume_adamw(&mut job, state.algorithm);
                }
                job
            }
            StepRequest::Custom(request) => local
                .job(&CustomPeerRound { program: &self.program(round)?, request, spec, round }.start(), None),
        };
        let is_quarantined = validation::quarantine(&spec.vetting, state.withheld).is_some();
        let result = (!is_quarantined).then(|| train(&job)).transpose()?;
        // Clipping bounds a private update, and its size must not bypass the graph's edges.
        let is_compared = spec.vetting.max_norm.is_none() && !spec.pipeline().is_private();
        let compared = result.as_ref().filter(|result| is_compared && result.run.steps > 0);
        let magnitude = compared.map(|result| validation::largest_change(&job.model, &result.run.end));
        Ok(TrainedStep { round, request, start: job.model, result, magnitude })
    }

    /// Performs the rest of [`Self::run`]: validates the update, and builds the result. Without a `typical` size, the
    /// update is not compared with those of the other peers.
    pub fn complete(
        &self,
        trained: TrainedStep,
        stored: Option<&[f32]>,
        typical: Option<UpdateSize>,
    ) -> Result<StepOutcome, TrainError> {
        let (spec, state) = (self.spec, StepState::decode(stored.unwrap_or_default()));
        let rejection = self.validate(&trained, state.withheld, typical);
        let TrainedStep { round, request, start, result, .. } = trained;
        let loss = result.as_ref().map_or(f64::NAN, |result| result.loss);
        let run = result.map(|result| result.run).filter(|run| rejection.is_none() && run.steps > 0);
        let (done, algorithm) = match request {
            StepRequest::BuiltIn(request) => self.finish(round, request, run, state.algorithm)?,
            StepRequest::Custom(request) => {
                let custom =
                    CustomPeerRound { program: &self.program(round)?, request: &request, spec, round };
                let (end, steps) = run.map_or_else(|| (start.to_vec(), 0), |run| (run.end, run.steps));
                (custom.answer(&start, end, steps), Vec::new())
            }
        };
        let next = StepState::encode(algorithm, if rejection.is_some() { state.withheld + 1 } else { 0 });
        let state = (stored.is_some() || !next.is_empty()).then_some(next);
        Ok(StepOutcome { done, state, loss, rejection })
    }

    fn program(&self, round: u64) -> Result<PeerProgram, TrainError> {
        let program = self.mixing.own.as_ref();
        let program = program.ok_or_else(|| TrainError::Training("the run has no formulas".into()))?;
        Ok(program.for_round(RoundContext::client(self.spec.seed, round, self.name)))
    }

    /// Returns why the peer has no update, and logs a new rejection.
    fn validate(&self, trained: &TrainedStep, withheld: u32, typical: Option<UpdateSize>) -> Option<String> {
        let limits = &self.spec.vetting;
        let Some(result) = &trained.result else { return validation::quarantine(limits, withheld) };
        let reason = validation::rejection(limits, &trained.start, &result.run.end)
            .or_else(|| trained.outlier_reason(typical))?;
        for text in std::iter::once(&reason).chain(&validation::quarantine(limits, withheld + 1)) {
            tracing::warn!(target: UPDATE_WARNINGS, "round {} of peer `{}`: {text}", trained.round, self.name);
        }
        Some(reason)
    }

    /// Returns the result of a built-in algorithm and its next state.
    fn finish(
        &self,
        round: u64,
        request: TrainRequest<f32>,
        run: Option<LocalRun>,
        state: &[f32],
    ) -> Result<(TrainResult<f32>, Vec<f32>), TrainError> {
        let model = Arc::clone(&request.model);
        let steps = run.as_ref().map_or(0, |run| run.steps);
        let (mut change, next) = match (run, self.spec.peer_outer_optimizer()) {
            (Some(run), Some(outer)) => diloco::outer_step(outer, &model, run, state),
            (Some(run), None) => {
                let last_end = if self.mixing.local.relax == 0.0 { Vec::new() } else { run.end.clone() };
                (subtract(run.end, &model), last_end)
            }
            (None, Some(_)) => (vec![0.0; model.len()], state.to_vec()),
            // Relaxed initialisation must not extrapolate from an outdated result.
            (None, None) => (vec![0.0; model.len()], Vec::new()),
        };
        request.weigh(&mut change);
        let withdraws_gradient = steps == 0 && request.correction().is_some();
        let seed = difference_seed(packing_seed(self.spec.seed, self.name), round);
        let pack = |difference: Vec<f32>| self.format.pack(&difference, seed);
        let lr = self.spec.lr(round).into();
        let mut done = answer(request, &model, change, lr, steps.into(), self.origin, pack)?;
        if matches!(self.mixing.config.method, MixingMethod::Momentum { .. }) {
            // The momentum is added in each step, so it is the round's displacement per step.
            done.step *= f64::from(steps.max(1));
        }
        if withdraws_gradient {
            // Otherwise the other peers would keep following this peer's last gradient.
            done.gradient = Some(vec![0.0; model.len()].into());
        }
        Ok((done, next))
    }
}

/// Returns `end − model` in the allocation of `end`.
fn subtract(mut end: Vec<f32>, model: &[f32]) -> Vec<f32> {
    end.iter_mut().zip(model).for_each(|(end, start)| *end -= start);
    end
}
