//! The Gaussian mechanism on a site's answer, for record-level differential privacy.
//!
//! Each site adds the whole noise itself, so the guarantee does not depend on the coordinator or on other sites.
//! Answers are integers and the noise is an exactly sampled, rounded Gaussian. One call therefore costs one
//! [`privacy::Mechanism::Gaussian`] event, which the caller charges to the site's ledger before it sends the answer.

use std::num::NonZeroU64;

use privacy::{
    NoiseMultiplier,
    sampler::{GaussianKind, GaussianSampler, ReleaseKey, shards},
};

use crate::AnalysisError;

/// Adds noise with the standard deviation `multiplier · sensitivity` to every word of an answer.
///
/// `sensitivity` comes from [`crate::Analysis::sensitivity`]. `key` must be secret, and must not be used for
/// another answer. Whether the call fails does not depend on the answer.
pub fn add_noise(
    answer: &mut [i64],
    sensitivity: f64,
    multiplier: NoiseMultiplier,
    key: &ReleaseKey,
) -> Result<(), AnalysisError> {
    let sampler = sampler(sensitivity, multiplier)?;
    for (shard, words) in shards(answer) {
        key.noise_shard(&sampler, 0, shard, words, 1);
    }
    Ok(())
}

fn sampler(sensitivity: f64, multiplier: NoiseMultiplier) -> Result<GaussianSampler, AnalysisError> {
    let deviation = sensitivity * multiplier.get();
    // The factor exceeds the rounding error of the products, so the noise is never too small.
    let variance = NonZeroU64::new(libm::ceil(deviation * deviation * (1.0 + 1e-15)) as u64);
    let variance =
        variance.ok_or_else(|| AnalysisError::Message(format!("the sensitivity is {sensitivity}")))?;
    GaussianSampler::new(GaussianKind::Rounded, variance).map_err(|_| {
        AnalysisError::Message(format!(
            "the noise multiplier {} is too large for this analysis: raise `privacy.run_epsilon`",
            multiplier.get()
        ))
    })
}

#[cfg(test)]
mod tests {
    use privacy::sampler::{NoiseKey, SHARD};

    use super::*;

    fn noise(release: u64, sensitivity: f64, multiplier: f64) -> Result<Vec<i64>, AnalysisError> {
        let mut words = vec![7_000_000; 2 * SHARD];
        let key = NoiseKey::new([3; 32]).release(release);
        add_noise(&mut words, sensitivity, NoiseMultiplier::new(multiplier).unwrap(), &key)?;
        Ok(words.iter().map(|word| word - 7_000_000).collect())
    }

    #[test]
    fn every_word_gets_independent_noise_of_the_calibrated_size() {
        let words = noise(0, 67_554.0, 2.5).unwrap();
        let moment = |power| {
            words.iter().map(|&x| (x as f64 / 168_885.0).powi(power)).sum::<f64>() / words.len() as f64
        };
        assert!(moment(1).abs() < 0.01 && (moment(2) - 1.0).abs() < 0.02 && (moment(4) - 3.0).abs() < 0.15);
        assert_ne!(words[..100], words[SHARD..][..100]);
        assert_eq!(words, noise(0, 67_554.0, 2.5).unwrap());
        assert_ne!(words, noise(1, 67_554.0, 2.5).unwrap());
    }

    #[test]
    fn an_answer_is_never_released_with_less_noise_than_requested() {
        for (sensitivity, multiplier) in [(0.0, 1.0), (f64::NAN, 1.0), (f64::INFINITY, 1.0), (65_536.0, 1e5)]
        {
            assert!(noise(0, sensitivity, multiplier).is_err(), "{sensitivity} {multiplier}");
        }
    }
}
