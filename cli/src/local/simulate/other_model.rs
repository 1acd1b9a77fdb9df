//! For `--compare`, scores the other model of `starling init run` on the same rows: trees for a network, and the reverse.

use super::{SimulateArgs, analysis};
use crate::local::init::generated_run;
use algorithms::evaluation::LOSS;
use analyses::{AnalysisKind, Predictor, Report};
use causes::{CommandError, FailureCode};
use owner_console::comparison_view::is_second_better;
use serde::{Deserialize, Serialize};
use simulation::{
    analysis::comparison::score_analysis,
    cross_validation::Comparison,
    experiments::sweep::DatasetCache,
    training::{SimulationSetup, StopSignal, comparison::score_training},
};
use spec::{Cohort, CohortSpec, PartitionSpec, RunSpec};
use std::{ffi::OsString, path::Path, time::Duration};
use training::{EvaluationResult, comparison::SiteComparison};

/// The run's model and the other one, on the scored rows of all sites.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct OtherModel {
    /// The value of `init run --model`.
    model: String,
    rows: u64,
    /// The loss or the RMSE comes first.
    scores: Vec<Score>,
    /// Whether the other model is better by the first score, if its interval excludes zero.
    is_better: Option<bool>,
    /// Why the other model has no scores, or why there is no verdict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Score {
    metric: String,
    this: f64,
    other: f64,
    /// The 95 % interval of `other - this`.
    interval: Option<[f64; 2]>,
}

fn failed(error: impl std::fmt::Display) -> CommandError {
    CommandError::new(FailureCode::Failed, error)
}

/// Returns whether a generated run would have the rows and columns of this one.
fn is_comparable(spec: &RunSpec, own: &Comparison) -> bool {
    !own.overall.is_empty() && spec.data.schema.is_none()
}

/// Returns the generated run of `model` for the table, the target and the cohort of `spec`. Masks would not change it.
fn other_run(
    args: &SimulateArgs,
    spec: &RunSpec,
    model: &str,
    target: &str,
    is_number: bool,
) -> Result<RunSpec, CommandError> {
    let predicts = if is_number { "predicts=number" } else { "predicts=classes" };
    let options = args.reading.as_given().iter().map(String::as_str).chain([predicts]);
    let mut flags: Vec<String> = options.map(|option| format!("--read={option}")).collect();
    flags.extend(args.reading.keys()?.label.is_none().then(|| format!("--target={target}")));
    flags.extend([format!("--model={model}"), "--".to_owned()]);
    let path = crate::inputs::analysed_tables::find_path(&args.data, &spec.data.name)?;
    let mut other = generated_run(flags.into_iter().map(OsString::from).chain([path.into()]).collect())?;
    other.data.name.clone_from(&spec.data.name);
    let other = RunSpec { seed: spec.seed, secure: None, cohort: CohortSpec::default(), ..other };
    Ok(Cohort::for_run(spec).attach_to(other))
}

impl OtherModel {
    /// Compares a network or a linear model with the generated trees.
    pub(super) fn trees(args: &SimulateArgs, setup: &SimulationSetup, own: &Comparison) -> Option<Self> {
        let spec = &setup.spec;
        let schema = setup.train.schema().filter(|_| is_comparable(spec, own))?;
        let score = || {
            let trees = other_run(args, spec, "trees", schema.predicts(), schema.quantity().is_some())?;
            score_analysis(&trees, &analysis::source(args, &spec.data.name)?, own.rows).map_err(failed)
        };
        Some(Self::new("trees", own, score()))
    }

    /// Compares trees of all columns with the generated network. `clients` is the number of sites of a random split.
    pub(super) fn network(
        args: &SimulateArgs,
        spec: &RunSpec,
        clients: Option<usize>,
        report: &Report,
        folder: &Path,
        own: &Comparison,
    ) -> Option<Self> {
        let has_all_columns = spec::study(spec)?.uses_all_columns();
        let is_generated = report.kind == AnalysisKind::Trees && has_all_columns && is_comparable(spec, own);
        let trees = Predictor::from_json(report.model.as_ref().filter(|_| is_generated)?.json()).ok()?;
        let score = || {
            let mut network = other_run(args, spec, "network", &trees.outcome().name, trees.width() == 1)?;
            let is_natural = clients.is_none() && report.sites.len() > 1;
            network.data.partition =
                Some(if is_natural { PartitionSpec::Natural {} } else { PartitionSpec::Iid {} });
            let data =
                DatasetCache::new(&args.data, args.examples, args.reading.keys()?, drop).load(&network)?;
            let setup = SimulationSetup {
                spec: network,
                clients: report.sites.len(),
                train: data.train,
                test: Some(data.test),
                threads: args.threads(),
                folder: folder.to_owned(),
                placement: engine::cuda::Placement::default(),
                checkpoint: Duration::from_hours(1),
                memory: args.state_memory_mb().saturating_mul(1_000_000),
                reproducible_noise: false,
                stop: StopSignal::default(),
                own: None,
                answers: None,
            };
            score_training(&setup, &analysis::source(args, &spec.data.name)?, own.rows).map_err(failed)
        };
        Some(Self::new("network", own, score()))
    }

    fn new(model: &str, own: &Comparison, other: Result<Vec<EvaluationResult>, CommandError>) -> Self {
        let model = model.to_owned();
        let other = match other {
            Ok(other) => other,
            Err(error) => return Self { model, problem: Some(error.message), ..Self::default() },
        };
        let SiteComparison { rows, mut scores, no_verdict, .. } =
            SiteComparison::new("", [&own.overall, &other, &[]]);
        scores.sort_by_key(|score| ![LOSS, "rmse"].contains(&score.metric.as_str()));
        let is_better = scores.first().and_then(is_second_better);
        let scores = scores.into_iter().map(|score| Score {
            metric: score.metric,
            this: score.alone,
            other: score.federated,
            interval: score.interval,
        });
        Self { model, rows, scores: scores.collect(), is_better, problem: no_verdict }
    }

    /// Formats the scores and the verdict.
    pub(super) fn text(&self) -> String {
        let Self { model, rows, scores, is_better, problem } = self;
        let problem = problem.as_deref().map(spec::escape_control_characters);
        if scores.is_empty() {
            return format!("`init run --model {model}` was not scored: {}", problem.unwrap_or_default());
        }
        let shown = scores.iter().enumerate().filter(|(index, score)| *index == 0 || score.metric == "auroc");
        let shown: Vec<String> = shown
            .map(|(_, Score { metric, this, other, .. })| {
                format!("{metric} {other:.4} (this model: {this:.4})")
            })
            .collect();
        let verdict = match is_better {
            Some(true) => "that model is clearly better than this one".to_owned(),
            Some(false) => "this model is clearly better".to_owned(),
            None => problem.unwrap_or_else(|| "neither model is clearly better".to_owned()),
        };
        format!("`init run --model {model}` on the same {rows} rows: {}\n{verdict}", shown.join(", "))
    }
}
