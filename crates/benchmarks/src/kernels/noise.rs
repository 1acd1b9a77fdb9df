//! Measures exact Gaussian noise sampling. Private runs sample this noise on the CPU even when they train on
//! a GPU.

use super::{KernelOptions, median, thread_pool};
use crate::OnResult;
use causes::CommandError;
use privacy::sampler::{GaussianKind, GaussianSampler, NoiseKey, ReleaseKey, SHARD, shards};
use rayon::prelude::*;
use std::{num::NonZeroU64, time::Instant};

const TWO: NonZeroU64 = NonZeroU64::MIN.saturating_add(1);
/// Distributions to measure, each with the base-2 logarithm of its variance.
const DISTRIBUTIONS: [(GaussianKind, u32); 4] = [
    (GaussianKind::Discrete, 4),
    (GaussianKind::Discrete, 20),
    (GaussianKind::Rounded, 20),
    (GaussianKind::Discrete, 40),
];

/// Sampling speed of one noise distribution.
#[derive(Debug)]
pub struct NoiseMeasurement {
    /// Name of the distribution.
    pub name: String,
    /// Variance of the distribution.
    pub variance: NonZeroU64,
    /// Median seconds to add noise to the whole vector.
    pub seconds: f64,
    /// Samples per second.
    pub rate: f64,
    /// True if several threads produce the same samples as one thread.
    pub equal: bool,
}

/// Times each distribution. Fails if the samples depend on the number of threads.
pub fn measure(
    options: &KernelOptions,
    on_result: OnResult<'_, NoiseMeasurement>,
) -> Result<(), CommandError> {
    let pool = thread_pool(options)?;
    // A fixed key is safe here, because this noise protects no data.
    let key = NoiseKey::new([1; 32]).release(1);
    let parameters = options.parameters.get();
    let mut sums = vec![0; parameters as usize];
    for (kind, exponent) in DISTRIBUTIONS {
        let variance = TWO.saturating_pow(exponent);
        let sampler = GaussianSampler::new(kind, variance).map_err(CommandError::internal)?;
        let name = format!("{kind:?}, variance 2^{exponent}").to_lowercase();
        let equal = pool.install(|| matches_single_thread(&sampler, &key));
        let timed = |_| {
            let started = Instant::now();
            pool.install(|| add(&sampler, &key, &mut sums));
            started.elapsed().as_secs_f64()
        };
        let seconds = median(&mut (0..=options.repeats).map(timed).skip(1).collect::<Vec<_>>());
        let rate = parameters as f64 / seconds;
        on_result(NoiseMeasurement { name: name.clone(), variance, seconds, rate, equal })?;
        if !equal {
            return Err(CommandError::internal(format!("noise depends on the number of threads: {name}")));
        }
    }
    Ok(())
}

fn add(sampler: &GaussianSampler, key: &ReleaseKey, sums: &mut [i64]) {
    let all: Vec<_> = shards(sums).collect();
    all.into_par_iter().for_each(|(shard, sum)| key.noise_shard(sampler, 0, shard, sum, 1));
}

/// Returns true if parallel and sequential sampling give the same values for slightly more than three shards.
fn matches_single_thread(sampler: &GaussianSampler, key: &ReleaseKey) -> bool {
    let mut alone = vec![0; 3 * SHARD + 77];
    let mut together = alone.clone();
    shards(&mut alone).for_each(|(shard, sum)| key.noise_shard(sampler, 0, shard, sum, 1));
    add(sampler, key, &mut together);
    alone == together
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_distribution_is_measured_on_several_threads() {
        let parameters = "1k".parse().unwrap();
        let options =
            KernelOptions { parameters, device: super::super::DeviceChoice::Cpu, threads: 3, repeats: 1 };
        measure(&options, &mut |_| Ok(())).unwrap();
    }
}
