//! The limits of a site's policy that can only be checked while a job runs: the number of records, and time.

use super::JobError;
use algorithms::evaluation::EvaluationDetails;
use proto::v1::DeclineReason;
use std::{collections::BTreeMap, num::NonZeroU64, time::Duration};
use tokio_util::sync::CancellationToken;

/// How to shorten a training job.
pub(crate) const TRAINING_ADVICE: &str = "use fewer local steps or epochs";

/// Fails if a result would be based on fewer than `minimum` records. The message does not reveal the actual
/// count.
pub(crate) fn check_records(records: u64, minimum: u64, what: &str) -> Result<(), JobError> {
    if minimum <= 1 || records >= minimum {
        return Ok(());
    }
    let detail = format!("this worker has fewer than {minimum} {what} records (`policy.min_records`)");
    Err(JobError::Failed(DeclineReason::Data, detail))
}

/// Fails if scores would be based on fewer than `minimum` records. The message has no number, because even the
/// minimum would bound the count.
pub(crate) fn check_held_out_records(records: u64, minimum: u64) -> Result<(), JobError> {
    check_records(records, minimum, "held-out").map_err(|_| {
        tracing::warn!(
            "scores stay at this site: it has {records} held-out records, and the minimum is {minimum}"
        );
        let detail = "its site's policy withholds them (`policy.min_records`)";
        JobError::Failed(DeclineReason::Data, detail.to_owned())
    })
}

/// Returns whether every class that occurs has at least `minimum` records.
pub(crate) fn has_enough_per_class(details: &EvaluationDetails, minimum: u64) -> bool {
    let mut by_class: BTreeMap<u32, u64> = BTreeMap::new();
    for cell in &details.confusion {
        *by_class.entry(cell.label).or_default() += cell.count;
    }
    by_class.values().all(|records| *records >= minimum)
}

/// Returns the failure of a job that exceeded `policy.round_seconds`.
pub(crate) fn time_limit_error(seconds: NonZeroU64, advice: &str) -> JobError {
    let detail = format!(
        "the job was stopped after {seconds} s, this site's limit (`policy.round_seconds`); {advice}"
    );
    JobError::Failed(DeclineReason::Training, detail)
}

/// Runs `work`, and cancels the token that it was given once `limit` seconds have passed.
pub(crate) async fn with_time_limit<T, F: Future<Output = Result<T, JobError>>>(
    limit: Option<NonZeroU64>,
    cancel: &CancellationToken,
    work: impl FnOnce(CancellationToken) -> F,
) -> Result<T, JobError> {
    with_time_limit_and_advice(limit, TRAINING_ADVICE, cancel, work).await
}

/// Like [`with_time_limit`]. `advice` says how to shorten the job.
pub(crate) async fn with_time_limit_and_advice<T, F: Future<Output = Result<T, JobError>>>(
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
