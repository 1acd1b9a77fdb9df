//! Compares the speed of aggregation with the memory bandwidth limit.
//!
//! The coordinator's fixed-point accumulation is timed against a baseline pass that moves the same bytes but
//! only adds integers. The two run alternately in this process, on all cores.

use crate::{ModelSize, process};
use algorithms::{
    fold::{Accumulator, Fold, Scale, UploadMetadata, Weighting},
    seed,
};
use causes::{CommandError, FailureCode};
use page::table;
use rayon::prelude::*;
use std::{hint::black_box, time::Instant};

const FOLD: Fold = Fold { into: "delta", from: "delta", weighting: Weighting::Examples, scale: Scale::One };
const FACTS: UploadMetadata = UploadMetadata { examples: 600, steps: 12, lr: 0.05 };
/// Elements per block, as in the coordinator's accumulator. A block fits in 256 KiB for the sum and the
/// update together.
const BLOCK: usize = 16 * 1024;

/// Size of the aggregation benchmark.
#[derive(Debug, Clone)]
pub struct AggregateOptions {
    /// Number of updates per round.
    pub updates: u16,
    /// Number of parameters per update.
    pub parameters: ModelSize,
    /// Number of timed repetitions.
    pub repeats: u16,
}

/// Median times for all updates of a round.
#[derive(Debug, Clone, Copy)]
pub struct AggregateReport {
    /// Seconds of the fixed-point accumulation.
    pub fold: f64,
    /// Seconds of the plain pass over the same memory.
    pub pass: f64,
    /// Throughput of the accumulation, in GB/s.
    pub rate: f64,
}

/// Times the accumulation and the plain pass alternately.
pub fn measure(options: &AggregateOptions) -> Result<AggregateReport, CommandError> {
    let size = options.parameters.get() as usize;
    let needed = size as u64 * (16 + 2 * 4);
    if process::available_memory().is_some_and(|available| needed > available / 10 * 9) {
        let message = format!("{size} parameters need about {}: choose fewer", table::bytes(needed));
        return Err(CommandError::new(FailureCode::Failed, message));
    }
    // Alternate between two updates, because a single small update could stay in the cache.
    let updates: Vec<Vec<f32>> = (0..2).map(|u| noise(size, u)).collect();
    let mut accumulators = [Accumulator::new(FOLD, size)];
    let mut plain = vec![0_i64; size];
    let mut fold = Vec::new();
    let mut pass = Vec::new();
    for _ in 0..=options.repeats {
        let started = Instant::now();
        for turn in 0..usize::from(options.updates) {
            coordinator::accumulate(&mut accumulators, &[("delta", size)], &updates[turn % 2], &FACTS);
        }
        fold.push(started.elapsed().as_secs_f64());
        let started = Instant::now();
        for turn in 0..usize::from(options.updates) {
            add(&mut plain, &updates[turn % 2]);
        }
        pass.push(started.elapsed().as_secs_f64());
    }
    black_box((&accumulators, &plain));
    let fold = median(&mut fold[1..]);
    let pass = median(&mut pass[1..]);
    let rate = size as f64 * f64::from(options.updates) * 20.0 / fold / 1e9;
    Ok(AggregateReport { fold, pass, rate })
}

fn noise(size: usize, update: u64) -> Vec<f32> {
    (0..size as u64)
        .map(|i| (seed::unit_interval(seed::mix(i ^ (update << 40))) as f32 - 0.5) * 0.01)
        .collect()
}

/// Runs the baseline pass, which adds the raw bits of the update to the sums as integers.
fn add(sum: &mut [i64], update: &[f32]) {
    sum.par_chunks_mut(BLOCK).zip(update.par_chunks(BLOCK)).for_each(|(sum, update)| {
        for (sum, x) in sum.iter_mut().zip(update) {
            *sum = sum.wrapping_add(i64::from(x.to_bits()));
        }
    });
}

fn median(seconds: &mut [f64]) -> f64 {
    seconds.sort_by(f64::total_cmp);
    seconds[seconds.len() / 2]
}
