//! Compares the federated model with each client's own model and with a pooled one, on each client's held-out examples.

use super::{
    ClientRows, ClientShards, CustomModelInfo, CustomModelPool, SimulationError, SimulationSetup, client_name,
};
use crate::{
    cross_validation::{Comparison, FoldRoles, ScoredRows, SiteScores},
    parallel::parallel_map,
    replicas::ModelReplicas,
};
use algorithms::Vector;
use causes::{Code, Note};
use data::{DataSource, Dataset, table::loading::folds::load_folds};
use engine::{Model, load_safetensors};
use spec::{PartitionSpec, RunMode, held_out::ContentSplit};
use std::{ops::ControlFlow, sync::Arc};
use training::{
    EvaluateJob, EvaluationResult, LocalResult, TrainError, TrainJob,
    alone::{LoneRun, LoneSite},
    comparison::{GROUPS, add_groups, measure_groups, row_groups},
    local_run, model_for,
};

/// The most clients that are compared, because each trains a model.
const CLIENTS_MAX: usize = 100;

/// Trains and evaluates built-in and custom models alike.
enum Trainer<'a> {
    BuiltIn(Box<Model>, ModelReplicas),
    Custom(&'a CustomModelPool, &'a CustomModelInfo),
}

/// The examples of one client, or of all together.
struct Site<'a> {
    trainer: &'a Trainer<'a>,
    client: usize,
    train: &'a Dataset,
    held_out: &'a Dataset,
}

impl LoneSite for Site<'_> {
    fn train(&mut self, job: &TrainJob) -> Result<LocalResult, TrainError> {
        let name = client_name(self.client);
        let go = &mut |_| ControlFlow::Continue(());
        match self.trainer {
            Trainer::BuiltIn(first, replicas) => {
                replicas.with_least_busy(first, |model| local_run(model, self.train, job, &name, go))
            }
            Trainer::Custom(pool, info) => pool.train(
                info,
                job,
                ClientRows { name: &name, number: self.client, rows: &self.train.rows() },
                go,
            ),
        }
    }

    fn measure(&mut self, job: &EvaluateJob, groups: usize) -> Result<Vec<EvaluationResult>, TrainError> {
        match self.trainer {
            Trainer::BuiltIn(model, _) => measure_groups(model, self.held_out, &job.model, groups),
            Trainer::Custom(pool, info) => {
                let (number, rows) = info.held_out_rows(self.train, self.held_out);
                let measure = |group: &Vec<usize>| {
                    pool.evaluate_rows(job, number, &group.iter().map(|at| rows[*at]).collect::<Vec<_>>())
                };
                match (row_groups(rows.len(), None, groups).iter().map(measure).collect(), number) {
                    // A NumPy or Flower model evaluates only all of its rows.
                    (Err(TrainError::Model(_)), Some(number)) => Ok(vec![pool.evaluate_client(job, number)?]),
                    (results, _) => results,
                }
            }
        }
    }
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn failed(error: impl std::fmt::Display) -> SimulationError {
    SimulationError::Failed(format!("--compare: {error}"))
}

/// All rows of a run's table, with their folds.
struct FoldedTable(Dataset, Vec<u8>);

impl FoldedTable {
    /// Returns `None` unless the run has `data.held_out`, and the table has no `test`.
    fn load(setup: &SimulationSetup, table: &DataSource) -> Result<Option<Self>, SimulationError> {
        let Some(schema) = setup.train.schema() else { return Ok(None) };
        let folded = table.for_run(&setup.spec, None).and_then(|table| load_folds(&table, schema));
        Ok(folded.map_err(failed)?.map(|(rows, folds)| Self(rows, folds)))
    }

    /// Returns the setup of one fit, whose held-out rows are the validation fold, and the rows to score.
    fn divide(&self, setup: &SimulationSetup, roles: FoldRoles) -> (SimulationSetup, Dataset) {
        let Self(rows, folds) = self;
        let select = |is_selected: &dyn Fn(u8) -> bool| {
            rows.subset(&(0..folds.len()).filter(|row| is_selected(folds[*row])).collect::<Vec<_>>())
        };
        let train = select(&|fold| fold != roles.validation && !roles.is_scored(fold));
        let test = Some(select(&|fold| fold == roles.validation));
        (SimulationSetup { train, test, ..setup.clone() }, select(&|fold| roles.is_scored(fold)))
    }
}

/// Returns whether a run is small, and has the same sites whichever rows it trains on.
fn can_cross_validate(setup: &SimulationSetup) -> Result<bool, SimulationError> {
    let SimulationSetup { spec, clients, train, .. } = setup;
    let shards = ClientShards::from_spec(spec, train, *clients)?;
    let rows: Vec<usize> = (0..*clients).map(|client| shards.size(client)).collect();
    Ok(ScoredRows::for_sites(&rows, setup.test.as_ref().map_or(0, Dataset::len))
        == ScoredRows::CrossValidated
        && matches!(spec.data.partition, Some(PartitionSpec::Iid {} | PartitionSpec::Natural {}))
        && (0..*clients).all(|client| shards.names(client).len() <= 1)
        && spec.mode == RunMode::Federated
        && !spec.evaluation.matched)
}

/// Simulates a built-in model in a temporary folder. Returns the weights that the run would deliver, and its rounds.
fn train_federated(setup: &SimulationSetup) -> Result<(Vector, u64), SimulationError> {
    let folder = setup.folder.join(format!("comparison-{}", std::process::id()));
    let setup = SimulationSetup { folder, ..setup.clone() };
    // A folder that a killed process has left would be resumed.
    let _ = std::fs::remove_dir_all(&setup.folder);
    let outcome = super::run(&setup, &mut |_| ());
    let _ = std::fs::remove_dir_all(&setup.folder);
    let outcome = outcome?;
    let file = outcome.best.map_or(outcome.model, |best| best.model);
    let weights = load_safetensors(&model_for(&setup.spec, &setup.train).map_err(failed)?, &file);
    Ok((Arc::new(weights.map_err(failed)?), outcome.lines.len() as u64))
}

fn score_all_sites(
    setup: &SimulationSetup,
    weights: &[f32],
    scored: &Dataset,
) -> Result<Vec<EvaluationResult>, SimulationError> {
    model_for(&setup.spec, scored)
        .and_then(|model| measure_groups(&model, scored, weights, GROUPS))
        .map_err(failed)
}

/// Trains a built-in model with `data.held_out` on `table`, and scores it like [`Comparison::overall`].
///
/// # Errors
/// Fails if the table cannot be read, or if training fails.
pub fn score_training(
    setup: &SimulationSetup,
    table: &DataSource,
    scored: ScoredRows,
) -> Result<Vec<EvaluationResult>, SimulationError> {
    let folded = if scored == ScoredRows::CrossValidated { FoldedTable::load(setup, table)? } else { None };
    let fits: Vec<_> = match &folded {
        Some(folded) => scored.fits().into_iter().map(|roles| folded.divide(setup, roles)).collect(),
        None => setup.test.iter().map(|test| (setup.clone(), test.clone())).collect(),
    };
    let mut overall = Vec::new();
    for (setup, scored) in fits {
        add_groups(&mut overall, &score_all_sites(&setup, &train_federated(&setup)?.0, &scored)?);
    }
    Ok(overall)
}

/// Compares the `federated` weights and buffers, which took `rounds` rounds, at each client. If the run's `table` is given
/// and small, the run is instead trained again for cross-validation.
///
/// # Errors
/// Fails if there are too many clients or too few held-out examples, or if training fails.
pub fn compare_clients(
    setup: &SimulationSetup,
    federated: Vector,
    buffers: Option<Vector>,
    rounds: u64,
    table: Option<&DataSource>,
) -> Result<Comparison, SimulationError> {
    let SimulationSetup { spec, clients, train, .. } = setup;
    if *clients > CLIENTS_MAX {
        return Err(SimulationError::Setup(format!(
            "--compare trains a model at each client, and allows {CLIENTS_MAX} clients; this run has {clients}"
        )));
    }
    let is_table = train
        .schema()
        .is_some_and(|schema| matches!(schema.content(), spec::schema::SchemaContent::Table(_)));
    let has_folds = is_table && ContentSplit::for_run(spec).is_some();
    let folded = match table {
        Some(table) if has_folds && can_cross_validate(setup)? => FoldedTable::load(setup, table)?,
        _ => None,
    };
    let mut comparison = if let Some(folded) = folded {
        let (mut fits, mut overall) = (Vec::new(), Vec::new());
        for roles in ScoredRows::CrossValidated.fits() {
            let (setup, scored) = folded.divide(setup, roles);
            let (weights, rounds) = train_federated(&setup)?;
            add_groups(&mut overall, &score_all_sites(&setup, &weights, &scored)?);
            fits.push(score_clients(&setup, Some(&scored), weights, None, rounds)?);
        }
        Comparison::new(&fits, ScoredRows::CrossValidated, overall)
    } else {
        let test = setup.test.as_ref();
        let overall =
            test.filter(|_| has_folds).map(|test| score_all_sites(setup, &federated, test)).transpose()?;
        let sites = score_clients(setup, test, federated, buffers, rounds)?;
        Comparison::new(&[sites], ScoredRows::HeldOut, overall.unwrap_or_default())
    };
    let mismatches = train.notes().iter().filter(|note| note.is(Code::SetupMismatch));
    let left_out: Vec<&str> = mismatches.flat_map(Note::columns).map(String::as_str).collect();
    let trained = comparison.sites.iter_mut().filter(|site| !site.scores.is_empty());
    trained.for_each(|site| site.warn_about_columns(&left_out));
    Ok(comparison)
}

/// Trains each client alone and all together, and scores all models on each client's part of `scored`.
fn score_clients(
    setup: &SimulationSetup,
    scored: Option<&Dataset>,
    federated: Vector,
    buffers: Option<Vector>,
    rounds: u64,
) -> Result<Vec<SiteScores>, SimulationError> {
    let SimulationSetup { spec, clients, train, .. } = setup;
    let shards = ClientShards::from_spec(spec, train, *clients)?;
    let [held_out, scored] = [setup.test.as_ref(), scored]
        .map(|rows| rows.and_then(|rows| Some((rows, ClientShards::divide_held_out(setup, rows)?))));
    let (trainer, model, first_buffers) = if let Some((pool, info)) = setup.own.as_deref() {
        pool.start_again();
        (
            Trainer::Custom(pool, info),
            Arc::clone(&info.initial),
            buffers.as_ref().map(|_| Arc::clone(&info.buffers)),
        )
    } else {
        let model = model_for(spec, train).map_err(failed)?.with_placement(&setup.placement);
        let weights = Arc::new(model.initial_weights(spec.seed));
        let replicas = ModelReplicas::new(setup, &model)?;
        (Trainer::BuiltIn(Box::new(model), replicas), weights, None)
    };
    let start = EvaluateJob { spec: Arc::new(spec.clone()), model, buffers: first_buffers };
    let federated = EvaluateJob { model: federated, buffers, ..start.clone() };
    // A custom model with one data set for each client cannot train on all of them.
    let has_own_data = matches!(&trainer, Trainer::Custom(_, info) if info.data_index(train).is_some());
    if held_out.is_none() && !has_own_data {
        return Err(SimulationError::Setup(
            "--compare needs held-out examples at every client; simulate fewer clients".to_owned(),
        ));
    }
    let shapes: Vec<Vec<usize>> = match &trainer {
        Trainer::BuiltIn(model, _) => model.tensors().iter().map(|tensor| tensor.shape.clone()).collect(),
        Trainer::Custom(_, info) => info
            .spec
            .external()
            .into_iter()
            .flat_map(|own| &own.tensors)
            .map(|(_, shape)| shape.clone())
            .collect(),
    };
    let run = LoneRun { start: &start, shapes: &shapes, rounds, steps: 1 };
    let pooled = setup.test.as_ref().filter(|_| !has_own_data).map(|held_out| {
        let mut all = Site { trainer: &trainer, client: 0, train, held_out };
        LoneRun { steps: *clients as u32, ..run }.train(&client_name(0), &mut all)
    });
    let pooled = pooled.transpose().map_err(failed)?;
    let compare = |client: usize| {
        let shard = shards.shard(client);
        let [examples, scored] = [&held_out, &scored].map(|rows| {
            let own = rows.as_ref().map(|(rows, divided)| shards.held_out(spec, client, rows, divided));
            own.unwrap_or_else(|| train.subset(&[]))
        });
        let name = Some(shards.names(client).join(" + ")).filter(|name| !name.is_empty() && !has_own_data);
        let own = setup.own.as_deref().and_then(|(pool, info)| pool.site_name(info.data_index(&shard)?));
        let name = name.or(own.map(str::to_owned)).unwrap_or_else(|| client_name(client));
        let mut site = Site { trainer: &trainer, client, train: &shard, held_out: &examples };
        let alone = run.train(&client_name(client), &mut site);
        site.held_out = &scored;
        let alone = match alone {
            Ok(alone) => site.measure(&alone, GROUPS)?,
            Err(error) => return Ok((name, Err(error.to_string()))),
        };
        let pooled = pooled.as_ref().map(|job| site.measure(job, GROUPS)).transpose()?.unwrap_or_default();
        Ok::<_, TrainError>((name, Ok([alone, site.measure(&federated, GROUPS)?, pooled])))
    };
    parallel_map(setup.threads, *clients, compare).into_iter().collect::<Result<_, _>>().map_err(failed)
}
