//! Invariant: an adaptive clipping norm is itself a private release, so workers receive only the norm derived
//! from rounds that are durable and charged.

use std::collections::BTreeMap;

/// Checks the norm sent to a worker against the norms derived from the committed rounds.
///
/// # Errors
/// Fails if they differ.
pub fn norm(round: u64, announced: f64, released: &BTreeMap<u64, f64>) -> Result<(), String> {
    match released.get(&round) {
        Some(norm) if norm.to_bits() == announced.to_bits() => Ok(()),
        due => {
            Err(format!("workers hear the norm {announced} in round {round}, released for it was {due:?}"))
        }
    }
}
