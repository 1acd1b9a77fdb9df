//! Compares the speed of the vector kernels with the memory bandwidth limit.
//!
//! Each kernel is checked against `f64` arithmetic, and is timed alternately with a plain copy on the same
//! device.

mod cases;
pub mod noise;

pub use cases::KernelCase;

use crate::{ModelSize, process};
use cases::{CpuKernel, MEMORY_BYTES, random_values, to_f64};
use causes::{CommandError, FailureCode};
use engine::cuda::{CudaDevice, default_folder};
use page::table;
use platform::system::own_cpu_seconds;
use rayon::{ThreadPool, prelude::*};
use std::{fmt::Display, hint::black_box, str::FromStr, time::Instant};
use training::ThreadLimit;

/// Vector length for the accuracy check. It is deliberately not a multiple of four.
const CHECKED: usize = 1_000_005;
/// Largest accepted kernel error: a few `f32` roundings, or one step of a fixed-point sum.
pub const MAX_ERROR: f64 = 1e-6;
/// Number of GPU calls per timing, chosen so that launch and synchronisation overhead is negligible.
const GPU_CALLS: u32 = 10;

/// Size and device of the kernel benchmark.
#[derive(Debug, Clone)]
pub struct KernelOptions {
    /// Number of elements per vector.
    pub parameters: ModelSize,
    /// Device to measure: `cpu`, `cuda` or `cuda:N`.
    pub device: DeviceChoice,
    /// Number of CPU threads.
    pub threads: u16,
    /// Number of timed repetitions per kernel.
    pub repeats: u16,
}

impl KernelOptions {
    /// Returns the name of the CPU device in reports.
    pub fn cpu_name(&self) -> String {
        format!("cpu, {} threads", self.threads)
    }
}

/// Device that kernels run on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceChoice {
    /// The CPU.
    Cpu,
    /// The CUDA device with this ordinal.
    Cuda(usize),
}

impl FromStr for DeviceChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let ordinal = match text {
            "cpu" => return Ok(Self::Cpu),
            "cuda" => Some(0),
            _ => text.strip_prefix("cuda:").and_then(|number| number.parse().ok()),
        };
        ordinal.map(Self::Cuda).ok_or_else(|| format!("`{text}`; expected cpu, cuda or cuda:N"))
    }
}

/// Accuracy and timing of one kernel.
#[derive(Debug)]
pub struct KernelMeasurement {
    /// The kernel.
    pub case: KernelCase,
    /// Largest error against f64 arithmetic.
    pub error: f64,
    /// Largest difference from the result on the CPU.
    pub from_cpu: f64,
    /// Median time of one call.
    pub kernel: CallTime,
    /// Median time of a plain copy.
    pub copy: CallTime,
}

/// Results of all kernels on one device.
#[derive(Debug)]
pub struct KernelReport {
    /// Name of the device.
    pub device: String,
    /// One entry for each kernel.
    pub kernels: Vec<KernelMeasurement>,
}

fn thread_pool(options: &KernelOptions) -> Result<ThreadPool, CommandError> {
    rayon::ThreadPoolBuilder::new()
        .num_threads(options.threads.into())
        .build()
        .map_err(CommandError::internal)
}

/// Checks the accuracy of each kernel and times it.
pub fn measure(options: &KernelOptions) -> Result<KernelReport, CommandError> {
    let needed = options.parameters.get() * MEMORY_BYTES;
    if process::available_memory().is_some_and(|free| needed > free / 10 * 9) {
        let message = format!(
            "{} parameters need about {}: choose fewer",
            options.parameters.get(),
            table::bytes(needed)
        );
        return Err(CommandError::new(FailureCode::Failed, message));
    }
    let pool = thread_pool(options)?;
    match options.device {
        DeviceChoice::Cpu => {
            let all = KernelCase::OTHERS
                .into_iter()
                .chain(KernelCase::STEPS)
                .map(|case| on_cpu(options, &pool, case));
            Ok(KernelReport { device: options.cpu_name(), kernels: all.collect::<Result<_, _>>()? })
        }
        DeviceChoice::Cuda(ordinal) => {
            let device = CudaDevice::open(ordinal, default_folder()).map_err(failed)?;
            let all = KernelCase::STEPS.into_iter().map(|case| on_gpu(options, &device, case));
            Ok(KernelReport { device: device.name().to_owned(), kernels: all.collect::<Result<_, _>>()? })
        }
    }
}

fn failed(error: impl Display) -> CommandError {
    let hint = "see `starling worker devices` for the available devices";
    CommandError::new(FailureCode::Failed, format!("{error}; {hint}"))
}

fn on_cpu(
    options: &KernelOptions,
    pool: &ThreadPool,
    case: KernelCase,
) -> Result<KernelMeasurement, CommandError> {
    let found = case.on_cpu(CHECKED).result();
    let length = options.parameters.get() as usize;
    let threads = usize::from(options.threads);
    let parts = || (0..threads).map(|thread| (length + thread) / threads);
    let mut kernels: Vec<CpuKernel> = if KernelCase::STEPS.contains(&case) {
        vec![case.on_cpu(length)]
    } else {
        parts().map(|part| case.on_cpu(part)).collect()
    };
    let mut copies: Vec<[Vec<f32>; 2]> =
        parts().map(|part| [vec![0.0; part], random_values(part, 0)]).collect();
    let call = || {
        pool.install(|| {
            kernels.par_iter_mut().for_each(|kernel| black_box(kernel).call(ThreadLimit(threads)));
        });
        Ok(())
    };
    let copy = || {
        pool.install(|| copies.par_iter_mut().for_each(|[to, from]| black_box(to).copy_from_slice(from)));
        Ok(())
    };
    let (kernel, copy) = time_alternately(options.repeats, 1, call, copy)?;
    let from_cpu = 0.0;
    Ok(KernelMeasurement {
        case,
        error: difference(&found, &case.reference_result(CHECKED)),
        from_cpu,
        kernel,
        copy,
    })
}

fn on_gpu(
    options: &KernelOptions,
    device: &CudaDevice,
    case: KernelCase,
) -> Result<KernelMeasurement, CommandError> {
    let found = to_f64(&case.on_gpu(device, CHECKED).and_then(|descent| descent.weights()).map_err(failed)?);
    let descent = case.on_gpu(device, options.parameters.get() as usize).map_err(failed)?;
    let call =
        || (0..GPU_CALLS).try_for_each(|_| descent.step()).and_then(|()| descent.wait()).map_err(failed);
    let copy =
        || (0..GPU_CALLS).try_for_each(|_| descent.copy()).and_then(|()| descent.wait()).map_err(failed);
    let (kernel, copy) = time_alternately(options.repeats, GPU_CALLS, call, copy)?;
    let from_cpu = difference(&found, &case.on_cpu(CHECKED).result());
    Ok(KernelMeasurement {
        case,
        error: difference(&found, &case.reference_result(CHECKED)),
        from_cpu,
        kernel,
        copy,
    })
}

/// Returns the largest element-wise difference, which is relative for values above 1. Returns infinity if the
/// lengths differ or a value is NaN.
fn difference(found: &[f64], expected: &[f64]) -> f64 {
    let each = found
        .iter()
        .zip(expected)
        .map(|(found, expected)| (found - expected).abs() / expected.abs().max(1.0));
    let least = if found.len() == expected.len() { 0.0 } else { f64::INFINITY };
    each.fold(least, |most, one| if one.is_nan() { f64::INFINITY } else { most.max(one) })
}

/// Times `kernel` and `copy` alternately, and returns the median time per call of each. Each closure makes
/// `calls` calls.
fn time_alternately(
    repeats: u16,
    calls: u32,
    mut kernel: impl FnMut() -> Result<(), CommandError>,
    mut copy: impl FnMut() -> Result<(), CommandError>,
) -> Result<(CallTime, CallTime), CommandError> {
    let timed = |work: &mut dyn FnMut() -> Result<(), CommandError>| {
        let started = Instant::now();
        let used = own_cpu_seconds();
        work()?;
        let wall = started.elapsed().as_secs_f64();
        let processor = own_cpu_seconds() - used;
        Ok::<_, CommandError>(CallTime {
            wall: wall / f64::from(calls),
            processor: processor / f64::from(calls),
        })
    };
    let mut kernels = Vec::new();
    let mut copies = Vec::new();
    for _ in 0..=repeats {
        copies.push(timed(&mut copy)?);
        kernels.push(timed(&mut kernel)?);
    }
    // Discard the first repetition, which includes page faults.
    Ok((CallTime::median(&kernels[1..]), CallTime::median(&copies[1..])))
}

/// Time of one call, in seconds.
#[derive(Debug, Clone, Copy)]
pub struct CallTime {
    /// Elapsed seconds.
    pub wall: f64,
    /// CPU seconds, summed over all threads of this process.
    pub processor: f64,
}

impl CallTime {
    fn median(all: &[Self]) -> Self {
        let median = |of: fn(&Self) -> f64| median(&mut all.iter().map(of).collect::<Vec<_>>());
        Self { wall: median(|took| took.wall), processor: median(|took| took.processor) }
    }
}

/// Fails if the error of any kernel exceeds the bound.
pub fn check_accuracy(all: &[KernelMeasurement]) -> Result<(), CommandError> {
    let bad: Vec<String> = all
        .iter()
        .filter(|found| found.error.max(found.from_cpu) > MAX_ERROR)
        .map(|KernelMeasurement { case, error, from_cpu, .. }| {
            format!(
                "{}: error {error:e}, difference from the CPU result {from_cpu:e}, limit {MAX_ERROR:e}",
                case.name()
            )
        })
        .collect();
    if bad.is_empty() { Ok(()) } else { Err(CommandError::new(FailureCode::Failed, bad.join("; "))) }
}

fn median(seconds: &mut [f64]) -> f64 {
    seconds.sort_by(f64::total_cmp);
    seconds[seconds.len() / 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kernel_is_within_its_bound() {
        for case in KernelCase::OTHERS.into_iter().chain(KernelCase::STEPS) {
            assert!(
                difference(&case.on_cpu(1_003).result(), &case.reference_result(1_003)) <= MAX_ERROR,
                "{case:?}"
            );
        }
    }

    #[test]
    fn a_timed_step_moves_the_weights() {
        for case in KernelCase::STEPS {
            let mut kernel = case.on_cpu(1_003);
            kernel.call(ThreadLimit(1));
            assert!(difference(&kernel.result(), &case.reference_result(1_003)) > 1e-3, "{case:?}");
        }
    }

    #[test]
    #[ignore = "needs a GPU"]
    fn steps_on_a_gpu_are_within_the_same_bound() {
        let device =
            CudaDevice::open(0, None).unwrap_or_else(|reason| panic!("this test needs a GPU: {reason}"));
        for case in KernelCase::STEPS {
            let found = to_f64(&case.on_gpu(&device, 1_003).unwrap().weights().unwrap());
            assert!(difference(&found, &case.reference_result(1_003)) <= MAX_ERROR, "{case:?}");
        }
    }

    #[test]
    fn device_names_are_parsed() {
        assert_eq!("cpu".parse(), Ok(DeviceChoice::Cpu));
        assert_eq!("cuda".parse(), Ok(DeviceChoice::Cuda(0)));
        assert_eq!("cuda:3".parse(), Ok(DeviceChoice::Cuda(3)));
        for wrong in ["gpu", "cuda:", "cuda:x", ""] {
            let reason = wrong.parse::<DeviceChoice>().unwrap_err();
            assert!(reason.contains("cuda:N"), "{reason}");
        }
    }
}
