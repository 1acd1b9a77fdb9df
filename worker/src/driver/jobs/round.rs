//! The job of one round. It matches on the kind of run once, to compute an update or an answer. Both are then charged,
//! recorded and uploaded in the same way.

use super::{
    Contents, EncodedUpload, JobError, JobPermit, JobRunner, blocking_trainer::NextStep, confirmation,
};
use algorithms::Algorithm;
use data::Split;
use proto::{
    chunk::bytes_of,
    v1::{DeclineReason, ElementType},
};
use site::{
    client_state::PendingUpload,
    disclosures::DisclosureKind,
    message::{self, Assignment},
};
use spec::plan::RunKind;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// A result that has passed the site's checks, and what its upload needs to know about the kind of run.
pub(super) struct RoundResult {
    pub(super) pending: PendingUpload,
    pub(super) contents: Contents,
    pub(super) kind: DisclosureKind,
    /// The element type of an upload without masks.
    element: ElementType,
    /// The length of the model, for masks and privacy accounting. It is 0 where neither needs it.
    pub(super) parameters: usize,
    /// The algorithm that encodes the vectors as integers. An answer consists of integers already.
    pub(super) algorithm: Option<Arc<dyn Algorithm>>,
    /// Whether every round must have the same masking group, because the difference of two sums would reveal a site.
    pub(super) pins_members: bool,
}

pub(super) async fn run(
    runner: &mut JobRunner,
    order: &Assignment,
    permit: &JobPermit,
    cancel: &CancellationToken,
) -> Result<(), JobError> {
    let Assignment { run, round, .. } = order;
    let plan = &permit.plan;
    let algorithm = plan.algorithm().map_or(plan.kind().name(), |_| &order.spec.algorithm.kind);
    tracing::info!(%run, round, algorithm, "assigned");
    runner.select_snapshot(permit, order.committed.is_some(), cancel).await?;
    confirmation::stop_if_asked_for_queries(&mut runner.trainer, order, permit).await?;
    let result = match plan.kind() {
        RunKind::Training(algorithm) => compute_update(runner, order, algorithm, permit, cancel).await?,
        RunKind::Analysis(_) => compute_answer(runner, order, permit, cancel).await?,
        other => {
            let detail = format!("a run of the kind `{}` has no rounds to upload", other.name());
            return Err(JobError::declined(DeclineReason::Spec, detail));
        }
    };
    let Some(result) = result else {
        tracing::info!(%run, round, "nothing to do: this round's update was already accepted");
        return Ok(());
    };
    if plan.pipeline().is_masked() {
        return runner.upload_masked(order, result, permit, cancel).await;
    }
    let spent = runner.trainer.charge(order, plan, &result).await?;
    let RoundResult { pending, contents, kind, element, .. } = result;
    let header = message::upload_header(run, &runner.worker, &pending, element);
    let parts = pending.upload.values().map(bytes_of).collect();
    let upload = EncodedUpload { header, parts, basis: pending.basis, spent, contents, kind };
    runner.record_and_upload(run, upload, permit, cancel).await
}

/// Trains, or takes the stored update. Returns `None` if the coordinator has accepted it already.
async fn compute_update(
    runner: &mut JobRunner,
    order: &Assignment,
    algorithm: &Arc<dyn Algorithm>,
    permit: &JobPermit,
    cancel: &CancellationToken,
) -> Result<Option<RoundResult>, JobError> {
    let plan = &permit.plan;
    let pending = match runner.trainer.next(order, plan.has_client_state(algorithm.as_ref())).await? {
        NextStep::Counted => return Ok(None),
        NextStep::Offer(pending) => pending,
        NextStep::Train(state) => runner.train_locally(order, algorithm, state, permit, cancel).await?,
    };
    let contents = runner.trainer.describe_update(permit, &pending).await?;
    super::run_setup::report_findings(runner, permit, cancel).await?;
    let parameters = if plan.pipeline().is_masked() {
        runner.trainer.load_data(permit, Split::Train).await?
    } else if plan.charges_workers() {
        runner.trainer.model_length(permit).await?
    } else {
        0
    };
    Ok(Some(RoundResult {
        pending,
        contents,
        kind: DisclosureKind::Update,
        element: if plan.packs_uploads() { ElementType::Packed } else { ElementType::F32 },
        parameters,
        algorithm: Some(Arc::clone(algorithm)),
        pins_members: false,
    }))
}

/// Like [`compute_update`], for a question of an analysis.
async fn compute_answer(
    runner: &mut JobRunner,
    order: &Assignment,
    permit: &JobPermit,
    cancel: &CancellationToken,
) -> Result<Option<RoundResult>, JobError> {
    let pending = match runner.trainer.next(order, false).await? {
        NextStep::Counted => return Ok(None),
        NextStep::Offer(pending) => pending,
        NextStep::Train(_) => {
            let pending = runner.answer_locally(order, &permit.plan, cancel).await?;
            super::run_setup::report_facts(runner, permit, cancel).await?;
            pending
        }
    };
    Ok(Some(RoundResult {
        pending,
        contents: runner.trainer.describe_answer(order, permit).await?,
        kind: DisclosureKind::Answer,
        element: ElementType::Sum,
        parameters: 0,
        algorithm: None,
        pins_members: true,
    }))
}
