//! Estimates a job's memory before allocating it, and rejects jobs that exceed the site's limit.
//!
//! A failed allocation aborts the process, and the kernel kills a process that exceeds its control group's
//! limit. Neither can be caught, so the requirement is computed first. The estimate covers both training and
//! evaluation. Counts are floating-point numbers, because a run file's dimensions may overflow an integer.

use crate::{TrainError, engine_trainer::EVALUATION_BATCH};
use algorithms::{
    Algorithm, MODEL, Vectors,
    local::{LocalUpdateRule, Probe},
};
use data::{DataInfo, MemoryFootprint};
use engine::{ModelFootprint, WorkloadShape};
use privacy::spec::MechanismKind;
use spec::{ImageSize, ModelSpec, RunSpec};
use std::sync::Arc;

/// Size of an `f32` in bytes.
const SCALAR: f64 = 4.0;
/// Model-sized vectors that every round holds: the received model, the previous model's allocation, the
/// weights and the gradient.
const BASE_VECTORS: f64 = 4.0;
/// Records whose clipped gradients DP-SGD computes in one call.
const DP_SGD_GROUP: usize = 64;
/// Largest parameter count for which the algorithm's vector lengths are computed. No machine can hold a
/// larger model.
const LARGEST_MODEL: f64 = (1_u64 << 48) as f64;
/// Bytes of a record's indices while an epoch is shuffled or a split is partitioned.
const RECORD_INDICES: f64 = 24.0;
/// Bytes per example in a precomputed list of mini-batches: its index, plus its JSON encoding or its GPU
/// augmentation parameters.
const PLANNED_EXAMPLE: f64 = 64.0;
/// Overhead in bytes of one mini-batch in that list, excluding its examples.
const PLANNED_BATCH: f64 = 96.0;
/// What reduces the memory of an analysis.
const SMALLER_ANALYSIS: &str = "fewer `analysis.columns`";

/// Inputs of a memory estimate that do not come from the run file.
#[derive(Debug, Clone, PartialEq)]
pub struct Workload {
    /// Shape of an example.
    pub info: DataInfo,
    /// Size of the site's data.
    pub data: MemoryFootprint,
    /// Number of training threads.
    pub threads: usize,
}

impl Workload {
    /// Returns the smallest workload that a run file allows: one record on one thread. Dimensions that depend
    /// on the site's data take their minimum.
    pub fn smallest(spec: &RunSpec) -> Self {
        let sequence = spec.data.sequence;
        let reads_text = matches!(spec.model, ModelSpec::CharLstm { .. } | ModelSpec::CharGpt { .. });
        let info = match spec.data.schema.as_ref().map(DataInfo::from_schema) {
            Some(DataInfo::Text { vocabulary, .. }) => DataInfo::Text { vocabulary, sequence },
            Some(info) => info,
            None if reads_text => DataInfo::Text { vocabulary: 1, sequence },
            None => {
                let (height, width) = spec.data.size.map_or((1, 1), ImageSize::rows_and_columns);
                DataInfo::Images { channels: 1, height, width, classes: 1 }
            }
        };
        Self { info, data: MemoryFootprint { records: 1, ..MemoryFootprint::default() }, threads: 1 }
    }
}

/// Estimates the peak memory of a job of this run, in bytes.
pub fn estimate(spec: &RunSpec, workload: &Workload) -> u64 {
    let Workload { info, data, threads } = workload;
    if spec.pipeline().is_analysis() {
        return crate::site_analysis::estimate_memory(spec, data);
    }
    let model = ModelFootprint::new(&spec.model, info);
    let records = data.records.max(1) as f64;
    let is_clipped = has_dp_sgd(spec);
    let largest_batch = spec.local.growth.map_or(spec.local.batch, |growth| growth.max());
    let batch = records.min(if is_clipped { DP_SGD_GROUP } else { largest_batch } as f64);
    let evaluated = records.min(EVALUATION_BATCH as f64);
    let passes = WorkloadShape {
        batch: (batch / spec.local.accumulate.max(1) as f64).ceil(),
        evaluation_batch: evaluated,
        threads: *threads,
        is_clipped,
        has_varying_batches: is_clipped || spec.local.growth.is_some(),
    };
    // Logits of a batch, and two confusion matrices of 64-bit counts with their report.
    let details = if spec.evaluation.details {
        2.0 * evaluated * model.outputs + 6.0 * classes(info).powi(2)
    } else {
        0.0
    };
    let scalars = vector_scalars(spec, model.parameters)
        + model.working_scalars(passes)
        + batch.max(evaluated) * model.inputs
        + details;
    // The conversion saturates.
    (scalars * SCALAR + records * RECORD_INDICES + data.stored as f64 + data.loading as f64).min(f64::MAX)
        as u64
}

/// Rejects a run that exceeds `limit` bytes on any data. The result and its message depend only on the run
/// file and the limit.
///
/// # Errors
/// Returns [`TrainError::Model`] with the required memory and the limit.
pub fn check_run(spec: &RunSpec, limit: u64) -> Result<(), TrainError> {
    let need = estimate(spec, &Workload::smallest(spec));
    if need <= limit {
        return Ok(());
    }
    let advice =
        if spec.pipeline().is_analysis() { SMALLER_ANALYSIS } else { "a smaller model or smaller inputs" };
    Err(TrainError::Model(format!(
        "this run needs at least {} of memory, but `policy.memory` allows {} at this worker; use {advice}, \
         or ask the site's owner to raise the limit",
        format_bytes(need),
        format_bytes(limit)
    )))
}

/// Rejects a run that exceeds `limit` bytes on the site's data, and otherwise returns its estimate.
///
/// # Errors
/// Returns [`TrainError::Data`], because the estimate reveals the approximate size of the data.
pub fn check_workload(spec: &RunSpec, workload: &Workload, limit: u64) -> Result<u64, TrainError> {
    let need = estimate(spec, workload);
    if need <= limit {
        return Ok(need);
    }
    let advice = if spec.pipeline().is_analysis() {
        SMALLER_ANALYSIS
    } else {
        "fewer or smaller inputs, a smaller `local.batch` or a smaller model"
    };
    Err(TrainError::Data(format!(
        "this run needs about {} of memory on data set `{}`, but `policy.memory` allows {} at this worker; use \
         {advice}, or ask the site's owner to raise the limit",
        format_bytes(need),
        spec.data.name,
        format_bytes(limit)
    )))
}

/// Refuses a local run whose mini-batches are all listed before its first step, as for a GPU or a custom training loop,
/// if the list exceeds `limit` bytes.
///
/// # Errors
/// [`TrainError::Data`], because the length of an epoch depends on the number of examples.
pub fn check_planned_batches(
    spec: &RunSpec,
    round: u64,
    examples: usize,
    limit: u64,
) -> Result<(), TrainError> {
    let steps = f64::from(crate::steps_due(spec, round, examples));
    let need = (steps * (spec.batch(round).min(examples) as f64 * PLANNED_EXAMPLE + PLANNED_BATCH)) as u64;
    if need <= limit {
        return Ok(());
    }
    Err(TrainError::Data(format!(
        "the mini-batches of one round need about {} of memory, but `policy.memory` allows {} at this worker; use fewer \
         `local.steps` or `local.epochs`",
        format_bytes(need),
        format_bytes(limit)
    )))
}

/// Rejects a custom model with `scalars` parameters and buffers if the worker's copies would exceed `limit`
/// bytes. [`check_run`] cannot do this, because a run lists no tensors until its model is opened.
pub(crate) fn check_custom_model(name: &str, scalars: f64, limit: u64) -> Result<(), String> {
    let need = (scalars * BASE_VECTORS * SCALAR) as u64;
    if need <= limit {
        return Ok(());
    }
    Err(format!(
        "model `{name}` needs at least {} of memory with this run's options, but `policy.memory` allows {} at this \
         worker; use a smaller model, or ask the site's owner to raise the limit",
        format_bytes(need),
        format_bytes(limit)
    ))
}

/// Returns whether the run trains with DP-SGD.
pub(crate) fn has_dp_sgd(spec: &RunSpec) -> bool {
    spec.privacy.as_ref().is_some_and(|privacy| privacy.mechanism() == MechanismKind::DpSgd)
}

fn classes(info: &DataInfo) -> f64 {
    match *info {
        DataInfo::Images { classes, .. } | DataInfo::Features { classes, .. } => classes as f64,
        DataInfo::Text { vocabulary, .. } => vocabulary as f64,
        DataInfo::Quantity { .. } => 0.0,
    }
}

/// Returns the total length of all vectors that a round holds for a model with `parameters` parameters.
fn vector_scalars(spec: &RunSpec, parameters: f64) -> f64 {
    // An invalid algorithm is refused where the run file is validated.
    let (Ok(algorithm), true) = (spec.algorithm.make(), parameters <= LARGEST_MODEL) else {
        return BASE_VECTORS * parameters;
    };
    let algorithm = algorithm.as_ref();
    let length = parameters as usize;
    let received: f64 = received_names(algorithm).map(|name| algorithm.length_of(name, length) as f64).sum();
    let upload: f64 = algorithm.upload(length).iter().map(|(_, length)| *length as f64).sum();
    let sent: f64 = spec.upload(algorithm, length).iter().map(|(_, length)| *length as f64).sum();
    let optional = [
        (spec.local.accumulate > 1, parameters),
        // The two points at which the loss is measured, and the direction between them.
        (spec.local.estimate.is_some(), 3.0 * parameters),
        // The gradient sum in 64-bit precision.
        (has_dp_sgd(spec), 2.0 * parameters),
        // The merged model, and the personal part in the present and the next client state.
        (spec.has_personal_models(algorithm), 3.0 * parameters),
        // Compressed and decoded values, the error, the current and next residuals, and the compressor's
        // indices.
        (spec.packs_uploads(), 6.0 * upload),
        // The upload as 64-bit integers on the noise's grid.
        (spec.has_local_noise(), 2.0 * upload),
        // The padded and rotated upload, its integers, and the result.
        (spec.has_noise_shares(), 5.0 * sent),
        // Masked integers of up to 64 bits.
        (spec.pipeline().is_masked(), 2.0 * sent),
    ];
    let optional: f64 = optional.iter().filter(|(is_used, _)| *is_used).map(|(_, scalars)| scalars).sum();
    (BASE_VECTORS + algorithm_vectors(spec, algorithm)) * parameters + received + upload + optional
}

/// Returns the names of the vectors that a worker receives in addition to the model.
fn received_names(algorithm: &dyn Algorithm) -> impl Iterator<Item = &'static str> {
    algorithm.down().iter().copied().chain(algorithm.recalled().iter().map(|(_, name)| *name))
}

/// Number of model-sized vectors in the algorithm's local plan, its optimizer and its client state.
fn algorithm_vectors(spec: &RunSpec, algorithm: &dyn Algorithm) -> f64 {
    // A one-parameter model is enough to determine the plan's structure.
    let received: Vectors =
        received_names(algorithm).chain([MODEL]).map(|name| (name.to_owned(), Arc::new(vec![0.0]))).collect();
    let plan = spec.with_optimizer(algorithm.plan(&received, &Vectors::new()));
    let probe = match plan.probe {
        Probe::Here => 0,
        Probe::Ascent { .. } => 1,
        Probe::Fixed(_) | Probe::Merged { .. } => 2,
        Probe::Dynamic { .. } => 3,
    };
    let optimizer = match plan.update {
        LocalUpdateRule::Sgd | LocalUpdateRule::Sparse { .. } | LocalUpdateRule::Own(_) => 0,
        LocalUpdateRule::HeavyBall { .. } | LocalUpdateRule::Nesterov { .. } => 1,
        LocalUpdateRule::Adam { .. } => 2,
        LocalUpdateRule::Amsgrad { .. } => 3,
    };
    let state = match spec.algorithm.program() {
        // Each formula output is a vector. Stored vectors exist twice, as the current and the next state.
        Some(program) => {
            let formulas = [&program.plan, &program.finish].into_iter().chain(&program.step);
            2 + formulas.map(|formulas| formulas.out.len() + 2 * formulas.keep.len()).sum::<usize>()
        }
        // Five vectors in each of the current and next states, and the upload that is sent during training.
        None if algorithm.overlaps() => 12,
        // Up to two vectors in each of the current and next states, plus the corrections that later rounds
        // derive from them.
        None if algorithm.has_client_state() => 6,
        None if received.len() > 1 => 2,
        None => 0,
    };
    (probe + optimizer + state) as f64
}

/// Formats a byte count in kB, MB, GB or TB.
fn format_bytes(bytes: u64) -> String {
    let units = [("TB", 1e12), ("GB", 1e9), ("MB", 1e6)];
    let (unit, size) = units.into_iter().find(|(_, size)| bytes as f64 >= *size).unwrap_or(("kB", 1e3));
    format!("{:.1} {unit}", bytes as f64 / size)
}
