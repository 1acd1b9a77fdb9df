//! Compares the federated model with each client's own model and with a pooled one, on each client's held-out examples.

use super::{
    ClientRows, ClientShards, CustomModelInfo, CustomModelPool, SimulationError, SimulationSetup, client_name,
};
use crate::parallel::parallel_map;
use algorithms::Vector;
use data::Dataset;
use engine::Model;
use std::{ops::ControlFlow, sync::Arc};
use training::{
    EvaluateJob, EvaluationResult, TrainError, TrainJob,
    internal::{GROUPS, SiteComparison, measure_groups, row_groups, train_alone},
    local_run, model_for,
};

/// The most clients that are compared, because each trains a model.
const CLIENTS_MAX: usize = 100;

/// Trains and evaluates built-in and custom models alike.
enum Trainer<'a> {
    BuiltIn(Box<Model>),
    Custom(&'a CustomModelPool, &'a CustomModelInfo),
}

impl Trainer<'_> {
    fn train(
        &self,
        start: &EvaluateJob,
        client: usize,
        examples: &Dataset,
        rounds: u64,
        steps: u32,
    ) -> Result<EvaluateJob, TrainError> {
        let (name, rows) = (client_name(client), examples.rows());
        let go = &mut |_| ControlFlow::Continue(());
        train_alone(start.clone(), rounds, steps, &mut |job: &TrainJob| match self {
            Self::BuiltIn(model) => local_run(model, examples, job, &name, go),
            Self::Custom(pool, info) => {
                pool.train(info, job, ClientRows { name: &name, number: client, rows: &rows }, go)
            }
        })
    }

    /// Evaluates on a client's `held_out` examples. `shard` identifies the client's own data set, if it has one.
    fn measure(
        &self,
        job: &EvaluateJob,
        shard: &Dataset,
        held_out: &Dataset,
    ) -> Result<Vec<EvaluationResult>, TrainError> {
        match self {
            Self::BuiltIn(model) => measure_groups(model, held_out, &job.model, GROUPS),
            Self::Custom(pool, info) => {
                let (number, rows) = info.held_out_rows(shard, held_out);
                let measure = |group: &Vec<usize>| {
                    pool.evaluate_rows(job, number, &group.iter().map(|at| rows[*at]).collect::<Vec<_>>())
                };
                row_groups(rows.len(), None, GROUPS).iter().map(measure).collect()
            }
        }
    }
}

/// Compares the `federated` weights and buffers, which took `rounds` rounds, at each client.
///
/// # Errors
/// Fails if there are too many clients or too few held-out examples, or if training fails.
pub fn compare_clients(
    setup: &SimulationSetup,
    federated: Vector,
    buffers: Option<Vector>,
    rounds: u64,
) -> Result<Vec<SiteComparison>, SimulationError> {
    let SimulationSetup { spec, clients, train, .. } = setup;
    if *clients > CLIENTS_MAX {
        return Err(SimulationError::Setup(format!(
            "--compare trains a model at each client, and allows {CLIENTS_MAX} clients; this run has {clients}"
        )));
    }
    let failed = |error: TrainError| SimulationError::Failed(format!("--compare: {error}"));
    let shards = ClientShards::from_spec(spec, train, *clients)?;
    let held_out = setup.test.as_ref().and_then(|test| ClientShards::divide_held_out(setup, test));
    let (trainer, model, first_buffers) = if let Some((pool, info)) = setup.own.as_deref() {
        (
            Trainer::Custom(pool, info),
            Arc::clone(&info.initial),
            buffers.as_ref().map(|_| Arc::clone(&info.buffers)),
        )
    } else {
        let model = model_for(spec, train).map_err(failed)?.with_placement(&setup.placement);
        let weights = Arc::new(model.initial_weights(spec.seed));
        (Trainer::BuiltIn(Box::new(model)), weights, None)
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
    let pooled = (!has_own_data)
        .then(|| trainer.train(&start, 0, train, rounds, *clients as u32))
        .transpose()
        .map_err(failed)?;
    let compare = |client: usize| {
        let shard = shards.shard(client);
        let examples = held_out.as_ref().zip(setup.test.as_ref()).map_or_else(
            || train.subset(&[]),
            |(divided, test)| shards.held_out(spec, client, test, divided),
        );
        let measure = |job: &EvaluateJob| trainer.measure(job, &shard, &examples);
        let alone = measure(&trainer.train(&start, client, &shard, rounds, 1)?)?;
        let pooled = pooled.as_ref().map(measure).transpose()?.unwrap_or_default();
        let name = Some(shards.names(client).join(" + ")).filter(|name| !name.is_empty() && !has_own_data);
        Ok(SiteComparison::new(
            &name.unwrap_or_else(|| client_name(client)),
            [&alone, &measure(&federated)?, &pooled],
        ))
    };
    parallel_map(setup.threads, *clients, compare).into_iter().collect::<Result<_, _>>().map_err(failed)
}
