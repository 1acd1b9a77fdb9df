//! Invariant: under secure aggregation, an update is revealed only within one sum of at least `least`
//! updates, all trained on the same model.

use std::collections::BTreeSet;

/// An update that a coordinator was sent under masks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HiddenUpdate {
    /// Number of its worker.
    pub worker: usize,
    /// Its round.
    pub round: u64,
    /// First byte of the digest of what the worker has trained on.
    pub task: u8,
}

/// Checks everything that the coordinator can compute. Each entry of `sums` is an independent, mask-free
/// linear combination of uploads, given as updates with their coefficients. `least` is the minimum number of
/// honest updates per sum.
///
/// # Errors
/// Fails if the sums could reveal an individual update.
pub fn hidden(sums: &[Vec<(HiddenUpdate, i64)>], least: usize) -> Result<(), String> {
    let mut summed = BTreeSet::new();
    for sum in sums {
        let (first, times) = sum.first().ok_or("a sum of nothing")?;
        let is_like_first = |(update, count): &(HiddenUpdate, i64)| {
            (update.round, update.task, count) == (first.round, first.task, times)
        };
        if !sum.iter().all(is_like_first) {
            return Err(format!("updates of different rounds or models can be told apart: {sum:?}"));
        }
        if sum.len() < least {
            return Err(format!("a sum of fewer than {least} updates: {sum:?}"));
        }
        if let Some((update, _)) =
            sum.iter().find(|(update, _)| !summed.insert((update.worker, update.round)))
        {
            return Err(format!(
                "worker {} is in two sums of round {}: {sums:?}",
                update.worker, update.round
            ));
        }
    }
    Ok(())
}
