//! `starling worker compare`: shows a site's owner whether the federated model is better than one trained alone.

use super::{
    results::{LocalRuns, why_no_model},
    secure::LocalWorker,
};
use crate::{
    inputs::run_file::read_without_members,
    models::analysis_model::read_table,
    terminal::{
        exit::{CommandError, FailureCode},
        output,
        summary::comparison_text,
    },
};
use ::worker::{Config, Train, Trainers, results::ModelKind};
use analyses::Predictor;
use data::DataSource;
use proto::digest::Digest;
use simulation::{
    analysis::{AnalysisOptions, simulate},
    internal::score_groups,
};
use spec::{
    DataSpec, RunSpec,
    schema::{Schema, SchemaContent, normalise_name},
};
use std::{
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::Arc,
};
use training::{
    EvaluateJob, EvaluationResult, LocalResult, TrainError, TrainJob,
    internal::{GROUPS, LoneRun, LoneSite, SiteComparison, has_lone_algorithm},
};

/// Trains a run's model at the local site alone, and compares it with the federated model.
///
/// Both are scored on the site's held-out rows, with a paired 95 % interval. Nothing leaves the site, so no privacy budget
/// is spent. For trees and regressions, give the run file and --model; the data set then needs a `test` table.
///
/// JSON fields: site, rows, scores (metric, alone, federated, pooled, interval), and warnings if there are any.
#[derive(Debug, clap::Args)]
pub(super) struct CompareArgs {
    /// ID or name of the run, or with --model its run file
    run: String,
    /// Trees or a regression from `run export --model`
    #[arg(long, value_name = "FILE")]
    model: Option<PathBuf>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    place: LocalWorker,
}

fn failed(error: impl std::fmt::Display) -> CommandError {
    CommandError::new(FailureCode::Failed, error)
}

pub(super) fn main(args: &CompareArgs) -> Result<(), CommandError> {
    let config = args.place.worker()?;
    let comparison = match &args.model {
        Some(model) => compare_analysis(&config, Path::new(&args.run), model)?,
        None => compare_training(&config, args)?,
    };
    if comparison.scores.is_empty() {
        return Err(failed("this site has no held-out scores, so the models cannot be compared"));
    }
    output::line(if args.json {
        serde_json::json!(comparison).to_string()
    } else {
        comparison_text(&[comparison])
    })
}

fn compare_training(config: &Config, args: &CompareArgs) -> Result<SiteComparison, CommandError> {
    let mut local = LocalRuns::read(&args.place)?;
    let run = local.find(&args.run)?;
    let kind = if run.is_personalised { ModelKind::Personal } else { ModelKind::Shared };
    let file = local.results.read_model(&run, kind)?.ok_or_else(|| failed(why_no_model(&run)))?;
    let spec = Arc::new(local.results.run_file(&run)?);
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
    let first_model = local.results.first_model(&run).filter(|_| spec.download.is_none());
    let has_other_start = spec::project::start_from(&spec).is_some()
        || first_model.is_some_and(|digest| digest != Digest::hash_vector(&first.initial));
    let own_columns = columns_outside_run(config, &spec);
    let start = EvaluateJob {
        spec,
        model: Arc::new(first.initial),
        buffers: has_buffers.then(|| Arc::new(first.first_buffers)),
    };
    output::note(format!("training alone for {}", crate::table::pluralise(rounds as usize, "round")));
    let (name, mut site) = (config.name.as_str(), Site(trainer));
    let alone = LoneRun { start: &start, shapes: &shapes, rounds, steps: 1 }.train(name, &mut site);
    let alone = alone.and_then(|alone| site.measure(&alone, GROUPS)).map_err(failed)?;
    let mut comparison = SiteComparison::new(name, [&alone, &federated, &[]]);
    comparison.warn_about_columns(&own_columns.iter().map(String::as_str).collect::<Vec<_>>());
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

/// Returns the columns of the site's table that a run of this site alone would use, and the federation did not.
fn columns_outside_run(config: &Config, spec: &RunSpec) -> Vec<String> {
    let columns = |schema: &Schema| match schema.content() {
        SchemaContent::Table(table) => {
            Some(table.columns.iter().map(|it| it.name.clone()).collect::<Vec<_>>())
        }
        _ => None,
    };
    let find = || {
        let shared = columns(spec.data.schema.as_ref()?)?;
        let unbound = DataSpec { schema: None, ..spec.data.clone() };
        let mut own =
            columns(config.datasets.get(&spec.data.name)?.load_both(&unbound).ok()?.train.schema()?)?;
        own.retain(|name| !shared.iter().any(|known| normalise_name(known) == normalise_name(name)));
        Some(own)
    };
    find().unwrap_or_default()
}

fn compare_analysis(config: &Config, run_file: &Path, model: &Path) -> Result<SiteComparison, CommandError> {
    let mut spec = RunSpec::from_toml(&read_without_members(run_file)?).map_err(CommandError::usage)?;
    // One site needs neither masks nor noise against itself.
    (spec.secure, spec.privacy, spec.cohort) = (None, None, spec::CohortSpec::default());
    let name = &spec.data.name;
    let source = config.datasets.get(name);
    let Some((source, DataSource::Table(data::TableSource { test: Some(test), keys, .. }))) =
        source.zip(source)
    else {
        return Err(CommandError::usage(format!(
            "an analysis uses all training rows, so the comparison needs others: set `test` in the table `[data.{name}]` of --config"
        )));
    };
    let federated = Predictor::from_json(&output::read_text(model)?).map_err(CommandError::usage)?;
    let fitted = simulate(&spec, source, AnalysisOptions::default()).map_err(failed)?.report.model;
    let alone = fitted.map(|model| Predictor::from_json(model.json())).transpose().map_err(failed)?;
    let is_plain =
        |model: &Predictor| !model.predicts_hazard() && matches!(model.outcome_transformation(), Ok(None));
    let alone = alone.filter(|alone| is_plain(alone) && is_plain(&federated));
    let alone = alone.ok_or_else(|| {
        CommandError::usage("expected one analysis of the kind `trees`, or `glm` with a plain outcome")
    })?;
    let score = |model: &Predictor| {
        let (table, inputs) = read_table(model, test, keys)?;
        Ok::<_, CommandError>(score_groups(
            model.width(),
            &model.outputs(&inputs),
            &table.labels().map_err(failed)?,
            None,
        ))
    };
    Ok(SiteComparison::new(config.name.as_str(), [&score(&alone)?, &score(&federated)?, &[]]))
}
