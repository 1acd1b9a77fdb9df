//! Jobs before a run's first round: uploading the initial weights of a custom model, and describing the data.
//!
//! The coordinator knows only a custom model's name. The upload header describes its tensors, and the payload
//! holds its weights.

use super::{BlockingTrainer, Descriptions, Ended, Permit, Release, Reporter, digest_of, tell, unless};
use crate::{
    disclosures::DisclosureKind,
    message::Opening,
    transfer::{Line, Offer, Verdict, upload},
};
use proto::{
    limits::MESSAGE_BYTES,
    model::{FirstModel, ModelParts, Tensors},
    names::WorkerName,
    v1::{self, DeclineReason, Phase, worker_message::Body},
};
use std::sync::Arc;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use training::Opened;

/// Creates the initial weights with the trainer and uploads them.
pub(super) async fn upload_weights(
    trainer: &mut BlockingTrainer,
    line: &mut Line,
    worker: &WorkerName,
    order: &Opening,
    permit: &Permit,
    cancel: &CancellationToken,
) -> Result<(), Ended> {
    let Opening { run, spec } = order;
    tracing::info!(%run, "the coordinator requested the initial weights");
    let (mut header, vectors) = first_model(trainer.open(run.clone(), Arc::clone(spec)).await?).offer();
    (header.run, header.worker) = (run.to_string(), worker.to_string());
    let bytes = vectors.values().map(|vector| vector.len() as u64 * 4).sum();
    permit.record(Release::vectors(DisclosureKind::InitialWeights, bytes, digest_of(&header), None)).await?;
    let mut reporter = Reporter::new(line, run, 0, Phase::Uploading, tokio::time::Instant::now());
    let mut report = |done| reporter.report(done, bytes);
    let offer = Offer { header, vectors };
    let verdict = unless(cancel, upload(line, &offer, &mut report)).await??;
    if let Verdict::Rejected { detail, .. } = verdict {
        tracing::warn!(%run, detail, "the coordinator rejected the initial weights");
    } else {
        tracing::info!(%run, bytes, "the run starts from this worker's weights");
    }
    Ok(())
}

/// Sends a description of this worker's data to the coordinator.
pub(super) async fn describe(
    trainer: &mut BlockingTrainer,
    descriptions: &Descriptions,
    line: &mut Line,
    order: &Opening,
    permit: &Permit,
    cancel: &CancellationToken,
) -> Result<(), Ended> {
    // Describing images decodes them at the size that the run file asks for.
    trainer.announce(&order.run, &order.spec).await?;
    let descriptions = descriptions.clone();
    let spec = Arc::clone(&order.spec);
    let telling = spawn_blocking(move || descriptions.tell(&spec.data_to_read()));
    let sites = unless(cancel, telling).await?.map_err(|_| Ended::Cancelled)??;
    if sites.len() > MESSAGE_BYTES / 2 {
        let detail =
            format!("the description of {} is too large: {} bytes", order.spec.data.name, sites.len());
        return Err(Ended::Failed(DeclineReason::Data, detail));
    }
    permit.record(Release::text(DisclosureKind::Statistics, &sites)).await?;
    tracing::info!(run = %order.run, bytes = sites.len(), "sent the names, kinds and sums of the data");
    let told = v1::DataDescription { run: order.run.to_string(), sites };
    tell(line, Body::Description(told), cancel).await;
    Ok(())
}

fn first_model(opened: Opened) -> FirstModel {
    let named = |tensors: Vec<(String, Vec<u64>)>| -> Tensors {
        let extents = |shape: Vec<u64>| shape.into_iter().map(|extent| extent as usize).collect();
        tensors.into_iter().map(|(name, shape)| (name, extents(shape))).collect()
    };
    let Opened { tensors, initial, buffers, first_buffers, frozen, .. } = opened;
    let parts =
        ModelParts { tensors: named(tensors), buffers: named(buffers), frozen, ..ModelParts::default() };
    FirstModel { parts, weights: initial, buffers: first_buffers, ..FirstModel::default() }
}
