//! Builds a site's personalised model: the one that it evaluates, the one that it keeps, and the one that a later run
//! starts from.

use super::{BlockingTrainer, JobContext, JobError};
use crate::driver::jobs::local_round::personal_tensors;
use algorithms::Vectors;
use proto::v1::DeclineReason;
use site::{
    client_state::personal_vectors,
    message::{EvaluationAssignment, FinalModel},
    results::{ModelVectors, SiteRunState},
    spec_error,
};
use spec::{RunSpec, names::RunId};
use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};
use training::{EvaluateJob, buffers, personal_model};

/// Time that a job waits for the result of the run that it continues, which may have finished just now.
const RESULT_TIMEOUT: Duration = Duration::from_secs(20);

impl JobContext {
    /// Builds the evaluation job for this worker's personalised model, if the run has one.
    pub(super) fn personal(
        &mut self,
        run: &RunId,
        job: &EvaluateJob,
    ) -> Result<Option<EvaluateJob>, JobError> {
        let spec = &job.spec;
        let algorithm = spec.make_algorithm().map_err(spec_error)?;
        if !spec.has_personal_models(algorithm.as_ref()) {
            return Ok(None);
        }
        let own = personal_tensors(self.trainer.acquire(), spec)?;
        let state = &self.states.get(run, &spec.algorithm.kind, true)?.state;
        let model = personal_model(spec, algorithm.as_ref(), own.as_ref(), &job.model, state);
        let buffers = buffers(own.as_ref(), job.buffers.as_ref(), state);
        Ok(model.map(|model| EvaluateJob { spec: Arc::clone(spec), model, buffers }))
    }

    /// Gives a run with `start_from` this site's personal tensors of that run, unless it has its own already.
    pub(super) fn inherit_personal(&mut self, run: &RunId, spec: &RunSpec) -> Result<(), JobError> {
        let Some(source) = spec::project::start_from(spec) else { return Ok(()) };
        let kind = &spec.algorithm.kind;
        if !personal_vectors(&self.states.get(run, kind, true)?.state).is_empty() {
            return Ok(());
        }
        let decline = |why: &str| JobError::declined(DeclineReason::State, format!("{why} run {source}"));
        let lacks = || decline("this site lacks its personal tensors of");
        let started = Instant::now();
        let trained = loop {
            match self.results.personalised_run(&source).ok_or_else(lacks)? {
                (SiteRunState::Finished, Some(trained)) => break trained,
                (SiteRunState::Unfinished | SiteRunState::AwaitingModel, _)
                    if started.elapsed() < RESULT_TIMEOUT =>
                {
                    std::thread::sleep(Duration::from_millis(50));
                }
                _ => return Err(lacks()),
            }
        };
        // The tensors carry what they were trained on into this run.
        if spec.pipeline().is_private() && !trained.pipeline().is_private() {
            return Err(decline("a private run cannot use the personal tensors of the exact"));
        }
        let tensors = |spec: &RunSpec| spec.personal.as_ref().map_or_default(|own| own.tensors.clone());
        if tensors(spec) != tensors(&trained)
            || !spec.has_personal_tensors() && *kind != trained.algorithm.kind
        {
            return Err(decline("the personalisation differs from that of"));
        }
        if spec.data.name != trained.data.name {
            return Err(decline(
                "the data set differs from the one on which this site trained its personal tensors in",
            ));
        }
        let inherited = self.states.result_of(&source, &trained.algorithm.kind)?.ok_or_else(lacks)?;
        self.states.get(run, kind, true)?.state.extend(inherited);
        Ok(())
    }

    /// Stores a run's final model, and this worker's personalised form of it.
    pub(super) fn keep_models(
        &mut self,
        spec: &RunSpec,
        announced: &FinalModel,
        shared: &ModelVectors,
    ) -> Result<(), JobError> {
        let personal = self.personalise(spec, announced, shared).unwrap_or_else(|error| {
            tracing::warn!(%error, "the personalised model cannot be built");
            None
        });
        let (personal, warning) = personal.unzip();
        if let Some(warning) = warning {
            let warning = warning.inspect(|warning| tracing::warn!(run = %announced.run, "{warning}"));
            self.results.annotate(&announced.run, Vec::from_iter(warning), BTreeMap::new());
        }
        Ok(self.results.keep(spec, announced, shared, personal.as_ref())?)
    }

    /// Returns the personalised form of a final model, with a warning if it is not the one that was scored.
    fn personalise(
        &mut self,
        spec: &RunSpec,
        announced: &FinalModel,
        shared: &ModelVectors,
    ) -> Result<Option<(ModelVectors, Option<String>)>, JobError> {
        let FinalModel { run, round, committed, parts, .. } = announced;
        let (algorithm, kind) = (spec.make_algorithm().map_err(spec_error)?, &spec.algorithm.kind);
        let Some(round) = round.filter(|_| spec.has_personal_models(algorithm.as_ref())) else {
            return Ok(None);
        };
        let scored = self.states.select_round(run, kind, round)?;
        let warning = committed.filter(|committed| scored.is_none() && *committed > round).map(|committed| {
            format!(
                "this site did not evaluate round {round}, which is the run's result, so its model has the personal tensors \
                 of round {committed} and has not been scored"
            )
        });
        let latest = self.committed_state(run, kind, *committed)?.filter(|state| !state.is_empty());
        let Some(state) = scored.or(latest) else { return Ok(None) };
        self.states.keep_result(run, kind, &state)?;
        let own = spec.personal_tensors(&parts.tensors).map_err(spec_error)?;
        let weights = personal_model(spec, algorithm.as_ref(), own.as_ref(), &shared.weights, &state);
        let buffers = buffers(own.as_ref(), shared.buffers.as_ref(), &state);
        Ok(weights
            .map(|weights| (ModelVectors { weights, buffers, constants: shared.constants.clone() }, warning)))
    }

    /// Returns the personal tensors after the worker's last accepted round, or `None` if its state lacks that round.
    fn committed_state(
        &mut self,
        run: &RunId,
        kind: &str,
        committed: Option<u64>,
    ) -> Result<Option<Vectors>, JobError> {
        self.states.get(run, kind, true)?;
        if let Some(round) = committed {
            // The worker may have missed the message that confirmed its last update.
            self.states.on_round_committed(run, round, true)?;
        }
        let durable = self.states.get(run, kind, true)?;
        Ok((committed.is_none() || durable.round == committed).then(|| personal_vectors(&durable.state)))
    }
}

impl BlockingTrainer {
    /// Makes the personal tensors those of the evaluated round, and keeps them while that round may become the result.
    /// It sends nothing, so it also runs where the policy refuses the evaluation.
    pub(in crate::driver::jobs) async fn prepare_personal(
        &mut self,
        order: &EvaluationAssignment,
        is_admitted: bool,
    ) -> Result<(), JobError> {
        if !order.spec.is_personalised() {
            return Ok(());
        }
        let EvaluationAssignment { run, round, spec, committed, candidates, .. } = order.clone();
        self.run_blocking(move |context| {
            let kind = &spec.algorithm.kind;
            context.inherit_personal(&run, &spec)?;
            let Some(state) = context.committed_state(&run, kind, committed)? else {
                let text = "this site has lost its personal tensors".to_owned();
                return Err(JobError::declined(DeclineReason::State, text));
            };
            // A site that has not trained yet scores the shared model, which is then its result.
            let candidates = candidates.filter(|_| is_admitted || !state.is_empty());
            Ok(candidates
                .map_or(Ok(()), |candidates| context.states.keep_round(&run, kind, round, candidates))?)
        })
        .await
    }
}
