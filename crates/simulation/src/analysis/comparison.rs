//! Compares the trees or the regression of all sites with those of each site alone, on one tenth of each site's rows.

use super::{AnalysisFailure, AnalysisOptions, RowIdentities, SimulatedPolicy, SiteRows, simulate_rows};
use algorithms::evaluation::{
    LOSS, MAIN_SCORES, Metric, MetricTransform, Metrics, ScoreCounts, assess_logits,
};
use analyses::{Column, Columns, Predictor};
use data::DataSource;
use proto::spec::RunSpec;
use training::{
    EvaluationResult, EvaluationScores,
    internal::{GROUPS, SiteComparison, row_groups},
};

const HELD_OUT: u64 = 10;

/// The held-out rows of one site.
#[derive(Default)]
struct HeldOut {
    site: String,
    columns: Vec<Column>,
    values: Vec<Vec<f64>>,
    people: Option<Vec<u64>>,
}

/// Keeps the rows for which `keep` is true, and returns the others.
fn divide<T: Copy>(values: &mut Vec<T>, keep: &[bool]) -> Vec<T> {
    let mut keep = keep.iter();
    values.extract_if(.., |_| keep.next() == Some(&false)).collect()
}

fn hold_out(values: &mut [Vec<f64>], identities: &mut RowIdentities) -> (Vec<Vec<f64>>, Option<Vec<u64>>) {
    let unit = |row: usize| identities.people.as_ref().map_or(row as u64, |people| people[row]);
    let keep: Vec<bool> =
        (0..values.first().map_or(0, Vec::len)).map(|row| unit(row) % HELD_OUT != HELD_OUT - 1).collect();
    identities.identifiers.values_mut().for_each(|hashes| drop(divide(hashes, &keep)));
    (
        values.iter_mut().map(|column| divide(column, &keep)).collect(),
        identities.people.as_mut().map(|people| divide(people, &keep)),
    )
}

/// Fits the analysis without the held-out rows, at all sites or at `only` one.
fn fit(
    spec: &RunSpec,
    source: &DataSource,
    options: AnalysisOptions,
    policy: SimulatedPolicy,
    only: Option<usize>,
) -> Result<(Predictor, Vec<HeldOut>), AnalysisFailure> {
    let mut held_out = Vec::new();
    let fitted = simulate_rows(
        spec,
        source,
        options,
        policy,
        &mut |columns, names, SiteRows { values, identities }| {
            for (index, (own, identities)) in values.iter_mut().zip(identities).enumerate() {
                let (values, people) = hold_out(own, identities);
                held_out.push(HeldOut {
                    site: names[index].clone(),
                    columns: columns.to_vec(),
                    values,
                    people,
                });
                if only.is_some_and(|only| only != index) {
                    own.iter_mut().for_each(Vec::clear);
                }
            }
        },
    )?;
    let model = fitted.report.model.map(|model| Predictor::from_json(model.json())).transpose();
    let model = model.map_err(|error| AnalysisFailure::Failed(error.to_string()))?;
    let is_comparable =
        |model: &Predictor| !model.predicts_hazard() && matches!(model.outcome_transformation(), Ok(None));
    let problem = "--compare needs one analysis of the kind `trees`, or `glm` with a plain outcome";
    Ok((model.filter(is_comparable).ok_or_else(|| AnalysisFailure::Failed(problem.to_owned()))?, held_out))
}

fn score(model: &Predictor, rows: &HeldOut) -> Result<Vec<EvaluationResult>, AnalysisFailure> {
    let values = |column: &Column| {
        let at = rows.columns.iter().position(|known| known.name == column.name);
        at.map(|at| rows.values[at].clone())
            .ok_or_else(|| AnalysisFailure::Failed(format!("the rows lack the column `{}`", column.name)))
    };
    let inputs =
        Columns::from_numbers(model.inputs(), model.inputs().iter().map(values).collect::<Result<_, _>>()?);
    let outputs = model.outputs(&inputs.map_err(|error| AnalysisFailure::Failed(error.to_string()))?);
    Ok(score_groups(model.width(), &outputs, &values(model.outcome())?, rows.people.as_deref()))
}

/// Scores a model's `outputs`, which are `width` logits or one number for each row, in groups of rows. A row without a
/// prediction or an outcome is skipped.
pub fn score_groups(
    width: usize,
    outputs: &[f64],
    outcomes: &[f64],
    people: Option<&[u64]>,
) -> Vec<EvaluationResult> {
    let score = |mut rows: Vec<usize>| {
        rows.retain(|row| {
            outputs[row * width].is_finite()
                && outcomes[*row].is_finite()
                && (width == 1 || outcomes[*row] >= 0.0 && outcomes[*row] < width as f64)
        });
        let mut metrics = Metrics::default();
        let count = rows.len() as f64;
        if width == 1 {
            let sum =
                |of: fn(f64) -> f64| rows.iter().map(|row| of(outputs[*row] - outcomes[*row])).sum::<f64>();
            let squares = Metric::new(sum(|error| error * error), count);
            for (name, metric) in [
                (LOSS, squares),
                ("mae", Metric::new(sum(f64::abs), count)),
                ("rmse", squares.with(MetricTransform::Sqrt)),
            ] {
                metrics.insert_or_omit(name, metric);
            }
            return metrics.into();
        }
        let logits: Vec<f32> =
            rows.iter().flat_map(|row| &outputs[row * width..][..width]).map(|logit| *logit as f32).collect();
        let labels: Vec<u32> = rows.iter().map(|row| outcomes[*row] as u32).collect();
        if let Some(mut counts) = ScoreCounts::for_classes(width).filter(|_| !rows.is_empty()) {
            counts.push_logits(&logits, &labels);
            metrics.insert_scores(MAIN_SCORES, counts);
        }
        let seen = assess_logits(&logits, &labels, width, 1);
        EvaluationResult {
            scores: EvaluationScores {
                predictions: seen.predictions,
                correct: seen.correct,
                loss_sum: seen.loss_sum,
            },
            metrics,
        }
    };
    row_groups(outcomes.len(), people, GROUPS).into_iter().map(score).collect()
}

/// Compares the model of all sites with each site's own. An exact analysis of all sites is also the pooled one.
///
/// # Errors
/// Fails if the analysis has no model that predicts a column.
pub fn compare_sites(
    spec: &RunSpec,
    source: &DataSource,
    options: AnalysisOptions,
    policy: SimulatedPolicy,
) -> Result<Vec<SiteComparison>, AnalysisFailure> {
    if spec.pipeline().is_private() {
        return Err(AnalysisFailure::Failed(
            "--compare does not support a private analysis; compare without [privacy]".to_owned(),
        ));
    }
    let (federated, sites) = fit(spec, source, options, policy, None)?;
    let compare = |(index, rows): (usize, &HeldOut)| {
        let alone = match fit(spec, source, options, policy, Some(index)) {
            Ok((alone, _)) => alone,
            Err(error) => return Ok(SiteComparison::failed(&rows.site, error)),
        };
        let shared = score(&federated, rows)?;
        Ok(SiteComparison::new(&rows.site, [&score(&alone, rows)?, &shared, &shared]))
    };
    sites.iter().enumerate().map(compare).collect()
}
