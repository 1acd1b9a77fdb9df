//! Sequences the local runs of a client's round: the personal tensors (if they are trained first), the
//! personalised model, and then the shared model.

use super::{ClientRound, LocalResult, TrainError, TrainJob, UploadPrivacy, overlapped_job, steps_due};
use algorithms::{
    Algorithm, MODEL, Vector, Vectors,
    local::LocalPlan,
    model_buffers::BUFFERS,
    personal::{OWN, OWN_BUFFERS, PersonalLayers, PersonalTraining},
};
use spec::{RunSpec, pretrained::frozen_factor};
use std::sync::Arc;

/// Results of the local runs of a round.
#[derive(Debug)]
pub(super) struct LocalRunResults {
    /// Result for the shared model, with the personal tensors removed.
    pub(super) result: Result<LocalResult, TrainError>,
    /// Received vectors, with the personal tensors merged into the model. They are passed to the algorithm's
    /// `finish`.
    pub(super) down: Vectors,
    /// Personal parts, to be added to the next client state.
    pub(super) kept: Vectors,
}

/// Callback that performs one local run.
pub type LocalRunFn<'a> = &'a mut dyn FnMut(&TrainJob) -> Result<LocalResult, TrainError>;

impl ClientRound<'_> {
    /// Performs the round's local runs, starting from the received vectors and the client state.
    pub(super) fn train(
        &self,
        mut down: Vectors,
        state: &Vectors,
        engine: LocalRunFn<'_>,
    ) -> LocalRunResults {
        let done = self.train_all(&mut down, state, engine);
        let (result, kept) = match done {
            Ok((result, kept)) => (Ok(result), kept),
            Err(error) => (Err(error), Vectors::new()),
        };
        LocalRunResults { result, down, kept }
    }

    fn train_all(
        &self,
        down: &mut Vectors,
        state: &Vectors,
        engine: LocalRunFn<'_>,
    ) -> Result<(LocalResult, Vectors), TrainError> {
        if let Some(job) = overlapped_job(self.spec, self.algorithm, self.privacy.round, self.lr, state) {
            return Ok((engine(&job)?, Vectors::new()));
        }
        let mut frozen = None;
        let mut buffers = buffers(self.own, down.get(BUFFERS), state);
        if let Some(own) = self.own {
            let mut model = own.merge(&down[MODEL], state);
            if let Some(first) = self.spec.personal_phase() {
                let job = self.personal_job(&first.effort(), model, first.personal_plan(own));
                let mut run = engine(&TrainJob { buffers, ..job })?.run;
                buffers = run.carried.remove(BUFFERS);
                model = Arc::new(run.end);
                frozen = Some(own.personal().clone());
            }
            down.insert(MODEL.to_owned(), model);
        }
        let personal = match self.algorithm.personal(down, state) {
            None => None,
            Some(personal) => {
                let effort = self.algorithm.effort().unwrap_or_default();
                Some(Arc::new(engine(&self.personal_job(&effort, personal.start, personal.plan))?.run.end))
            }
        };
        let mut plan = self.algorithm.plan(down, state);
        plan.frozen = plan.frozen.or(frozen).or_else(|| frozen_factor(self.spec, self.privacy.round));
        let job = self.job(Arc::clone(self.spec), self.lr, Arc::clone(&down[MODEL]), plan);
        let mut result = engine(&TrainJob { buffers, ..job })?;
        result.run.personal = personal;
        let mut kept = Vectors::new();
        if let Some(own) = self.own {
            let buffers = own.take_buffers(&mut result.run, down.get(BUFFERS));
            kept.extend(buffers.map(|buffers| (OWN_BUFFERS.to_owned(), buffers)));
            kept.insert(OWN.to_owned(), own.take(&mut result.run));
        }
        Ok((result, kept))
    }

    /// Builds the job for an additional, personal local run.
    fn personal_job(&self, effort: &PersonalTraining, model: Vector, plan: LocalPlan) -> TrainJob {
        let spec = Arc::new(self.spec.for_effort(effort));
        self.job(spec, effort.lr.unwrap_or(self.lr), model, plan)
    }

    fn job(&self, spec: Arc<RunSpec>, lr: f32, model: Vector, plan: LocalPlan) -> TrainJob {
        let plan = spec.with_optimizer(plan);
        let UploadPrivacy { round, private, .. } = self.privacy;
        TrainJob { spec, round, lr, model, plan, buffers: None, private: private.cloned() }
    }
}

/// Merges the shared buffers with those in the client state. Returns `None` if neither has buffers.
pub fn buffers(own: Option<&PersonalLayers>, received: Option<&Vector>, state: &Vectors) -> Option<Vector> {
    own.map_or_else(|| received.cloned(), |own| own.merge_buffers(received, state))
}

/// Returns the total steps in a round for a worker with `examples` examples, including personal runs.
pub fn steps_of_round(spec: &RunSpec, algorithm: &dyn Algorithm, round: u64, examples: usize) -> u32 {
    let extra = |effort: PersonalTraining| steps_due(&spec.for_effort(&effort), round, examples);
    let first = spec.personal_phase().map(|first| extra(first.effort()));
    let personal = algorithm.effort().map(extra);
    [first, personal].into_iter().flatten().fold(steps_due(spec, round, examples), u32::saturating_add)
}

/// Builds a worker's personalised model from the shared model and its client state. Returns `None` if the run
/// does not use personalisation.
pub fn personal_model(
    spec: &RunSpec,
    algorithm: &dyn Algorithm,
    own: Option<&PersonalLayers>,
    model: &Vector,
    state: &Vectors,
) -> Option<Vector> {
    if !spec.has_personal_models(algorithm) {
        return None;
    }
    let merged = own.map_or_else(|| Arc::clone(model), |own| own.merge(model, state));
    // A worker that has not taken part in a round yet uses the shared model.
    Some(algorithm.personal_model(&merged, state).unwrap_or(merged))
}
