//! Measures the CPU time per sample of Starling's exact samplers, OpenDP's exact sampler, and `rand_distr`'s
//! inexact normal rounded to integers. `docs/reference/benchmarks.md` reports the results.
//!
//! `cargo build --workspace --examples && target/debug/examples/sampler_speed`

use std::{hint::black_box, num::NonZeroU64, sync::Mutex, thread, time::Instant};

use opendp::{
    domains::{AtomDomain, VectorDomain},
    measurements::make_gaussian,
    measures::ZeroConcentratedDivergence,
    metrics::L2Distance,
};
use privacy::sampler::{
    GaussianKind, GaussianSampler, GaussianSampler32, NoiseKey, SHARD, shards, short::DRAWS,
};
use rand_chacha::{
    ChaCha20Rng,
    rand_core::{Rng, SeedableRng},
};
use rand_distr::{Distribution, StandardNormal};

/// Returns this thread's CPU time in nanoseconds. The kernel updates it every few milliseconds.
fn processor_ns() -> f64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux has this file");
    text.split(' ').next().and_then(|first| first.parse().ok()).expect("the file starts with a number")
}

/// Prints the CPU time per sample, where each call generates `draws` samples.
fn report(name: &str, draws: usize, mut call: impl FnMut(u64)) {
    let started = processor_ns();
    let mut calls = 0;
    while processor_ns() - started < 4e8 {
        // Reading the clock costs as much as hundreds of samples, so batch the calls.
        for _ in 0..10 {
            call(calls);
            calls += 1;
        }
    }
    println!("{:10.1} ns  {name}", (processor_ns() - started) / (calls as f64 * draws as f64));
}

/// Prints the time needed to add noise to a large model on all cores.
#[allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
fn report_large() {
    let mut sum = vec![1_i64; 100_000_000];
    let variance = NonZeroU64::new(1 << 36).expect("not 0");
    let sampler = GaussianSampler::new(GaussianKind::Rounded, variance).expect("in bounds");
    let key = NoiseKey::new([1; 32]).release(1);
    let (started, cores) = (Instant::now(), thread::available_parallelism().map_or(1, usize::from));
    let spent = Mutex::new(0.0);
    let work = Mutex::new(shards(&mut sum));
    let next = || work.lock().expect("the lock is not poisoned").next();
    thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while let Some((shard, part)) = next() {
                    key.noise_shard(&sampler, 0, shard, part, 1);
                }
                *spent.lock().expect("the lock is not poisoned") += processor_ns() / 1e9;
            });
        }
    });
    let (wall, spent) =
        (started.elapsed().as_secs_f64(), spent.into_inner().expect("all threads have ended"));
    println!("{wall:10.2} s   noise for 100 M parameters on {cores} cores ({spent:.2} processor seconds)");
    drop(work);
    black_box(&sum);
}

fn main() {
    report_large();
    let mut sum = vec![0_i64; SHARD];
    let mut random = ChaCha20Rng::seed_from_u64(1);
    let mut bytes = vec![0; 8 * SHARD];
    report("ChaCha20 alone: the 8 bytes of a draw", SHARD, |_| random.fill_bytes(&mut bytes));
    for deviation in [4_u64, 32, 1 << 10, 1 << 16, 1 << 24] {
        for kind in [GaussianKind::Rounded, GaussianKind::Discrete] {
            let variance = NonZeroU64::new(deviation * deviation).expect("not 0");
            let sampler = GaussianSampler::new(kind, variance).expect("in bounds");
            let key = NoiseKey::new([1; 32]);
            if let (GaussianKind::Rounded, Some(short)) = (kind, GaussianSampler32::new(variance)) {
                report(&format!("ours, 32 bits a draw, sigma {deviation}"), SHARD, |call| {
                    let release = key.release(call);
                    let mut draws = short.draws_of(&release, 0, 0);
                    for _ in 0..SHARD / DRAWS {
                        black_box(draws.next_batch());
                    }
                });
            }
            report(&format!("ours, {kind:?}, sigma {deviation}"), SHARD, |call| {
                key.release(call).noise_shard(&sampler, 0, 0, &mut sum, 1);
            });
        }
    }
    report("rand_distr StandardNormal f64 with ChaCha20, rounded to an integer (inexact)", SHARD, |_| {
        for x in &mut sum {
            let normal: f64 = StandardNormal.sample(&mut random);
            *x = x.wrapping_add((normal * 1024.0).round() as i64);
        }
    });
    for deviation in [4.0, 1024.0, 65_536.0] {
        let domain = VectorDomain::new(AtomDomain::<i64>::default());
        let noise = make_gaussian::<_, _, ZeroConcentratedDivergence>(
            domain,
            L2Distance::<f64>::default(),
            deviation,
            None,
        );
        let (noise, zeros) = (noise.expect("a mechanism"), vec![0; 1000]);
        report(&format!("opendp make_gaussian i64, sigma {deviation}"), zeros.len(), |_| {
            black_box(noise.invoke(&zeros).expect("noise"));
        });
    }
    black_box(&sum);
}
