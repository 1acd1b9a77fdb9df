//! Checks the vectors that an assignment names against the worker's model.

use proto::v1::DeclineReason;
use site::{
    JobError,
    message::{Assignment, RemoteVector},
};

pub(super) fn find_vector<'a>(order: &'a Assignment, name: &str) -> Result<&'a RemoteVector, JobError> {
    let found = order.vectors.iter().find(|vector| vector.name == name);
    found.ok_or_else(|| {
        JobError::declined(DeclineReason::Spec, format!("the assignment lacks vector `{name}`"))
    })
}

/// Checks a vector's length. A mismatch counts as data-dependent, because the model's length can depend on
/// the number of classes.
pub(super) fn check_length(vector: &RemoteVector, length: usize) -> Result<(), JobError> {
    if vector.length == length as u64 {
        return Ok(());
    }
    let RemoteVector { name, length: given, .. } = vector;
    let detail =
        format!("vector `{name}` has {given} elements, but the model has {length} on this worker's data");
    Err(JobError::failed(DeclineReason::Spec, detail))
}
