//! Validates `policy.submitters`, the keys that may sign runs.

use identity::SubmitterKey;

/// Returns the position of the first entry that is not a public key, counted from 1, and its problem.
pub(crate) fn invalid_submitter(keys: &[String]) -> Option<(usize, identity::SubmitterKeyError)> {
    (1..).zip(keys).find_map(|(position, key)| Some((position, key.parse::<SubmitterKey>().err()?)))
}
