//! Validates `policy.submitters`, the keys that may sign runs.

use identity::SubmitterKey;

/// Checks the entries of `policy.submitters`.
///
/// # Errors
/// Names the first entry that is not a public key, and what was expected.
pub fn check_submitters(keys: &[String]) -> Result<(), String> {
    for (position, key) in (1..).zip(keys) {
        key.parse::<SubmitterKey>()
            .map_err(|error| format!("entry {position} is not a public key: {error}"))?;
    }
    Ok(())
}
