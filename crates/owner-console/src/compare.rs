//! Compares the federated model with one that the site trains alone.

use crate::local_runs::{LocalRuns, why_no_model};
use analyses::Predictor;
use causes::{CommandError, FailureCode};
use data::DataSource;
use prediction::{Notify, analysis_model::read_table};
use proto::digest::Digest;
use simulation::analysis::{
    AnalysisOptions,
    comparison::{compare_private, score_groups, score_held_out},
    simulate,
};
use site::{
    Config, Trainers,
    results::{ModelKind, SiteRun},
};
use spec::{
    DataSpec, RunSpec,
    held_out::ContentSplit,
    schema::{Schema, SchemaContent, is_same_name},
};
use std::{ops::ControlFlow, sync::Arc};
use training::{
    EvaluateJob, EvaluationResult, LocalResult, Train, TrainError, TrainJob,
    alone::{LoneRun, LoneSite, has_lone_algorithm},
    comparison::{GROUPS, SiteComparison},
};

const ONE_MODEL: &str = "expected one analysis of the kind `trees`, or `glm` with a plain outcome";

fn failed(error: impl std::fmt::Display) -> CommandError {
    CommandError::new(FailureCode::Failed, error)
}

/// Fails if the site has no scores to compare.
pub fn check_scored(comparison: &SiteComparison) -> Result<(), CommandError> {
    if comparison.scores.is_empty() {
        return Err(failed("this site has no held-out scores, so the models cannot be compared"));
    }
    Ok(())
}

/// Compares the model that the site has received, and stores the result for the console and the report.
pub fn compare_run(
    config: &Config,
    local: &LocalRuns,
    run: &SiteRun,
    notify: Notify,
) -> Result<SiteComparison, CommandError> {
    let comparison = match local.results.report(run)? {
        Some(report) => {
            let model = report.model.ok_or_else(|| CommandError::usage(ONE_MODEL))?;
            compare_analysis(config, local.results.run_file(run)?, model.json(), notify)?
        }
        None => compare_training(config, local, run, notify)?,
    };
    check_scored(&comparison)?;
    if let Err(error) = local.results.keep_comparison(run, &comparison) {
        notify(format!("warning: the console cannot show this comparison: {error}"));
    }
    Ok(comparison)
}

fn compare_training(
    config: &Config,
    local: &LocalRuns,
    run: &SiteRun,
    notify: Notify,
) -> Result<SiteComparison, CommandError> {
    let kind = if run.is_personalised { ModelKind::Personal } else { ModelKind::Shared };
    let file = local.results.read_model(run, kind)?.ok_or_else(|| failed(why_no_model(run)))?;
    let spec = Arc::new(local.results.run_file(run)?);
    if spec.provider().is_some() || spec::code::digest(&spec).is_some() {
        return Err(failed(
            "a black-box model or delivered code runs only for an approved job, so it cannot be trained alone",
        ));
    }
    if !has_lone_algorithm(&spec) {
        return Err(failed(
            "the run's server step is Python code of its analyst, so it cannot be trained alone",
        ));
    }
    let mut trainer = Trainers::start(config, None).map_err(failed)?.without_stored_states();
    trainer.begin_job(&run.id, &spec).map_err(failed)?;
    let first = trainer.open(&spec).map_err(failed)?;
    let tensors = safetensors::SafeTensors::deserialize(&file).map_err(failed)?;
    let values = |names: &[(String, Vec<u64>)]| {
        let read = |(name, _): &(String, _)| {
            Ok(bytemuck::pod_collect_to_vec::<u8, f32>(tensors.tensor(name).map_err(failed)?.data()))
        };
        Ok::<_, CommandError>(Arc::new(
            names.iter().map(read).collect::<Result<Vec<_>, CommandError>>()?.concat(),
        ))
    };
    let has_buffers = !first.buffers.is_empty();
    let federated = EvaluateJob {
        spec: Arc::clone(&spec),
        model: values(&first.tensors)?,
        buffers: has_buffers.then(|| values(&first.buffers)).transpose()?,
    };
    let federated = trainer.measure_groups(&federated, GROUPS).map_err(failed)?;
    // A shared model may be the best of all rounds. Otherwise the run may have stopped early.
    let last = run.shared.as_ref().and_then(|model| model.round).filter(|_| spec.evaluation.best.is_none());
    let rounds = last.map_or(spec.rounds, |last| last + 1);
    let shapes: Vec<Vec<usize>> =
        first.tensors.iter().map(|(_, shape)| shape.iter().map(|size| *size as usize).collect()).collect();
    // A download format rounds the model.
    let first_model = local.results.first_model(run).filter(|_| spec.download.is_none());
    let has_other_start = spec::project::start_from(&spec).is_some()
        || first_model.is_some_and(|digest| digest != Digest::hash_vector(&first.initial));
    let start = EvaluateJob {
        spec,
        model: Arc::new(first.initial),
        buffers: has_buffers.then(|| Arc::new(first.first_buffers)),
    };
    notify(format!("training alone for {}", page::table::pluralise(rounds as usize, "round")));
    let (name, mut site) = (config.name.as_str(), Site(trainer));
    let alone = LoneRun { start: &start, shapes: &shapes, rounds, steps: 1 }.train(name, &mut site);
    let alone = alone.and_then(|alone| site.measure(&alone, GROUPS)).map_err(failed)?;
    let mut comparison = SiteComparison::new(name, [&alone, &federated, &[]]);
    warn_about_columns(&mut comparison, config, &start.spec, None);
    comparison.warnings.extend(has_other_start.then(|| {
        "the run started from other weights than `alone`, as it does with --from or --weights; the difference includes \
         what those had already learnt".to_owned()
    }));
    Ok(comparison)
}

struct Site(Trainers);

impl LoneSite for Site {
    fn train(&mut self, job: &TrainJob) -> Result<LocalResult, TrainError> {
        self.0.train(job, &mut |_| ControlFlow::Continue(()))
    }

    fn measure(&mut self, job: &EvaluateJob, groups: usize) -> Result<Vec<EvaluationResult>, TrainError> {
        self.0.measure_groups(job, groups)
    }
}

/// Warns about the columns of the site's table that a run of this site alone would use, and the federation did not. The
/// schema of an analysis does not say which column is its `outcome`.
fn warn_about_columns(
    comparison: &mut SiteComparison,
    config: &Config,
    spec: &RunSpec,
    outcome: Option<&str>,
) {
    let table = |schema: &Schema| match schema.content() {
        SchemaContent::Table(table) => Some(table.clone()),
        _ => None,
    };
    let find = || {
        let shared = table(spec.data.schema.as_ref()?)?;
        let source = config.datasets.get(&spec.data.name)?.for_run(spec, Some(config.name.as_str()));
        let DataSource::Table(mut source) = source.ok()? else { return None };
        let outcome = outcome.unwrap_or(&shared.label.name);
        let alias = source.keys.columns.iter().find(|(name, _)| is_same_name(name, outcome));
        let local = alias.map_or(outcome, |(_, local)| local).to_owned();
        source.keys.label.get_or_insert(local);
        let unbound = DataSpec { schema: None, ..spec.data.clone() };
        let own = table(DataSource::Table(source).load_both(&unbound).ok()?.train.schema()?)?;
        let is_shared =
            |name: &str| shared.columns.iter().chain([&shared.label]).any(|it| is_same_name(&it.name, name));
        Some(own.columns.into_iter().map(|it| it.name).filter(|name| !is_shared(name)).collect::<Vec<_>>())
    };
    comparison.warn_about_columns(&find().iter().flatten().map(String::as_str).collect::<Vec<_>>());
}

/// Compares the trees or the regression in `model` with the fit of `spec` at this site alone.
pub fn compare_analysis(
    config: &Config,
    spec: RunSpec,
    model: &str,
    notify: Notify,
) -> Result<SiteComparison, CommandError> {
    let name = &spec.data.name.clone();
    let source = config.datasets.get(name);
    let source = source.ok_or_else(|| CommandError::usage(format!("--config has no data set `{name}`")))?;
    let is_plain =
        |model: &Predictor| !model.predicts_hazard() && matches!(model.outcome_transformation(), Ok(None));
    let federated = Some(Predictor::from_json(model).map_err(CommandError::usage)?).filter(is_plain);
    let federated = federated.ok_or_else(|| CommandError::usage(ONE_MODEL))?;
    if spec::study(&spec).is_some_and(|study| study.has_noised_evaluation()) {
        let [alone, federated] = compare_private(&federated, &spec, source).map_err(failed)?;
        return Ok(SiteComparison::new(config.name.as_str(), [&alone, &federated, &[]]));
    }
    // The model's file says whether its fit left rows out.
    let split = ContentSplit::from_model(model);
    let mut spec = ContentSplit::attach_to(split.as_ref(), spec);
    // One site needs neither masks nor noise against itself.
    (spec.secure, spec.privacy, spec.cohort) = (None, None, spec::CohortSpec::default());
    let test = match source {
        _ if split.is_some() => None,
        DataSource::Table(data::TableSource { test: Some(test), keys, .. }) => Some((test, keys)),
        _ => {
            return Err(CommandError::usage(format!(
                "without `data.held_out`, an analysis uses all training rows, so the comparison needs others: set `test` in \
                 the table `[data.{name}]` of --config"
            )));
        }
    };
    let fitted =
        simulate(&spec, source, AnalysisOptions::default(), &simulation::analysis::SimulatedPolicy::Ignored);
    let fitted = fitted.map_err(|error| failed(format!("training alone failed: {error}")))?.report.model;
    let alone = fitted.map(|model| Predictor::from_json(model.json())).transpose().map_err(failed)?;
    let alone = alone.filter(is_plain).ok_or_else(|| CommandError::usage(ONE_MODEL))?;
    let score = |model: &Predictor| {
        let Some((test, keys)) = test else { return score_held_out(model, &spec, source).map_err(failed) };
        let (table, inputs) = read_table(model, test, keys, notify)?;
        Ok(score_groups(model.width(), &model.outputs(&inputs), &table.labels().map_err(failed)?, None))
    };
    let mut comparison =
        SiteComparison::new(config.name.as_str(), [&score(&alone)?, &score(&federated)?, &[]]);
    if spec::study(&spec).is_some_and(|study| study.uses_all_columns()) {
        warn_about_columns(&mut comparison, config, &spec, Some(&federated.outcome().name));
    }
    Ok(comparison)
}
