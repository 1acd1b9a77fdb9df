//! A round's secret: 256 random bits from the operating system that seed its noise and cohort sampling.
//!
//! The secret is persisted when the round opens, so that a retry gets the same values. It is erased when the
//! round is committed, so that a later reader of the disk cannot subtract the noise.

use privacy::sampler::{NoiseKey, ReleaseKey};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The operating system could not provide random bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the operating system provides no randomness: {0}")]
pub struct RandomnessError(getrandom::Error);

/// 256 secret bits.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundSecret([u8; 32]);

// The secret must never appear in a log.
impl fmt::Debug for RoundSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl RoundSecret {
    /// Wraps bits from another source of randomness, such as a simulation's.
    pub fn new(bits: [u8; 32]) -> Self {
        Self(bits)
    }

    /// Generates a secret with the operating system's random number generator.
    ///
    /// # Errors
    /// Fails if the generator is unavailable.
    pub fn draw() -> Result<Self, RandomnessError> {
        let mut bits = [0; 32];
        getrandom::fill(&mut bits).map_err(RandomnessError)?;
        Ok(Self(bits))
    }

    /// Samples each worker independently with probability `rate`, rounded down by less than 2⁻⁶³. Leaving a
    /// worker out of the list does not affect the others.
    pub fn cohort<'a>(&self, workers: &[&'a str], rate: f64) -> Vec<&'a str> {
        let below = (rate * 2.0_f64.powi(64)) as u128;
        let joins = |worker: &&&str| u128::from(self.coin(worker)) < below;
        workers.iter().filter(joins).copied().collect()
    }

    fn coin(&self, worker: &str) -> u64 {
        let digest = *self.derive("cohort", worker.as_bytes()).as_bytes();
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&digest[..8]);
        u64::from_le_bytes(bytes)
    }

    /// Returns the key for a sum's noise. A retry with the same sum gets the same noise. A different sum,
    /// such as one with another update after a restart, gets independent noise.
    pub fn noise(&self, round: u64, sum: &[i64]) -> ReleaseKey {
        let digest = blake3::Hasher::new().update_rayon(bytemuck::cast_slice(sum)).finalize();
        NoiseKey::new(*self.derive("noise", digest.as_bytes()).as_bytes()).release(round)
    }

    /// Returns the key for noise that is correlated across rounds.
    pub fn stream(&self) -> NoiseKey {
        NoiseKey::new(*self.derive("stream", &[]).as_bytes())
    }

    fn derive(&self, purpose: &str, of: &[u8]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(purpose.as_bytes()).update(&[0]).update(of);
        hasher.finalize()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn poisson_sampling_is_unbiased_independent_and_repeatable() {
        let names: Vec<String> = (0..20_000).map(|n| format!("w{n}")).collect();
        let workers: Vec<&str> = names.iter().map(String::as_str).collect();
        let (one, other) = (RoundSecret::new([1; 32]), RoundSecret::new([2; 32]));
        let drawn = one.cohort(&workers, 0.1);
        // Five standard deviations of a binomial are 212.
        assert!(drawn.len().abs_diff(2_000) < 212, "{}", drawn.len());
        assert_eq!(one.cohort(&workers, 0.1), drawn);
        let again: BTreeSet<&str> = other.cohort(&workers, 0.1).into_iter().collect();
        let both = drawn.iter().filter(|worker| again.contains(**worker)).count();
        assert!(both.abs_diff(200) < 75, "{both}");
        // Removing workers does not affect whether the others are sampled.
        assert_eq!(
            one.cohort(&workers[..100], 0.1),
            drawn.iter().filter(|w| workers[..100].contains(w)).copied().collect::<Vec<_>>()
        );
        assert_eq!(one.cohort(&workers, 1.0).len(), workers.len());
        assert!(one.cohort(&workers, 1e-300).is_empty());
    }

    #[test]
    fn noise_is_determined_by_the_round_the_sum_and_the_secret() {
        let secret = RoundSecret::new([7; 32]);
        assert_eq!(secret.noise(3, &[1, 2]), secret.noise(3, &[1, 2]));
        assert_ne!(secret.noise(3, &[1, 2]), secret.noise(3, &[1, 3]));
        assert_ne!(secret.noise(3, &[1, 2]), secret.noise(4, &[1, 2]));
        assert_ne!(secret.noise(3, &[1, 2]), RoundSecret::new([8; 32]).noise(3, &[1, 2]));
        assert_eq!(format!("{secret:?}"), "Secret");
        assert_ne!(RoundSecret::draw().unwrap(), RoundSecret::draw().unwrap());
    }
}
