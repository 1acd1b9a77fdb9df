//! Invariant: a retried round adds the same noise to the same sum, and different sums never share noise. Two
//! noise samples on one sum would cost twice the budget, and shared noise would cancel in the difference of
//! two sums. The same applies to the adaptive clipping count and to the metrics.
//!
//! Correlated noise is different. It is charged once for all rounds and is tied to the round, not the sum, so
//! that later rounds can cancel it.

use privacy::metrics::NoisyMetrics;

/// A record of one noised sum.
#[derive(Debug, Clone, PartialEq)]
pub struct NoisedSum {
    /// The round.
    pub round: u64,
    /// The sum without noise.
    pub sum: Vec<i64>,
    /// Noise that was added.
    pub noise: Vec<i64>,
    /// The norm that follows from the noisy count.
    pub norm: f64,
    /// The noisy metrics released for the round.
    pub told: Option<NoisyMetrics>,
}

/// Compares `next` with all earlier releases, across coordinator restarts.
///
/// # Errors
/// Fails if the same sum gets different noise, or different sums get the same noise.
pub fn noise(before: &[NoisedSum], next: &NoisedSum) -> Result<(), String> {
    let NoisedSum { round, sum, noise, norm, told: noisy_metrics } = next;
    for old in before {
        let same_sum = old.round == *round && old.sum == *sum;
        if same_sum && old.noise != *noise {
            return Err(format!("the same sum of round {round} got another noise when it was tried again"));
        }
        if same_sum && old.norm.to_bits() != norm.to_bits() {
            return Err(format!("the same count of round {round} moved the norm to {} and {norm}", old.norm));
        }
        if same_sum && old.told != *noisy_metrics {
            return Err(format!("of the same round {round} was told {:?} and {noisy_metrics:?}", old.told));
        }
        if !same_sum && old.noise == *noise {
            return Err(format!("rounds {} and {round}: two sums share their noise", old.round));
        }
    }
    Ok(())
}

/// Checks correlated noise. `straight` is the round's noise in an uninterrupted run.
///
/// # Errors
/// Fails if the round's noise differs from `straight` or from an earlier attempt, or repeats another round's
/// noise.
pub fn correlated(before: &[NoisedSum], next: &NoisedSum, straight: &[i64]) -> Result<(), String> {
    let NoisedSum { round, noise, .. } = next;
    if noise != straight {
        return Err(format!("round {round} got {noise:?}, without interruptions it would be {straight:?}"));
    }
    for old in before {
        if old.round == *round && old.noise != *noise {
            return Err(format!("round {round} got another noise when it was tried again"));
        }
        if old.round != *round && old.noise == *noise {
            return Err(format!("rounds {} and {round} share their noise", old.round));
        }
    }
    Ok(())
}
