//! The time limit of a site's policy, which is checked while a job runs.

use super::JobError;
use proto::v1::DeclineReason;
use std::{num::NonZeroU64, time::Duration};
use tokio_util::sync::CancellationToken;

/// How to shorten a training job.
pub const TRAINING_ADVICE: &str = "use fewer local steps or epochs";

/// Returns the failure of a job that exceeded `policy.round_seconds`.
pub fn time_limit_error(seconds: NonZeroU64, advice: &str) -> JobError {
    let detail = format!(
        "the job was stopped after {seconds} s, this site's limit (`policy.round_seconds`); {advice}"
    );
    JobError::failed(DeclineReason::Training, detail)
}

/// Runs `work`, and cancels the token that it was given once `limit` seconds have passed.
pub async fn with_time_limit<T, F: Future<Output = Result<T, JobError>>>(
    limit: Option<NonZeroU64>,
    cancel: &CancellationToken,
    work: impl FnOnce(CancellationToken) -> F,
) -> Result<T, JobError> {
    with_time_limit_and_advice(limit, TRAINING_ADVICE, cancel, work).await
}

/// Like [`with_time_limit`]. `advice` says how to shorten the job.
pub async fn with_time_limit_and_advice<T, F: Future<Output = Result<T, JobError>>>(
    limit: Option<NonZeroU64>,
    advice: &str,
    cancel: &CancellationToken,
    work: impl FnOnce(CancellationToken) -> F,
) -> Result<T, JobError> {
    let token = cancel.child_token();
    let mut work = std::pin::pin!(work(token.clone()));
    let Some(seconds) = limit else { return work.await };
    if let Ok(done) = tokio::time::timeout(Duration::from_secs(seconds.get()), &mut work).await {
        return done;
    }
    token.cancel();
    // Wait for the work to finish, because it has borrowed the trainer.
    match work.await {
        Err(JobError::Cancelled) if !cancel.is_cancelled() => Err(time_limit_error(seconds, advice)),
        done => done,
    }
}
