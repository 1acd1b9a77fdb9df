//! Jobs before a run's first round: uploading the initial weights of a custom model, and describing the data.
//!
//! The coordinator knows only a custom model's name. The upload header describes its tensors, and the payload
//! holds its weights.

use super::{
    BlockingTrainer, Checked, Contents, DataDescriber, JobChannel, JobError, JobPermit, PendingDisclosure,
    digest_of, unless_cancelled,
};
use crate::{
    driver::{masked_schema::PendingSchema, secure::MaskingHandle},
    transfer::UploadOutcome,
};
use algorithms::Vector;
use proto::{
    limits::MESSAGE_BYTES,
    model::{InitialModelData, ModelParts},
    signature::{SignedWeights, weights_digest},
    v1::{self, DeclineReason, Phase, worker_message::Body},
};
use site::{
    admission::JobKind,
    disclosures::DisclosureKind,
    message::{Assignment, RunSetupRequest},
    trainers::initial_weights::first_model,
};
use spec::{
    names::WorkerName,
    schema::masked::{self, SchemaOffer},
};
use std::sync::Arc;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// Creates the initial weights with the trainer and uploads them.
pub(super) async fn upload_weights(
    trainer: &mut BlockingTrainer,
    line: &mut JobChannel,
    worker: &WorkerName,
    order: &RunSetupRequest,
    permit: &JobPermit,
    cancel: &CancellationToken,
) -> Result<(), JobError> {
    let RunSetupRequest { run, spec } = order;
    tracing::info!(%run, "the coordinator requested the initial weights");
    let (mut header, vectors) = first_model(trainer.open(run.clone(), Arc::clone(spec)).await?).offer();
    (header.run, header.worker) = (run.to_string(), worker.to_string());
    let bytes = vectors.values().map(|vector| vector.len() as u64 * 4).sum();
    let disclosure =
        PendingDisclosure::vectors(DisclosureKind::InitialWeights, bytes, digest_of(&header), None);
    let contents = Contents::without_figures("the model as it was created or loaded, before training");
    let upload = permit
        .release((header, vectors.values().map(proto::chunk::bytes_of).collect()), disclosure, contents)
        .await?;
    let mut reporter = line.reporter(run, 0, Phase::Uploading, tokio::time::Instant::now());
    let mut report = |done| reporter.report(done, bytes);
    let verdict = unless_cancelled(cancel, line.upload(upload, &mut report)).await??;
    if let UploadOutcome::Rejected { detail, .. } = verdict {
        tracing::warn!(%run, detail, "the coordinator rejected the initial weights");
    } else {
        tracing::info!(%run, bytes, "the run starts from this worker's weights");
    }
    Ok(())
}

/// Sends a description of this worker's data to the coordinator, or the noised scales of a private run.
pub(super) async fn describe(
    trainer: &mut BlockingTrainer,
    descriptions: &DataDescriber,
    line: &mut JobChannel,
    masking: Option<&MaskingHandle>,
    order: &RunSetupRequest,
    permit: &JobPermit,
    cancel: &CancellationToken,
) -> Result<(), JobError> {
    check_memory(trainer, permit).await?;
    let message = |sites| Body::Description(v1::DataDescription { run: order.run.to_string(), sites });
    let released = if permit.plan.pipeline().is_private() {
        let (scales, contents, spent) = trainer.survey(permit).await?;
        let disclosure = PendingDisclosure::statistics(&scales, spent);
        permit.release(message(scales), disclosure, contents).await?
    } else {
        description(descriptions, permit, masking, cancel, message).await?
    };
    if permit.plan.pipeline().is_analysis() {
        let run = order.run.clone();
        trainer.with_tables(move |tables| Ok(tables.described.insert(run))).await?;
    }
    line.send(released, cancel).await;
    Ok(())
}

/// Describes the data of a site that has joined after the negotiation, so that it is compared with the others. The job
/// needs the same permission as it did then. Without it, the site trains, and the summary lists the check as skipped.
pub(super) async fn describe_late(
    runner: &mut super::JobRunner,
    order: &Assignment,
    cancel: &CancellationToken,
) {
    let (run, super::JobRunner { gateway, descriptions, line, described, .. }) = (&order.run, runner);
    let is_same_run = |spec: &&Arc<_>| proto::approval::covers(spec, &order.spec);
    let Some(spec) = order.unnegotiated.as_ref().filter(is_same_run).filter(|_| !described.contains(run))
    else {
        return;
    };
    let sent = async {
        let permit = gateway.admit(run, 0, spec, JobKind::Schema)?;
        let message = |sites| Body::Description(v1::DataDescription { run: run.to_string(), sites });
        line.send(description(descriptions, &permit, None, cancel, message).await?, cancel).await;
        Ok::<_, JobError>(())
    };
    match sent.await {
        Err(JobError::Cancelled) => return,
        Err(error) => tracing::info!(%run, %error, "this site is not compared with the others"),
        Ok(()) => {}
    }
    described.insert(run.clone());
}

/// Checks that the run's data fits in memory, before it is opened.
pub(super) async fn check_memory(trainer: &mut BlockingTrainer, permit: &JobPermit) -> Result<(), JobError> {
    let spec = Arc::clone(permit.plan.spec());
    if permit.plan.pipeline().is_analysis() {
        trainer.with_tables(move |tables| tables.reserve_memory(&spec).map(drop)).await
    } else {
        // Describing images decodes them at the size that the run file asks for.
        trainer.announce(&permit.run, &spec).await
    }
}

/// Describes this worker's data, and releases the `message` that holds the description. For masked training, it has no
/// sums, which `masking` keeps for the next step.
pub(super) async fn description<T: Send + 'static>(
    descriptions: &DataDescriber,
    permit: &JobPermit,
    masking: Option<&MaskingHandle>,
    cancel: &CancellationToken,
    message: impl FnOnce(String) -> T,
) -> Result<Checked<T>, JobError> {
    let (descriptions, has_profiles) = (descriptions.clone(), descriptions.sends_profiles());
    let spec = Arc::clone(permit.plan.spec());
    let checking = permit.clone();
    let describing =
        spawn_blocking(move || checking.check_selection().and_then(|()| Ok(descriptions.describe(&spec)?)));
    let (mut sites, mut contents) =
        unless_cancelled(cancel, describing).await?.map_err(|_| JobError::Cancelled)??;
    if masked::is_needed(permit.plan.spec()) {
        let described: Vec<_> = serde_json::from_str(&sites).map_err(JobError::panicked)?;
        let nonce = proto::digest::Digest(identity::random()).to_string();
        sites = serde_json::json!(SchemaOffer::new(&described, nonce.clone(), has_profiles)).to_string();
        let pending =
            PendingSchema { permit: permit.clone(), nonce, sites: described, contents: contents.clone() };
        if let Some(masking) = masking {
            masking.offered_schemas().insert(permit.run.clone(), Arc::new(pending));
        }
        contents.notes =
            vec!["only names, types and frequent values; the sums are sent under masks".to_owned()];
    }
    if sites.len() > MESSAGE_BYTES / 2 {
        let detail = format!(
            "the description of {} is too large: {} bytes",
            permit.plan.spec().data.name,
            sites.len()
        );
        return Err(JobError::failed(DeclineReason::Data, detail));
    }
    let (disclosure, bytes) = (PendingDisclosure::text(DisclosureKind::Statistics, &sites), sites.len());
    let released = permit.release(message(sites), disclosure, contents).await?;
    tracing::info!(run = %permit.run, bytes, "sent the description of the data");
    Ok(released)
}

/// Refuses a run's initial model if the submitter signed another one.
pub(super) async fn check_signed_weights(
    trainer: &mut BlockingTrainer,
    permit: &JobPermit,
    model: &Vector,
    buffers: Option<&Vector>,
) -> Result<(), JobError> {
    let Some(signed) = permit.signed_weights()? else { return Ok(()) };
    let spec = permit.plan.spec();
    let own = match spec.external() {
        Some(custom) => {
            let parts = ModelParts {
                tensors: custom.tensors.clone(),
                buffers: custom.buffers.clone(),
                ..ModelParts::default()
            };
            InitialModelData { parts, ..InitialModelData::default() }
        }
        None => first_model(trainer.open(permit.run.clone(), Arc::clone(spec)).await?),
    };
    let (model, buffers) = (Arc::clone(model), buffers.cloned().unwrap_or_default());
    let matches = spawn_blocking(move || match signed {
        SignedWeights::Seed => own.weights == *model,
        _ => {
            weights_digest(&[(&own.parts.tensors, &model), (&own.parts.buffers, &buffers)])
                .map(SignedWeights::Digest)
                == Some(signed)
        }
    });
    if matches.await.map_err(|_| JobError::Cancelled)? {
        return Ok(());
    }
    Err(permit.refuse_weights(signed))
}

/// Reports what a custom model's checks have found during a job, which may be the run's last.
pub(super) async fn report_findings(
    runner: &mut super::JobRunner,
    permit: &JobPermit,
    cancel: &CancellationToken,
) -> Result<(), JobError> {
    let has_checks = site::facts::has_own_code(permit.plan.spec());
    if has_checks && runner.sent_facts.contains_key(&permit.run) {
        report_facts(runner, permit, cancel).await?;
    }
    Ok(())
}

/// Reports the site's facts, once for each run and after each change.
pub(super) async fn report_facts(
    runner: &mut super::JobRunner,
    permit: &JobPermit,
    cancel: &CancellationToken,
) -> Result<(), JobError> {
    let sent = runner.sent_facts.get(&permit.run).cloned();
    if let Some(facts) = runner.trainer.facts(permit.clone(), sent).await? {
        let sent = runner.line.report_facts(permit, facts, cancel).await;
        runner.sent_facts.insert(permit.run.clone(), sent);
    }
    Ok(())
}
