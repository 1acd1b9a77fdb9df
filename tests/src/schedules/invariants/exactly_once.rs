//! Invariant: each worker's update is aggregated at most once per round.

use std::collections::BTreeSet;

/// Compares the announced `participants` with `folded`, the number of uploads in each accumulator.
///
/// # Errors
/// Fails if a worker is listed twice or the numbers differ.
pub fn no_double_counting(participants: &[String], folded: &[usize]) -> Result<(), String> {
    let distinct: BTreeSet<&String> = participants.iter().collect();
    if distinct.len() != participants.len() {
        return Err(format!("a worker is counted twice among {participants:?}"));
    }
    if folded.is_empty() {
        return Err(format!("nothing was folded, counted are {participants:?}"));
    }
    match folded.iter().find(|folded| **folded != participants.len()) {
        Some(folded) => Err(format!("{folded} uploads were folded, counted are {participants:?}")),
        None => Ok(()),
    }
}
