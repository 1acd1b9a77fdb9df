//! Finds the weights that a run starts from, and the schema that they were trained with.

use super::{KnownRun, catalogue::stored_runs};
use crate::{Config, base_commit, final_model, host::PeerHost};
use site::{WorkerError, trainers::initial_weights::shares_weights};
use spec::{
    Cohort, RunSpec, held_out,
    pretrained::is_pretrained,
    project::start_from,
    schema::{
        Schema,
        continuation::{check_continuation, derivation_warning},
    },
};
use std::{path::PathBuf, sync::Arc};
use training::InitialModel;

/// The source of a run's initial weights.
#[derive(Clone)]
pub(crate) enum RunStart {
    /// The model's own initialisation.
    Seed,
    /// The file that the peer's `weights` names.
    File(PathBuf),
    /// The final model of the run that `start_from` names.
    Run(Arc<KnownRun>),
}

/// Returns a note for the owner if a run starts neither from the peer's `weights` nor from an earlier run.
pub fn unused_weights_note(settings: &Config, configured: &RunSpec, spec: &RunSpec) -> Option<String> {
    (settings.weights.is_some() && start_from(spec).is_none() && !shares_weights(configured, spec)).then(
        || {
            format!(
                "this peer's `weights` are for another model or data set, so run `{}` starts from its seed",
                spec.name
            )
        },
    )
}

/// Returns `spec` as a run that starts from the final model of the finished run with this id or name. Also returns a
/// warning if its schema differs.
///
/// # Errors
/// Fails if this site has no such model, or if the model does not fit the run.
pub fn continuing(
    settings: &Config,
    mut spec: RunSpec,
    wanted: &str,
) -> Result<(RunSpec, Option<String>), WorkerError> {
    let finished: Vec<_> = stored_runs(settings)?.into_iter().filter(|run| run.is_finished()).collect();
    let ids = |runs: &[Arc<KnownRun>]| runs.iter().map(|run| run.id.as_str()).collect::<Vec<_>>().join(", ");
    let named: Vec<_> =
        finished.iter().filter(|run| run.id.as_str() == wanted || run.spec.name == wanted).cloned().collect();
    let earlier = match &named[..] {
        [run] => run,
        [] if finished.is_empty() => {
            return Err(WorkerError::Run("--from: this site has no finished run".into()));
        }
        [] => {
            return Err(WorkerError::Run(format!(
                "--from: this site has no finished run `{wanted}`; it has {}",
                ids(&finished)
            )));
        }
        _ => {
            return Err(WorkerError::Run(format!(
                "--from: several runs are called `{wanted}`; name one by its id: {}",
                ids(&named)
            )));
        }
    };
    // A schema that was in a run file is public. A negotiated one stays out of the proposal, which any peer can read.
    if spec.data.schema.is_none() && spec.external().is_none() {
        spec.data.schema.clone_from(&earlier.spec.data.schema);
    }
    let schema = RunStart::Run(Arc::clone(earlier)).schema(&spec)?;
    spec.data.held_out =
        held_out::inherited_rule(&spec, schema.as_ref(), held_out::rule_of_run(&earlier.spec));
    let cohort = Cohort::for_run(&spec).or_derived_from(Cohort::for_run(&earlier.spec));
    let spec =
        spec::project::starting_from(cohort.attach_to(spec), &earlier.id).map_err(WorkerError::RunKey)?;
    check_fit(&earlier.spec, &spec)
        .map_err(|why| WorkerError::Run(format!("--from {}: {why}", earlier.id)))?;
    let warning = RunStart::Run(Arc::clone(earlier)).compare_schema(&spec)?;
    Ok((spec, warning))
}

fn check_fit(earlier: &RunSpec, spec: &RunSpec) -> Result<(), &'static str> {
    // The tensors of a custom model are compared once it is open.
    let is_custom = |spec: &RunSpec| spec.external().is_some() && !is_pretrained(spec);
    if earlier.model != spec.model && !(is_custom(earlier) && is_custom(spec)) {
        return Err("its `[model]` differs; use the same section");
    }
    if spec.pipeline().is_private() && !earlier.pipeline().is_private() {
        return Err(
            "it is not private, so its model may reveal its data; if the data is public, export it and set the peers' `weights`",
        );
    }
    Ok(())
}

impl RunStart {
    /// Fails with the reason why this site cannot start the run, which does not depend on its records.
    pub(crate) fn find(host: &PeerHost, run: &KnownRun) -> Result<Self, String> {
        let file = host.settings.weights.clone();
        let Some(id) = start_from(&run.spec) else {
            return match file.filter(|_| shares_weights(host.runs.configured(), &run.spec)) {
                Some(file) => Ok(Self::File(file)),
                None if run.spec.pipeline().is_evaluation() => Err("evaluation.only: the run has no model to evaluate; propose it with `--from RUN`, or set the peers' `weights`".into()),
                None => Ok(Self::Seed),
            };
        };
        if file.is_some() && run.is_configured {
            return Err("the run has `start_from`, and the peer has `weights`; remove one of them".into());
        }
        let earlier = host.runs.get(&id).filter(|earlier| earlier.is_finished());
        let earlier = earlier
            .ok_or_else(|| format!("it starts from run {id}, whose final model this site does not have"))?;
        check_fit(&earlier.spec, &run.spec).map_err(|why| format!("it cannot start from run {id}: {why}"))?;
        Ok(Self::Run(earlier))
    }

    pub(crate) fn is_given(&self) -> bool {
        !matches!(self, Self::Seed)
    }

    /// Returns the schema that the weights were trained with, if a run of this kind uses one.
    pub(crate) fn schema(&self, spec: &RunSpec) -> Result<Option<Schema>, WorkerError> {
        let schema = match self {
            Self::Seed => None,
            Self::File(file) => proto::model_file::stored_schema(file),
            Self::Run(earlier) => earlier.completed_spec()?.data.schema.clone(),
        };
        Ok(schema.filter(|_| spec.external().is_none()).map(Schema::without_spellings))
    }

    /// Returns whether the weights may have been trained on the run's held-out rows. Not every peer has a file of weights,
    /// so it cannot change the run.
    pub(crate) fn has_other_split(&self, spec: &RunSpec) -> bool {
        let Self::File(file) = self else { return false };
        let (schema, trained) =
            (proto::model_file::stored_schema(file), proto::model_file::stored_split(file));
        held_out::inherited_rule(spec, schema.as_ref(), trained) != spec.data.held_out
    }

    /// Compares the run file's schema, declarations and derived variables with those of the weights, and returns a warning
    /// about any difference.
    pub(crate) fn compare_schema(&self, spec: &RunSpec) -> Result<Option<String>, WorkerError> {
        let Some(trained) = self.schema(spec)? else { return Ok(None) };
        let cohort = match self {
            Self::Seed => None,
            Self::File(file) => proto::model_file::stored_cohort(file),
            Self::Run(earlier) => Some(Cohort::for_run(&earlier.spec)),
        };
        let derivation = cohort.and_then(|cohort| derivation_warning(&cohort, &trained, spec));
        if let Some(schema) = spec::survey::final_schema(spec) {
            let difference =
                check_continuation(&trained, schema).map_err(|error| WorkerError::Run(error.to_string()))?;
            return Ok(difference
                .into_iter()
                .chain(derivation)
                .reduce(|first, second| format!("{first}; {second}")));
        }
        if matches!(self, Self::Run(_)) {
            let mut completed = spec.clone();
            completed.data.schema = Some(trained);
            completed.check().map_err(|error| {
                WorkerError::Run(format!(
                    "the earlier run's schema is this run's `[data.schema]`, and does not fit it: {error}"
                ))
            })?;
        }
        Ok(derivation)
    }

    /// Returns the commit of the base model on which the earlier run trained.
    pub(super) fn base_commit(&self) -> Result<Option<String>, WorkerError> {
        if let Self::Run(earlier) = self { earlier.read(base_commit::FILE) } else { Ok(None) }
    }

    /// Replaces an open model's values with those of the earlier run. The trainer itself reads a file.
    pub(super) fn load(&self, opened: &mut InitialModel) -> Result<(), WorkerError> {
        let Self::Run(earlier) = self else { return Ok(()) };
        let values = final_model::load_final(earlier)?;
        let has_same_tensors = final_model::load_header(earlier).is_none_or(|header| {
            let own = opened.tensors.iter().chain(&opened.buffers).map(|(name, shape)| (name, shape));
            own.eq(header.tensors.iter().map(|tensor| (&tensor.name, &tensor.shape)))
        });
        if !has_same_tensors || values.len() != opened.initial.len() + opened.first_buffers.len() {
            return Err(WorkerError::Run(format!(
                "its model has other tensors than that of run {}, from which it starts",
                earlier.id
            )));
        }
        let (weights, buffers) = values.split_at(opened.initial.len());
        (opened.initial, opened.first_buffers) = (weights.to_vec(), buffers.to_vec());
        Ok(())
    }
}
