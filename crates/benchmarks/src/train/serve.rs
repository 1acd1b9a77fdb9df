//! The subprocess side of the training benchmark, which runs steps on request and reports their timings.
//!
//! The protocol is the same as in `deploy/pytorch/step.py`. The process first writes a line that describes
//! itself. It then answers each step count on standard input with one line of JSON, until the input ends.

use super::cases::TrainCase;
use crate::{OnResult, process};
use algorithms::{
    Vector,
    local::{LocalPlan, LocalSteps, StepSettings},
};
use causes::CommandError;
use data::Dataset;
use engine::{
    Model,
    cuda::{BatchSchedule, DeviceJob, ParsePlacementError, Placement},
};
use serde_json::{Value, json};
use std::{io::BufRead, ops::ControlFlow, sync::Arc, thread, time::Instant};

/// Runs the protocol for the JSON-encoded case in `text`.
pub fn serve(text: &str, reply: OnResult<'_, Value>) -> Result<(), CommandError> {
    let case: TrainCase =
        serde_json::from_str(text).map_err(|error| CommandError::usage(format!("--serve: {error}")))?;
    let wrong = |error: ParsePlacementError| CommandError::usage(format!("--serve: {error}"));
    let choice = case.device.parse().map_err(wrong)?;
    let precision = case.precision.parse().map_err(wrong)?;
    let placement = Placement::open(choice, precision).map_err(CommandError::internal)?;
    let model = Model::new(&case.spec, &case.info)
        .map_err(|error| CommandError::usage(error.to_string()))?
        .with_threads(case.threads.into())
        .with_placement(&placement);
    if model.device().is_some() {
        return serve_gpu(&case, &model, reply);
    }
    let batch = case.batch();
    let start = Arc::new(model.initial_weights(1));
    let size = StepSettings { lr: 0.01, weight_decay: 0.0, clip: None, compat: false };
    let mut local_steps = LocalSteps::new(&start, &LocalPlan::default(), size);
    let me = std::process::id();
    let before = process::resident_memory(me).unwrap_or(0);
    process::reset_peak_memory();
    reply(json!({ "version": env!("CARGO_PKG_VERSION"), "parameters": model.parameters() }))?;
    for line in std::io::stdin().lock().lines() {
        let steps = number(line)?;
        let mut walls = Vec::with_capacity(steps);
        let mut loss = 0.0;
        let used = processor_ms();
        for _ in 0..steps {
            let started = Instant::now();
            loss = local_steps
                .step_on(&model, |w, gradient| {
                    model.gradient(w, &batch, gradient).map(|outcome| outcome.loss)
                })
                .map_err(|error| CommandError::internal(error.to_string()))?;
            walls.push(started.elapsed().as_secs_f64() * 1e3);
        }
        reply(json!({
            "wall_ms": walls,
            "processor_ms": processor_ms() - used,
            "loss": loss,
            "memory_bytes": process::peak_memory(me).unwrap_or(0).saturating_sub(before),
        }))?;
    }
    Ok(())
}

/// Runs blocks of GPU steps with `threads` concurrent clients. Each client uploads and downloads its weights
/// once per block. The block's time is divided equally among its steps.
fn serve_gpu(case: &TrainCase, model: &Model, reply: OnResult<'_, Value>) -> Result<(), CommandError> {
    let batch = usize::from(case.batch);
    let clients = usize::from(case.threads);
    let examples = Dataset::random(&case.info, batch);
    let indices: Vec<usize> = (0..batch).collect();
    let plan = LocalPlan::default();
    let start = Arc::new(model.initial_weights(1));
    let mut weights = vec![start; clients];
    let size = StepSettings { lr: 0.01, weight_decay: 0.0, clip: None, compat: false };
    reply(json!({ "version": env!("CARGO_PKG_VERSION"), "parameters": model.parameters() }))?;
    for line in std::io::stdin().lock().lines() {
        let steps = number(line)?;
        let used = processor_ms();
        let batches = || {
            let mut batches = BatchSchedule::default();
            (0..steps).for_each(|_| batches.push(&examples, &indices, None));
            batches
        };
        let all: Vec<BatchSchedule> = weights.iter().map(|_| batches()).collect();
        let began = Instant::now();
        let run = |w: &Vector, batches| {
            let job = DeviceJob { examples: &examples, model: w, plan: &plan, size, batches, eager: false };
            let run = model.run_on_device(&job, &mut |_| ControlFlow::Continue(()));
            let run = run.ok_or_else(|| CommandError::internal("the model is not on a GPU"))?;
            run.map_err(CommandError::internal)?
                .ok_or_else(|| CommandError::internal("training was cancelled unexpectedly"))
        };
        let runs = thread::scope(|scope| {
            let started = weights.iter().zip(all).map(|(w, batches)| scope.spawn(|| run(w, batches)));
            let started: Vec<_> = started.collect();
            let ended = started.into_iter().map(|one| one.join().expect("a client does not panic"));
            ended.collect::<Result<Vec<_>, CommandError>>()
        })?;
        let share = began.elapsed().as_secs_f64() * 1e3 / (steps * clients) as f64;
        reply(json!({
            "wall_ms": vec![share; steps],
            "processor_ms": processor_ms() - used,
            "loss": runs.first().and_then(|(_, losses)| losses.last()),
            "memory_bytes": 0,
        }))?;
        weights = runs.into_iter().map(|(run, _)| Arc::new(run.end)).collect();
    }
    Ok(())
}

fn number(line: std::io::Result<String>) -> Result<usize, CommandError> {
    let line = line.map_err(|error| CommandError::internal(format!("cannot read stdin: {error}")))?;
    line.trim().parse().map_err(|_| CommandError::usage(format!("`{line}`: expected a number of steps")))
}

/// Returns the CPU time that this process has used on all threads, in milliseconds.
fn processor_ms() -> f64 {
    platform::system::own_cpu_seconds() * 1e3
}
