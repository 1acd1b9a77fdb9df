//! The evaluation job of a run with `[secure]` or `[privacy]`. It sends an offer for a masked sum, or else noised sums.

use super::{Checked, JobError, JobPermit, JobRunner, limits};
use crate::driver::masked_scores::PendingScores;
use proto::{
    digest::Digest,
    score_sums::{PooledSums, SiteSums, SumPlan, task_digest},
    v1::{EvaluationReport, worker_message::Body},
};
use site::{
    message::EvaluationAssignment,
    noised_scores::{ChargedSums, NoisedEvaluation},
    scores,
};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

pub(super) async fn evaluate(
    runner: &mut JobRunner,
    order: &EvaluationAssignment,
    permit: &JobPermit,
    cancel: &CancellationToken,
) -> Result<Checked<Body>, JobError> {
    let pending = pending_scores(runner, order, permit, cancel).await?;
    tracing::info!(run = %order.run, round = order.round, "evaluated");
    let mut report = EvaluationReport::default();
    let Some(masking) = runner.masking.as_ref().filter(|_| permit.plan.pipeline().is_masked()) else {
        // Admission requires masks or noise.
        let SiteSums::Noised(_) = pending.sums else { return Err(JobError::Cancelled) };
        (report.sums, report.by_name) =
            (pending.sums.vector(&SumPlan::default()).unwrap_or_default(), runner.tells_scores);
        return pending.release(report, "noised metrics".to_owned()).await;
    };
    masking.offered_scores().insert(order.run.clone(), Arc::clone(&pending));
    let mut offer = pending.sums.offer(pending.nonce);
    offer.pooled = pending.pooled.as_ref().and_then(PooledSums::offer);
    report.sum_offer = serde_json::json!(offer).to_string();
    let parts: Vec<&str> = ["offer for a masked sum, without values"]
        .into_iter()
        .chain(
            offer.pooled.as_ref().map_or(&offer.layout, |pooled| &pooled.layout).names().map(String::as_str),
        )
        .collect();
    pending.release(report, parts.join("; ")).await
}

/// Evaluates the model, unless the request repeats the one whose result is on offer.
async fn pending_scores(
    runner: &mut JobRunner,
    order: &EvaluationAssignment,
    permit: &JobPermit,
    cancel: &CancellationToken,
) -> Result<Arc<PendingScores>, JobError> {
    let vectors: Vec<u8> =
        [&order.model].into_iter().chain(&order.buffers).flat_map(|vector| vector.digest.0).collect();
    let (round, model) = (order.round, Digest::hash(&vectors));
    let task = task_digest(&order.spec, round, model);
    let offered =
        runner.masking.as_ref().and_then(|masking| masking.offered_scores().get(&order.run).cloned());
    if let Some(offered) = offered.filter(|offered| offered.task == task) {
        return Ok(offered);
    }
    let (sums, pooled, contents, spent) = if let Some(settings) = permit.plan.private_evaluation().cloned() {
        let job = runner.evaluation_job(order, permit, cancel).await?;
        let request = NoisedEvaluation { permit: permit.clone(), round, task, job, settings };
        let reporter = runner.line.reporter(&order.run, round, proto::v1::Phase::Evaluating, runner.began);
        let ChargedSums { sums, spent, contents } =
            limits::with_time_limit(runner.policy.round_seconds, cancel, |token| {
                runner.trainer.evaluate_with_noise(request, reporter, token)
            })
            .await?;
        super::run_setup::report_findings(runner, permit, cancel).await?;
        (SiteSums::Noised(sums), None, contents, spent)
    } else {
        let (sums, pooled, contents) = runner.evaluate(order, permit, cancel, scores::maskable).await?;
        (sums, Some(pooled), contents, None)
    };
    let (permit, worker, nonce) = (permit.clone(), runner.worker.clone(), Digest(identity::random()));
    Ok(Arc::new(PendingScores { permit, worker, round, model, task, nonce, sums, pooled, contents, spent }))
}
