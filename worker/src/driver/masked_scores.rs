//! The second step of a masked evaluation, in which a site masks the result that it has offered.
//!
//! The step does not wait in the job queue, because the sum needs every site and this one may be training for another run.
//! A result and its nonce exist only in memory, so a result that is computed again never gets the same masks.

use super::{job_channel::JobChannel, secure::MaskingHandle};
use proto::{
    digest::Digest,
    score_sums::{PooledSums, SiteSums, SumPlan},
    secure::parse_introduction,
    v1::{DeclineReason, EvaluationReport, SumRequest, worker_message::Body},
};
use site::{
    JobError,
    description::Contents,
    gateway::{Checked, JobPermit, PendingDisclosure},
    privacy_account::PrivacySpent,
};
use spec::names::{RunId, WorkerName};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

pub(super) const OTHER_SITES: &str = "it has already added its metrics of this model or round to a sum with other sites, and \
    the difference could reveal one site's metrics; evaluate the model with the same sites";

/// A result that has passed the site's policy and, in a private run, was charged.
pub(super) struct PendingScores {
    pub(super) permit: JobPermit,
    pub(super) worker: WorkerName,
    pub(super) round: u64,
    /// Digest of the weights and the buffers.
    pub(super) model: Digest,
    pub(super) task: Digest,
    pub(super) nonce: Digest,
    pub(super) sums: SiteSums,
    pub(super) pooled: Option<PooledSums>,
    pub(super) contents: Contents,
    pub(super) spent: Option<PrivacySpent>,
}

impl PendingScores {
    /// Records a report about this result as a disclosure.
    pub(super) async fn release(
        &self,
        report: EvaluationReport,
        text: String,
    ) -> Result<Checked<Body>, JobError> {
        let report = EvaluationReport { run: self.permit.run.to_string(), round: self.round, ..report };
        let disclosure = PendingDisclosure::score_sums(&report, self.spent).described(text);
        self.permit.release(Body::Evaluation(report), disclosure, self.contents.clone()).await
    }
}

/// Answers the coordinator's requests for masked vectors.
#[derive(Clone)]
pub(super) struct ScoreMasker {
    pub(super) masking: MaskingHandle,
    pub(super) line: JobChannel,
}

impl ScoreMasker {
    pub(super) async fn answer(&mut self, request: &SumRequest) {
        let Ok(run) = request.run.parse::<RunId>() else { return };
        let cancel = CancellationToken::new();
        if request.round == spec::schema::masked::SCHEMA_ROUND {
            return match super::masked_schema::mask(&self.masking, &run, request).await {
                Ok(message) => self.line.send(message, &cancel).await,
                Err(error) => self.line.decline(&run, 0, error, &cancel).await,
            };
        }
        match self.mask(&run, request).await {
            Ok(report) => self.line.send(report, &cancel).await,
            Err(error) => self.line.withhold_scores(&run, request.round, error, &cancel).await,
        }
    }

    async fn mask(&self, run: &RunId, request: &SumRequest) -> Result<Checked<Body>, JobError> {
        let refuse = |detail: &str| JobError::declined(DeclineReason::Secure, detail.to_owned());
        let plan: SumPlan = serde_json::from_str(&request.plan)
            .map_err(|_| refuse("the plan of the masked sum is malformed"))?;
        let offered = self.masking.offered_scores().get(run).cloned();
        let pending = offered
            .filter(|pending| {
                pending.round == request.round
                    && plan.nonces.get(pending.worker.as_str()) == Some(&pending.nonce)
            })
            .ok_or_else(|| refuse("it no longer has the result that it offered, as after a restart"))?;
        let sites = plan.nonces.len();
        if sites < pending.permit.plan.spec().required_updates() {
            return Err(refuse(
                "the masked sum has fewer sites than the run file requires (`cohort.min_updates`)",
            ));
        }
        let vector = match (&plan.pooling, &pending.pooled) {
            (None, _) => pending.sums.vector(&plan),
            (Some(_), pooled) => pooled.as_ref().and_then(|pooled| pooled.vector(&plan)),
        };
        let mut vector = vector.ok_or_else(|| refuse("the masked sum has metrics that it did not offer"))?;
        let is_count = plan.pooling.as_ref().is_some_and(|pooling| pooling.totals.is_none());
        let content = if is_count { "counts of held-out records" } else { "metrics" };
        let (members, scores) = (request.members.clone(), Arc::clone(&pending));
        let masked = self.masking.with_rounds(move |rounds| {
            let PendingScores { permit, round, task, model, .. } = scores.as_ref();
            let members = members.iter().map(parse_introduction).collect::<Result<_, _>>()?;
            let group = plan.masking_group(permit.run.as_str(), *round, *task, vector.len(), members)?;
            Ok(rounds.mask_scores(&permit.run, &group, model)?.map(|masks| {
                masks.apply(0, &mut vector);
                vector
            }))
        });
        let sums = masked.await?.ok_or_else(|| refuse(OTHER_SITES))?;
        pending
            .release(
                EvaluationReport { sums, ..EvaluationReport::default() },
                format!("masked {content}, for a sum over {sites} sites"),
            )
            .await
    }
}
