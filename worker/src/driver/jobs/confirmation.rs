//! Ends a job that only confirms a private run, as described in [`proto::confirmation`].
//!
//! Such a job runs the same checks as a real one, so the two cannot disagree. It computes and charges nothing. A private
//! run reads its data in a way that no single row can make fail, so the reply does not depend on one.

use super::JobError;
use crate::message::RemoteVector;
use proto::confirmation;

/// Ends the job with its confirmation if the coordinator withholds this vector. Call after all checks.
pub(super) fn stop_if_withheld(vector: &RemoteVector) -> Result<(), JobError> {
    if vector.digest != confirmation::WITHHELD {
        return Ok(());
    }
    let (reason, detail) = confirmation::reply();
    Err(JobError::Declined(reason, detail))
}
