//! Exact Gaussian noise on sums, which a private run draws on the CPU also where it trains on a GPU.

use super::{Args, median};
use crate::{exit::Failure, output, table};
use privacy::sampler::{Key, Kind, ReleaseKey, SHARD, Sampler, shards};
use rayon::{ThreadPool, prelude::*};
use serde_json::json;
use std::{num::NonZeroU64, time::Instant};

const TWO: NonZeroU64 = NonZeroU64::MIN.saturating_add(1);
/// Laws, and binary logarithms of variances.
const LAWS: [(Kind, u32); 4] =
    [(Kind::Discrete, 4), (Kind::Discrete, 20), (Kind::Rounded, 20), (Kind::Discrete, 40)];

/// Checks, measures and prints.
pub(super) fn measure(args: &Args, pool: &ThreadPool) -> Result<(), Failure> {
    // A key that everybody knows: these numbers protect nobody.
    let key = Key::new([1; 32]).release(1);
    let parameters = args.parameters.get();
    let mut sums = vec![0; parameters as usize];
    let mut rows = Vec::new();
    for (kind, exponent) in LAWS {
        let variance = TWO.saturating_pow(exponent);
        let sampler = Sampler::new(kind, variance).map_err(Failure::internal)?;
        let name = format!("{kind:?}, variance 2^{exponent}").to_lowercase();
        let equal = pool.install(|| is_that_of_one_thread(&sampler, &key));
        let timed = |_| {
            let began = Instant::now();
            pool.install(|| add(&sampler, &key, &mut sums));
            began.elapsed().as_secs_f64()
        };
        let seconds = median(&mut (0..=args.repeats).map(timed).skip(1).collect::<Vec<_>>());
        let rate = parameters as f64 / seconds;
        if args.json {
            output::line(json!({
                "noise": name, "variance": variance, "device": args.cpu_name(), "parameters": parameters,
                "seconds": seconds, "per_second": rate, "equal": equal,
            }))?;
        }
        if !equal {
            return Err(Failure::internal(format!("noise depends on the number of threads: {name}")));
        }
        rows.push(vec![name, format!("{:.3}", seconds * 1e3), format!("{:.2}", rate / 1e9)]);
    }
    if args.json {
        return Ok(());
    }
    output::line(table::table(&["exact noise on the CPU", "ms", "milliards a second"], &rows))
}

fn add(sampler: &Sampler, key: &ReleaseKey, sums: &mut [i64]) {
    let all: Vec<_> = shards(sums).collect();
    all.into_par_iter().for_each(|(shard, sum)| key.noise_shard(sampler, 0, shard, sum, 1));
}

/// Tells whether three shards and a bit get the integers that one thread draws.
fn is_that_of_one_thread(sampler: &Sampler, key: &ReleaseKey) -> bool {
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
    fn every_law_is_measured_on_several_threads() {
        let parameters = "1k".parse().unwrap();
        let args =
            Args { parameters, device: super::super::DeviceChoice::Cpu, threads: 3, repeats: 1, json: true };
        measure(&args, &rayon::ThreadPoolBuilder::new().num_threads(3).build().unwrap()).unwrap();
    }
}
