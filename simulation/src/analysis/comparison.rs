//! Compares the trees or the regression of all sites with those of each site alone.

use super::{AnalysisFailure, AnalysisOptions, Cells, PooledRows, RowIdentities, SiteRows, simulate_rows};
use crate::cross_validation::{Comparison, FoldRoles, ScoredRows};
use algorithms::evaluation::{
    LOSS, MAIN_SCORES, Metric, MetricTransform, Metrics, ScoreCounts, assess_logits,
};
use analyses::{
    Column, ColumnKind, Columns, Predictor,
    columns::{FOLDS, HELD_OUT_FOLD},
};
use data::{AnalysisTables, DataSource, TableColumns};
use spec::{RunSpec, held_out::ContentSplit, schema};
use training::{
    EvaluationResult, EvaluationScores,
    comparison::{GROUPS, add_groups, row_groups},
};

/// Without `data.held_out`, one in this many rows or people is scored.
const HELD_OUT: u64 = 10;

/// The held-out rows of one site.
#[derive(Default)]
struct HeldOut {
    site: String,
    columns: Vec<Column>,
    values: Vec<Vec<f64>>,
    people: Option<Vec<u64>>,
}

fn select<T: Copy>(values: &[T], is_selected: &[bool]) -> Vec<T> {
    values.iter().zip(is_selected).filter_map(|(value, is_selected)| is_selected.then_some(*value)).collect()
}

/// Returns a site's scored rows. It removes them, unless they stay marked as the held-out rows of `data.held_out`.
fn hold_out(
    values: &mut [Vec<f64>],
    identities: &mut RowIdentities,
    roles: FoldRoles,
) -> (Vec<Vec<f64>>, Option<Vec<u64>>) {
    let RowIdentities { people, identifiers } = identities;
    let (is_scored, is_kept): (Vec<bool>, Vec<bool>) = if let Some(folds) = identifiers.get_mut(FOLDS) {
        let mark = |fold: &mut u64| {
            let (is_scored, validates) = (roles.is_scored(*fold as u8), *fold == u64::from(roles.validation));
            *fold = u64::from(HELD_OUT_FOLD) + u64::from(!validates);
            (is_scored, validates || !is_scored)
        };
        folds.iter_mut().map(mark).unzip()
    } else {
        let unit = |row: usize| people.as_ref().map_or(row as u64, |people| people[row]);
        let is_scored =
            (0..values.first().map_or(0, Vec::len)).map(|row| unit(row) % HELD_OUT == HELD_OUT - 1);
        is_scored.map(|is_scored| (is_scored, !is_scored)).unzip()
    };
    let scored = (
        values.iter().map(|column| select(column, &is_scored)).collect(),
        people.as_ref().map(|people| select(people, &is_scored)),
    );
    for column in values {
        *column = select(column, &is_kept);
    }
    identifiers.values_mut().chain(people).for_each(|hashes| *hashes = select(hashes, &is_kept));
    scored
}

/// Fits the analysis without the held-out rows, at all sites or at `only` one.
fn fit(
    spec: &RunSpec,
    source: &DataSource,
    options: AnalysisOptions,
    roles: FoldRoles,
    only: Option<usize>,
) -> Result<(Predictor, Vec<HeldOut>), AnalysisFailure> {
    let mut held_out = Vec::new();
    let fitted =
        simulate_rows(spec, source, options, &mut |columns, names, SiteRows { values, identities }| {
            for (index, (own, identities)) in values.iter_mut().zip(identities).enumerate() {
                let (values, people) = hold_out(own, identities, roles);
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
        })?;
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
) -> Result<Comparison, AnalysisFailure> {
    if spec.pipeline().is_private() {
        return Err(AnalysisFailure::Failed(
            "--compare does not support a private analysis; compare without [privacy]".to_owned(),
        ));
    }
    let site_rows = site_rows(spec, source, options)?;
    let scored = site_rows.as_deref().map_or(ScoredRows::HeldOut, |rows| ScoredRows::for_sites(rows, 0));
    let (mut fits, mut overall) = (Vec::new(), Vec::new());
    for roles in scored.fits() {
        let (federated, sites) = fit(spec, source, options, roles, None)?;
        let compare = |(index, rows): (usize, &HeldOut)| {
            let scores = match fit(spec, source, options, roles, Some(index)) {
                Ok((alone, _)) => {
                    let shared = score(&federated, rows)?;
                    Ok([score(&alone, rows)?, shared.clone(), shared])
                }
                Err(error) => Err(error.to_string()),
            };
            Ok((rows.site.clone(), scores))
        };
        fits.push(sites.iter().enumerate().map(compare).collect::<Result<_, AnalysisFailure>>()?);
        if ContentSplit::for_run(spec).is_some() {
            add_groups(&mut overall, &score_folds(&federated, spec, source, roles)?);
        }
    }
    Ok(Comparison::new(&fits, scored, overall))
}

/// Scores a site's own exact fit, and then the private `model` of `spec`, on the rows that this run held out there.
///
/// # Errors
/// Fails if the table cannot be read, or the site cannot fit the model alone.
pub fn compare_private(
    model: &Predictor,
    spec: &RunSpec,
    source: &DataSource,
) -> Result<[Vec<EvaluationResult>; 2], AnalysisFailure> {
    let failed = |error: &dyn std::fmt::Display| AnalysisFailure::Failed(error.to_string());
    let PooledRows { people, cells: Cells::Private(TableColumns { mut values, .. }), .. } =
        PooledRows::read(spec, &source.for_run(spec, None)?)?
    else {
        return Err(failed(&"the analysis is not private"));
    };
    if let Some(people) = &people {
        data::bound_contributions(&mut values, people, spec::rows_per_person(spec));
    }
    let columns = spec::PlannedAnalysis::new(spec)?.context.columns;
    let rows = Columns::from_numbers(&columns, values.clone()).map_err(|error| failed(&error))?;
    let [training, held_out] = analyses::private_split(&rows).map(|rows| {
        values.iter().map(|column| rows.iter().map(|row| column[*row]).collect()).collect::<Vec<Vec<f64>>>()
    });

    // One site needs neither masks nor noise against itself.
    let mut exact =
        RunSpec { privacy: None, secure: None, cohort: spec::CohortSpec::default(), ..spec.clone() };
    exact.data.held_out = None;
    let exact = RunSpec::from_toml(&spec::project::to_run_file(&exact)?)?;
    let options = AnalysisOptions { sites: Some(1), ..AnalysisOptions::default() };
    let fitted = simulate_rows(&exact, source, options, &mut |_, _, rows| {
        rows.values[0].clone_from(&training);
        rows.identities[0] = RowIdentities { people: None, identifiers: analyses::Identifiers::new() };
    })?;
    let alone = fitted.report.model.ok_or_else(|| failed(&"the analysis has no model"))?;
    let alone = Predictor::from_json(alone.json()).map_err(|error| failed(&error))?;
    let held_out = HeldOut { columns, values: held_out, ..HeldOut::default() };
    Ok([score(&alone, &held_out)?, score(model, &held_out)?])
}

/// Counts the rows of each site, if the run divides them into folds.
fn site_rows(
    spec: &RunSpec,
    source: &DataSource,
    options: AnalysisOptions,
) -> Result<Option<Vec<usize>>, AnalysisFailure> {
    if ContentSplit::for_run(spec).is_none()
        || matches!(source, DataSource::Table(table) if table.test.is_some())
    {
        return Ok(None);
    }
    let sites = AnalysisTables::open(&source.for_run(spec, None)?)?.sites()?;
    let mut rows = vec![0; sites.names.len()];
    sites.of.iter().for_each(|site| rows[*site as usize] += 1);
    Ok(Some(options.sites.map_or(rows, |count| vec![sites.of.len() / count.max(1); count])))
}

/// Fits an analysis with `data.held_out` on all sites' rows, and scores it like [`Comparison::overall`].
///
/// # Errors
/// Fails if the analysis has no model that predicts a column.
pub fn score_analysis(
    spec: &RunSpec,
    source: &DataSource,
    scored: ScoredRows,
) -> Result<Vec<EvaluationResult>, AnalysisFailure> {
    // The sums are exact, so one site gives the model of any number.
    let options = AnalysisOptions { sites: Some(1), ..AnalysisOptions::default() };
    let mut overall = Vec::new();
    for roles in scored.fits() {
        let (model, _) = fit(spec, source, options, roles, None)?;
        add_groups(&mut overall, &score_folds(&model, spec, source, roles)?);
    }
    Ok(overall)
}

/// Scores a model on the rows that `data.held_out` holds out, in groups.
///
/// # Errors
/// Fails if the table cannot be read for the model.
pub fn score_held_out(
    model: &Predictor,
    spec: &RunSpec,
    source: &DataSource,
) -> Result<Vec<EvaluationResult>, AnalysisFailure> {
    score_folds(model, spec, source, FoldRoles::HELD_OUT)
}

/// Scores the rows in the order of their tables, so that the groups are those of a network.
fn score_folds(
    model: &Predictor,
    spec: &RunSpec,
    source: &DataSource,
    roles: FoldRoles,
) -> Result<Vec<EvaluationResult>, AnalysisFailure> {
    let source = &source.for_run(spec, None)?;
    let tables = AnalysisTables::open(source)?.with_test_rows(source)?;
    let (folds, people) = (tables.folds().unwrap_or_default(), tables.people()?);
    let columns: Vec<Column> = model.inputs().iter().chain([model.outcome()]).cloned().collect();
    let values = tables.into_columns(&columns.iter().map(schema_column).collect::<Vec<_>>())?.values;
    let outcomes = values.last().into_iter().flatten();
    let is_scored: Vec<bool> = folds
        .iter()
        .zip(outcomes)
        .map(|(fold, outcome)| roles.is_scored(*fold) && !outcome.is_nan())
        .collect();
    let values = values.iter().map(|column| select(column, &is_scored)).collect();
    let people = people.map(|people| select(&people, &is_scored));
    score(model, &HeldOut { columns, values, people, ..HeldOut::default() })
}

/// Describes a column of a model as a schema does.
pub fn schema_column(column: &Column) -> schema::Column {
    let kind = match column.kind.clone() {
        ColumnKind::Number { mean, std, unit } => schema::ColumnKind::Number { mean, std, unit },
        ColumnKind::YesNo => schema::ColumnKind::YesNo {},
        ColumnKind::Category { levels } => schema::ColumnKind::Category { values: levels },
    };
    schema::Column { name: column.name.clone(), kind }
}
