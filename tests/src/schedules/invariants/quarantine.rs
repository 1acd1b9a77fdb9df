//! Invariant: a worker that is repeatedly rejected is quarantined.

use std::collections::{BTreeMap, BTreeSet};

/// Checks each worker's consecutive at-fault rejections (`strikes`) against the limit `after`.
///
/// # Errors
/// Fails if a worker has reached the limit and is not in `quarantine`.
pub fn quarantine(
    strikes: &BTreeMap<String, u32>,
    after: u32,
    quarantine: &BTreeSet<String>,
) -> Result<(), String> {
    match strikes.iter().find(|(worker, strikes)| **strikes >= after && !quarantine.contains(*worker)) {
        Some((worker, strikes)) => {
            Err(format!("{worker} was rejected {strikes} times and is not in quarantine"))
        }
        None => Ok(()),
    }
}
