//! The only connection to the coordinator that a job has.
//!
//! Its messages and uploads must be [`Checked`], which only the site's disclosure check can produce. A new kind of job
//! therefore cannot send a result without describing it.

use super::progress::ProgressReporter;
use crate::transfer::{self, SessionWatch, TransferError, UploadOutcome, VectorCache};
use bytes::Bytes;
use causes::PublicMessage;
use proto::v1::{self, DeclineReason, Phase, WorkerMessage, worker_message::Body};
use site::{
    JobError,
    gateway::{Checked, JobPermit, hidden_failure},
    message::{self, RemoteVector},
};
use spec::names::RunId;
use std::time::Duration;
use summary::SiteFacts;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use training::WorkerEvaluation;

#[derive(Clone)]
pub(super) struct JobChannel(SessionWatch);

impl JobChannel {
    pub(super) fn new(session: SessionWatch) -> Self {
        Self(session)
    }

    /// Sends a message, waiting for a session if there is none.
    pub(super) async fn send(&mut self, message: Checked<Body>, cancel: &CancellationToken) {
        self.send_unchecked(message.into_inner(), cancel).await;
    }

    /// Uploads a header and the parts of its payload.
    pub(super) async fn upload(
        &mut self,
        upload: Checked<(v1::UploadHeader, Vec<Bytes>)>,
        report: &mut (dyn FnMut(u64) + Send),
    ) -> Result<UploadOutcome, TransferError> {
        let (header, parts) = upload.into_inner();
        transfer::upload_bytes(&mut self.0, &header, &parts, report).await
    }

    /// Reports why a job did not complete.
    pub(super) async fn decline(
        &mut self,
        run: &RunId,
        round: u64,
        ended: JobError,
        cancel: &CancellationToken,
    ) {
        if let JobError::Confirmed(limit) = ended {
            tracing::info!(%run, "confirmed that the policy, the budget and the data allow the run");
            return self
                .send_unchecked(
                    Body::Confirmation(v1::Confirmation { run: run.to_string(), round, limit }),
                    cancel,
                )
                .await;
        }
        let Some((reason, message)) = public_reason(ended) else {
            return tracing::info!(%run, round, "stopped");
        };
        let (detail, code) = (&message.text, message.cause.name());
        tracing::warn!(%run, round, reason = reason.label(), detail, code, "declined");
        let decline = proto::v1::Decline::new(run.as_str(), round, reason, message);
        self.send_unchecked(Body::Decline(decline), cancel).await;
    }

    /// Sends an empty evaluation report, so that the coordinator does not wait for one.
    pub(super) async fn withhold_scores(
        &mut self,
        run: &RunId,
        round: u64,
        ended: JobError,
        cancel: &CancellationToken,
    ) {
        let Some((_, PublicMessage { text: withheld, .. })) = public_reason(ended) else { return };
        tracing::warn!(%run, round, detail = withheld, "cannot evaluate, reporting no predictions");
        let empty = message::report(run, round, WorkerEvaluation::default(), false);
        self.send_unchecked(Body::Evaluation(v1::EvaluationReport { withheld, ..empty }), cancel).await;
    }

    /// Sends the site's facts and returns them. The digest of installed code also goes into the list of `run code`.
    pub(super) async fn report_facts(
        &mut self,
        permit: &JobPermit,
        facts: Checked<SiteFacts>,
        cancel: &CancellationToken,
    ) -> SiteFacts {
        let (run, facts) = (permit.run.as_str(), facts.into_inner());
        self.send_unchecked(Body::Records(facts.to_message(run)), cancel).await;
        let installed = facts.code.known().and_then(|digests| digests.last());
        if let Some(digest) = installed.filter(|_| permit.plan.code_digest().is_none()) {
            let code = proto::v1::InstalledCode { run: run.to_owned(), digest: digest.clone() };
            self.send_unchecked(Body::InstalledCode(code), cancel).await;
        }
        facts
    }

    pub(super) fn reporter(
        &self,
        run: &RunId,
        round: u64,
        phase: Phase,
        started: Instant,
    ) -> ProgressReporter {
        ProgressReporter::new(&self.0, run, round, phase, started)
    }

    pub(super) fn has_inline(&self, wanted: &RemoteVector) -> bool {
        self.0.has_inline(wanted.digest)
    }

    pub(super) async fn download(
        &mut self,
        cache: &mut VectorCache,
        run: &RunId,
        wanted: &RemoteVector,
        report: &mut (dyn FnMut(u64, u64) + Send),
    ) -> Result<Vec<f32>, TransferError> {
        transfer::download(&mut self.0, cache, run, wanted, report).await
    }

    /// Completes once there has been no session for `duration`.
    pub(super) async fn disconnected_for(mut self, duration: Duration) {
        while self.0.0.wait_for(Option::is_none).await.is_ok() {
            if timeout(duration, self.0.live()).await.is_err() {
                return;
            }
        }
    }

    async fn send_unchecked(&mut self, body: Body, cancel: &CancellationToken) {
        let sending = async {
            if let Ok(live) = self.0.live().await {
                let _ = live.out.send(WorkerMessage { body: Some(body) }).await;
            }
        };
        cancel.run_until_cancelled(sending).await;
    }
}

/// Returns what the coordinator may learn about an error, or `None` for a cancelled job.
fn public_reason(ended: JobError) -> Option<(DeclineReason, PublicMessage)> {
    match ended {
        JobError::Cancelled | JobError::Confirmed(_) => None,
        JobError::Declined(reason, message) => Some((reason, message)),
        JobError::Failed(..) => Some(hidden_failure()),
    }
}
