//! Measures the time cost of differential privacy: a DP-SGD step compared with a plain step on the same
//! records, and the noise that the coordinator adds to a sum.

use crate::{ModelSize, process};
use causes::{CommandError, FailureCode};
use data::{DataSource, Split};
use engine::Model;
use page::table;
use privacy::{
    ClipNorm, NoiseMultiplier, QuantisationGrid,
    sampler::{GaussianKind, GaussianSampler, GaussianSampler32, NoiseKey, ReleaseKey, SHARD, short::DRAWS},
};
use rand_chacha::rand_core::Rng;
use rayon::prelude::*;
use spec::RunSpec;
use std::{hint::black_box, num::NonZeroU64, sync::Arc, time::Instant};
use training::{LocalNoise, NoisySteps, PrivacyPlan, generate_key};

/// Size of the differential privacy benchmark.
#[derive(Debug, Clone)]
pub struct PrivacyOptions {
    /// Number of threads per step.
    pub threads: u16,
    /// Measurement time for each kind of step, in seconds.
    pub seconds: f64,
    /// Elements of the sum that gets central noise.
    pub parameters: ModelSize,
}

/// Number of timed blocks per kind of step. The kinds alternate.
const BLOCKS: usize = 5;

#[derive(Debug)]
struct CallTimings {
    /// Elapsed seconds of each call.
    wall: Vec<f64>,
    /// Total CPU seconds of all calls, on all threads.
    processor: f64,
}

/// Timings of a plain step, a DP-SGD step, and the noise sampling alone, in that order.
#[derive(Debug)]
pub struct PrivateStepReport {
    /// Number of parameters of the model.
    pub parameters: usize,
    times: [CallTimings; 3],
    counts: [usize; 3],
}

impl PrivateStepReport {
    /// Returns the median elapsed time of each kind of step, in milliseconds.
    pub fn wall_ms(&self) -> [f64; 3] {
        self.times.each_ref().map(|times| 1e3 * median(&mut times.wall.clone()))
    }

    /// Returns the mean CPU time of each kind of step, in milliseconds.
    pub fn cpu_ms(&self) -> [f64; 3] {
        let mut counts = self.counts.iter();
        let mean = |times: &CallTimings| {
            1e3 * times.processor / (BLOCKS * counts.next().copied().unwrap_or(1)) as f64
        };
        self.times.each_ref().map(mean)
    }
}

/// Times plain steps and DP-SGD steps of the model called `name`, alternately.
pub fn measure_step(
    name: &str,
    batch: usize,
    options: &PrivacyOptions,
) -> Result<PrivateStepReport, CommandError> {
    let text = format!(
        "name='bench'\nrounds=1\nmodel={{kind='{name}'}}\ndata={{name='digits'}}\nlocal={{steps=1}}\n[privacy]\n\
         unit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\nclip_norm=1.0\nnoise_multiplier=1.0\ndelta=1e-5\n\
         sampling={{kind='everyone'}}\n"
    );
    let unknown = |_| CommandError::usage(format!("--models {name}: expected linear, mlp, lenet or cnn"));
    let spec = RunSpec::from_toml(&text).map_err(unknown)?;
    let algorithm = spec.make_algorithm().map_err(CommandError::usage)?;
    let data = DataSource::Digits { train: batch.max(10), test: 10, seed: 0 };
    let data = data.load(Split::Train, 80).map_err(CommandError::internal)?;
    let data = data.subset(&(0..batch).collect::<Vec<_>>());
    let model = Model::new(&spec.model, data.info()).map_err(CommandError::usage)?;
    let model = model.with_threads(options.threads.into());
    let plan =
        PrivacyPlan::for_run(&spec, algorithm.as_ref(), model.parameters()).map_err(CommandError::usage)?;
    let plan =
        plan.map(Arc::new).ok_or_else(|| CommandError::internal("the run has no privacy guarantee"))?;
    let w = model.initial_weights(0);
    let mut grad = vec![0.0; model.parameters()];
    let mut plain_grad = grad.clone();
    let parameters = grad.len();
    let all: Vec<usize> = (0..batch).collect();
    let secret = LocalNoise::new(Arc::clone(&plan), generate_key().map_err(CommandError::internal)?);
    let mut steps = NoisySteps::new(&secret, &model, &data).map_err(CommandError::internal)?;
    let numbers = plan.numbers();
    let variance = numbers.grid.variance(numbers.update_noise).map_err(CommandError::internal)?;
    let sampler = GaussianSampler32::new(variance)
        .ok_or_else(|| CommandError::internal("the noise variance is not supported by the DP-SGD sampler"))?;
    let key = generate_key().map_err(CommandError::internal)?;
    let mut number = 0;
    let mut kinds: [&mut dyn FnMut() -> Result<(), CommandError>; 3] = [
        &mut || {
            let done = model.gradient(&w, &data.batch(&all, None), &mut plain_grad);
            done.map(drop).map_err(CommandError::internal)
        },
        &mut || steps.gradient(&w, &mut grad).map_err(CommandError::internal),
        &mut || {
            number += 1;
            draw(&sampler, &key.release(number), parameters);
            Ok(())
        },
    ];
    let mut times = [const { CallTimings { wall: Vec::new(), processor: 0.0 } }; 3];
    for (kind, times) in kinds.iter_mut().zip(&mut times) {
        // The first call warms up caches and allocators. The second estimates how many calls fit in a block.
        kind()?;
        let first = timed(&mut **kind);
        first.1?;
        times.wall.push(first.0);
    }
    let steps = |first: f64| ((options.seconds / BLOCKS as f64 / first) as usize).clamp(1, 10_000);
    let counts = times.each_ref().map(|times| steps(times.wall[0]));
    for _ in 0..BLOCKS {
        for ((kind, times), count) in kinds.iter_mut().zip(&mut times).zip(counts) {
            let before = processor();
            for _ in 0..count {
                let (seconds, done) = timed(&mut **kind);
                done?;
                times.wall.push(seconds);
            }
            times.processor += processor() - before;
        }
    }
    Ok(PrivateStepReport { parameters, times, counts })
}

/// Returns the CPU time that this process has used on all threads, in seconds.
fn processor() -> f64 {
    process::cpu_seconds(std::process::id()).unwrap_or(0.0)
}

/// Samples the noise for one step.
fn draw(sampler: &GaussianSampler32, release: &ReleaseKey, parameters: usize) {
    for first in (0..parameters).step_by(SHARD) {
        let mut draws = sampler.draws_of(release, 0, (first / SHARD) as u32);
        for _ in 0..(parameters - first).min(SHARD).div_ceil(DRAWS) {
            black_box(draws.next_batch());
        }
    }
}

fn add(sampler: &GaussianSampler, release: &ReleaseKey, sum: &mut [i64]) {
    let shards = sum.par_chunks_mut(SHARD).enumerate();
    shards.for_each(|(shard, sum)| release.noise_shard(sampler, 0, shard as u32, sum, 1));
}

/// Cost of adding central noise to a sum.
#[derive(Debug, Clone, Copy)]
pub struct NoiseReport {
    /// Number of threads used.
    pub threads: usize,
    /// Seconds to add noise to the whole sum.
    pub seconds: f64,
    /// Samples per second.
    pub draws: f64,
    /// Memory read and written, in GB/s.
    pub gigabytes: f64,
    /// Throughput of the ChaCha20 key stream on one thread, in GB/s.
    pub stream_rate: f64,
    /// Seconds of a plain pass over the same memory.
    pub pass: f64,
}

/// Times the noise that a coordinator adds to a sum.
pub fn measure_noise(options: &PrivacyOptions) -> Result<NoiseReport, CommandError> {
    let size = options.parameters.get() as usize;
    let needed = size as u64 * 8;
    if process::available_memory().is_some_and(|available| needed > available / 10 * 9) {
        let message = format!("{size} parameters need about {}: choose fewer", table::bytes(needed));
        return Err(CommandError::new(FailureCode::Failed, message));
    }
    let length = NonZeroU64::new(size as u64).ok_or_else(|| CommandError::usage("no parameters"))?;
    let norm = ClipNorm::new(1.0).map_err(CommandError::internal)?;
    let grid = QuantisationGrid::new(norm, length).map_err(CommandError::internal)?;
    let variance =
        NoiseMultiplier::new(1.0).and_then(|z| grid.variance(z)).map_err(CommandError::internal)?;
    let sampler = GaussianSampler::new(GaussianKind::Rounded, variance).map_err(CommandError::internal)?;
    let key: NoiseKey = generate_key().map_err(CommandError::internal)?;
    let mut sum = vec![1_i64; size];
    let pass = timed(|| sum.par_chunks_mut(SHARD).for_each(|sum| sum.iter_mut().for_each(|x| *x += 1))).0;
    let seconds = timed(|| add(&sampler, &key.release(0), &mut sum)).0;
    black_box(&sum);
    let mut stream = key.release(1).stream(0, 0);
    let mut bytes = vec![0_u8; 1 << 20];
    let rate = timed(|| (0..256).for_each(|_| stream.fill_bytes(&mut bytes))).0;
    black_box(&bytes);
    let stream_rate = 256.0 * bytes.len() as f64 / rate / 1e9;
    let draws = size as f64 / seconds;
    let gigabytes = 16.0 * size as f64 / seconds / 1e9;
    let threads = rayon::current_num_threads();
    Ok(NoiseReport { threads, seconds, draws, gigabytes, stream_rate, pass })
}

fn timed<T>(f: impl FnOnce() -> T) -> (f64, T) {
    let started = Instant::now();
    let value = f();
    (started.elapsed().as_secs_f64(), value)
}

fn median(times: &mut [f64]) -> f64 {
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}
