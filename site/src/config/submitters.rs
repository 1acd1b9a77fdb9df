//! Validates `policy.submitters`, the keys that may sign runs.

use identity::SubmitterKey;

/// Checks the entries of `policy.submitters`.
///
/// # Errors
/// Names the first entry that is not a public key, and what was expected.
pub fn check_submitters(keys: &[String]) -> Result<(), String> {
    invalid_submitter(keys)
        .map_or(Ok(()), |(position, error)| Err(format!("entry {position} is not a public key: {error}")))
}

/// Returns the position of the first entry that is not a public key, counted from 1, and its problem.
pub(crate) fn invalid_submitter(keys: &[String]) -> Option<(usize, identity::SubmitterKeyError)> {
    (1..).zip(keys).find_map(|(position, key)| Some((position, key.parse::<SubmitterKey>().err()?)))
}
