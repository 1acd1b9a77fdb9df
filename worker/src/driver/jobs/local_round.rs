//! Computes a worker's pending upload for one round, on a blocking thread.

use super::{JobError, lookahead::TimedResult};
use algorithms::{Algorithm, MODEL, Vectors, compress::UploadCodec, personal::PersonalLayers};
use proto::digest::Digest;
use site::{
    client_state::{PendingUpload, UpdateMetadata},
    jobs::is_covered_by_noise,
    message::Assignment,
    results::SiteMetrics,
    spec_error,
};
use spec::{RunSpec, names::WorkerName};
use std::{ops::ControlFlow, sync::Arc, time::Duration};
use tokio::time::Instant;
use training::{
    ClientRound, ClientUpdate, LocalNoise, NoiseShareEncoder, PreparedUpload, ReportedMetadata, StepProgress,
    Train, TrainError, TrainJob, UploadPrivacy, clips_layers, generate_key,
};

/// The inputs of one training job.
pub(super) struct TrainingTask {
    pub(super) order: Assignment,
    pub(super) algorithm: Arc<dyn Algorithm>,
    pub(super) down: Vectors,
    pub(super) state: Vectors,
    /// The result of the local run, if it was computed during the transfers.
    pub(super) precomputed: Option<TimedResult>,
}

fn packing(
    engine: &mut dyn Train,
    spec: &RunSpec,
    algorithm: &dyn Algorithm,
) -> Result<Option<UploadCodec>, JobError> {
    if !spec.packs_uploads() {
        return Ok(None);
    }
    let tensors = engine.tensors(spec)?;
    spec.packing(algorithm, &tensors).map_err(spec_error)
}

/// Returns the layout of the model's personal tensors, if the run has any.
pub(super) fn personal_tensors(
    engine: &mut dyn Train,
    spec: &RunSpec,
) -> Result<Option<PersonalLayers>, JobError> {
    if spec.personal.is_none() {
        return Ok(None);
    }
    let tensors = engine.tensors(spec)?;
    spec.personal_tensors(&tensors).map_err(spec_error)
}

/// Trains and builds the upload. Also returns the exact metrics and the number of records used, which stay at the site.
pub(super) fn local_run(
    engine: &mut dyn Train,
    task: TrainingTask,
    worker: &WorkerName,
    private: Option<&LocalNoise>,
    report: &mut dyn FnMut(StepProgress) -> ControlFlow<()>,
) -> Result<(PendingUpload, SiteMetrics, Option<u64>), JobError> {
    let TrainingTask { order, algorithm, down, state, mut precomputed } = task;
    let basis = order.basis();
    let packing = packing(engine, &order.spec, algorithm.as_ref())?;
    let Assignment { round, lr, spec, clip_norm, .. } = order;
    let maker = NoiseShareEncoder::for_run(&spec, algorithm.as_ref(), down[MODEL].len())?;
    let layers = if clips_layers(&spec) { engine.layers(&spec)? } else { Vec::new() };
    let own = personal_tensors(engine, &spec)?;
    let key = generate_key()?.release(0);
    let privacy =
        UploadPrivacy { maker: maker.as_ref(), private, clip_norm, layers: &layers, key: &key, round };
    let client = ClientRound {
        spec: &spec,
        algorithm: algorithm.as_ref(),
        packing: packing.as_ref(),
        own: own.as_ref(),
        client: worker.as_str(),
        lr,
        privacy,
    };
    // Compute the digest in the same pass over memory as the finiteness check.
    let mut hasher = blake3::Hasher::new();
    let mut seen = |block: &[f32]| {
        hasher.update(bytemuck::cast_slice(block));
    };
    let mut trained_in = Duration::ZERO;
    let mut local = SiteMetrics::default();
    let mut used = None;
    let is_dp_sgd = private.is_some_and(|noise| noise.plan().noises_steps());

    let mut train = |job: &TrainJob| {
        let started = Instant::now();
        let (result, duration, records) = match precomputed.take() {
            Some((result, duration, records)) => (Ok(result), duration, records),
            None => (engine.train(job, report), started.elapsed(), engine.records_used()),
        };
        trained_in += duration;
        // The last local run trains the shared model.
        local = SiteMetrics::from_training(round, result.as_ref().ok());
        used = records;
        // DP-SGD does not measure the loss.
        local.train_loss = local.train_loss.filter(|_| !is_dp_sgd);
        match result {
            Err(error) if is_covered_by_noise(&spec, &error) => Err(TrainError::Training(error.to_string())),
            result => result,
        }
    };
    let ClientUpdate { vectors, told: reported, .. } = client.run(down, &state, &mut train, &mut seen)?;
    let PreparedUpload { payload, read, next } = vectors;
    read.into_values().filter_map(Arc::into_inner).for_each(|decoded| engine.reuse(decoded));
    // The training time would reveal the number of examples.
    let seconds = if privacy.is_non_private() { trained_in.as_secs_f64() } else { 0.0 };
    let ReportedMetadata { examples, steps, train_loss } = reported;
    let metadata = UpdateMetadata { examples, steps, lr, train_loss, seconds };
    let digest = Digest(*hasher.finalize().as_bytes());
    Ok((PendingUpload { round, basis, facts: metadata, digest, upload: payload, next }, local, used))
}
