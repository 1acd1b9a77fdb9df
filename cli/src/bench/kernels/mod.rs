//! How near the passes over a model's vectors come to what memory allows: each against a plain copy on the same device,
//! in turns, after each was checked against arithmetic in f64.

mod cases;
mod noise;

use super::round::Size;
use crate::{
    exit::{Code, Failure},
    output, process, table,
};
use cases::{Case, CpuKernel, MEMORY_BYTES, numbers, widened};
use engine::cuda::{Device, default_folder};
use rayon::{ThreadPool, prelude::*};
use serde_json::json;
use std::{fmt::Display, hint::black_box, str::FromStr, time::Instant};
use training::Cores;

/// Scalars of the vectors that kernels are checked on: no multiple of four.
const CHECKED: usize = 1_000_005;
/// Largest error of a kernel: a few roundings of f32, or one quantum of a fixed-point sum.
const BOUND: f64 = 1e-6;
/// Calls on a GPU between two looks at the clock: launches and waits are far shorter than the work of so many.
const GPU_CALLS: u32 = 10;

/// Checks the kernels of local steps and of sums, then measures them in GB/s, against a copy (`y = x`, read and written
/// bytes) in turns.
///
/// The threads of a CPU share a local step, and have a part each of other vectors. Ends with 1 if an error is above
/// its bound. JSON: one object a line for each kernel, with kernel, device, parameters, threads (of the CPU), bytes (that
/// one call must read and write), seconds (median), gigabytes_per_second, copy_gigabytes_per_second, ratio (above 1 where
/// more is read than written), processor_ratio (of a CPU's processor times, for a machine that has other things to do),
/// error (the largest against f64, relative to numbers above 1, on 1,000,005 scalars), bound, from_cpu (the largest
/// difference from the CPU's kernel). With a GPU then exact Gaussian noise on sums, which a private run draws on the CPU
/// beside it: one object for each law, with noise, variance, device, parameters, seconds, per_second, and equal (whether
/// 196,685 sums are those of one thread).
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Scalars of a vector; k, M and G are thousands, millions and milliards
    #[arg(long, value_name = "P", default_value = "25M")]
    parameters: Size,
    /// cpu, cuda or cuda:N
    #[arg(long, value_name = "DEVICE", default_value = "cpu")]
    device: DeviceChoice,
    /// Threads of the CPU
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=512))]
    threads: u16,
    /// Times that each is measured
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..=100))]
    repeats: u16,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl Args {
    fn cpu_name(&self) -> String {
        format!("cpu, {} threads", self.threads)
    }
}

/// Device that kernels run on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeviceChoice {
    Cpu,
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

/// Figures of one kernel.
struct KernelFigures {
    case: Case,
    error: f64,
    from_cpu: f64,
    kernel: Took,
    copy: Took,
}

/// Checks, measures and prints.
pub(crate) fn measure(args: &Args) -> Result<(), Failure> {
    let needed = args.parameters.get() * MEMORY_BYTES;
    if process::available_memory().is_some_and(|free| needed > free / 10 * 9) {
        let message =
            format!("{} parameters need about {}: choose fewer", args.parameters.get(), table::bytes(needed));
        return Err(Failure::new(Code::Failed, message));
    }
    let pool = rayon::ThreadPoolBuilder::new()
        .num_threads(args.threads.into())
        .build()
        .map_err(Failure::internal)?;
    match args.device {
        DeviceChoice::Cpu => {
            let all = Case::OTHERS.into_iter().chain(Case::STEPS).map(|case| on_cpu(args, &pool, case));
            report(args, &args.cpu_name(), &all.collect::<Result<Vec<_>, _>>()?)
        }
        DeviceChoice::Cuda(ordinal) => {
            let device = Device::open(ordinal, default_folder()).map_err(failed)?;
            let all = Case::STEPS.into_iter().map(|case| on_gpu(args, &device, case));
            report(args, device.name(), &all.collect::<Result<Vec<_>, _>>()?)?;
            noise::measure(args, &pool)
        }
    }
}

fn failed(error: impl Display) -> Failure {
    let hint = "see `starling worker devices` for what this machine has";
    Failure::new(Code::Failed, format!("{error}; {hint}"))
}

fn on_cpu(args: &Args, pool: &ThreadPool, case: Case) -> Result<KernelFigures, Failure> {
    let found = case.on_cpu(CHECKED).result();
    let length = args.parameters.get() as usize;
    let threads = usize::from(args.threads);
    let parts = || (0..threads).map(|thread| (length + thread) / threads);
    let mut kernels: Vec<CpuKernel> = if Case::STEPS.contains(&case) {
        vec![case.on_cpu(length)]
    } else {
        parts().map(|part| case.on_cpu(part)).collect()
    };
    let mut copies: Vec<[Vec<f32>; 2]> = parts().map(|part| [vec![0.0; part], numbers(part, 0)]).collect();
    let call = || {
        pool.install(|| kernels.par_iter_mut().for_each(|kernel| black_box(kernel).call(Cores(threads))));
        Ok(())
    };
    let copy = || {
        pool.install(|| copies.par_iter_mut().for_each(|[to, from]| black_box(to).copy_from_slice(from)));
        Ok(())
    };
    let (kernel, copy) = in_turns(args.repeats, 1, call, copy)?;
    let from_cpu = 0.0;
    Ok(KernelFigures { case, error: difference(&found, &case.exact(CHECKED)), from_cpu, kernel, copy })
}

fn on_gpu(args: &Args, device: &Device, case: Case) -> Result<KernelFigures, Failure> {
    let found = widened(&case.on_gpu(device, CHECKED).and_then(|descent| descent.weights()).map_err(failed)?);
    let descent = case.on_gpu(device, args.parameters.get() as usize).map_err(failed)?;
    let call =
        || (0..GPU_CALLS).try_for_each(|_| descent.step()).and_then(|()| descent.wait()).map_err(failed);
    let copy =
        || (0..GPU_CALLS).try_for_each(|_| descent.copy()).and_then(|()| descent.wait()).map_err(failed);
    let (kernel, copy) = in_turns(args.repeats, GPU_CALLS, call, copy)?;
    let from_cpu = difference(&found, &case.on_cpu(CHECKED).result());
    Ok(KernelFigures { case, error: difference(&found, &case.exact(CHECKED)), from_cpu, kernel, copy })
}

/// Largest difference, relative to numbers above 1; infinite if a number is missing or none.
fn difference(found: &[f64], due: &[f64]) -> f64 {
    let each = found.iter().zip(due).map(|(found, due)| (found - due).abs() / due.abs().max(1.0));
    let least = if found.len() == due.len() { 0.0 } else { f64::INFINITY };
    each.fold(least, |most, one| if one.is_nan() { f64::INFINITY } else { most.max(one) })
}

/// Medians of what one call of a kernel and one of a copy take; each function makes so many `calls`.
fn in_turns(
    repeats: u16,
    calls: u32,
    mut kernel: impl FnMut() -> Result<(), Failure>,
    mut copy: impl FnMut() -> Result<(), Failure>,
) -> Result<(Took, Took), Failure> {
    let timed = |work: &mut dyn FnMut() -> Result<(), Failure>| {
        let began = Instant::now();
        let used = processor();
        work()?;
        let wall = began.elapsed().as_secs_f64();
        let processor = processor() - used;
        Ok::<_, Failure>(Took { wall: wall / f64::from(calls), processor: processor / f64::from(calls) })
    };
    let mut kernels = Vec::new();
    let mut copies = Vec::new();
    for _ in 0..=repeats {
        copies.push(timed(&mut copy)?);
        kernels.push(timed(&mut kernel)?);
    }
    // The first turn gets the pages.
    Ok((Took::median(&kernels[1..]), Took::median(&copies[1..])))
}

fn report(args: &Args, device: &str, all: &[KernelFigures]) -> Result<(), Failure> {
    let parameters = args.parameters.get();
    let rate = |bytes: f64, took: &Took| bytes * parameters as f64 / took.wall / 1e9;
    let mut rows = Vec::new();
    for KernelFigures { case, error, from_cpu, kernel, copy } in all {
        let ours = rate(case.bytes(), kernel);
        let copied = rate(8.0, copy);
        if args.json {
            output::line(json!({
                "kernel": case.name(),
                "device": device,
                "parameters": parameters,
                "threads": args.threads,
                "bytes": case.bytes() * parameters as f64,
                "seconds": kernel.wall,
                "gigabytes_per_second": ours,
                "copy_gigabytes_per_second": copied,
                "ratio": ours / copied,
                "processor_ratio": case.bytes() / kernel.processor / (8.0 / copy.processor),
                "error": error,
                "bound": BOUND,
                "from_cpu": from_cpu,
            }))?;
        }
        let mut row = vec![case.name().to_owned(), format!("{:.3}", kernel.wall * 1e3)];
        row.extend([ours, copied].map(|value| format!("{value:.1}")));
        row.push(format!("{:.2}", ours / copied));
        row.extend([*error, BOUND, *from_cpu].map(|value| format!("{value:.1e}")));
        rows.push(row);
    }
    if !args.json {
        let head = ["kernel", "ms", "GB/s", "copy GB/s", "ratio", "error", "bound", "from cpu"];
        output::line(table::table(&head, &rows))?;
        output::line(format!("{device}, {parameters} parameters"))?;
    }
    verdict(all)
}

/// Time of one call, in seconds.
#[derive(Debug, Clone, Copy)]
struct Took {
    wall: f64,
    /// Seconds of all threads of this process.
    processor: f64,
}

impl Took {
    fn median(all: &[Self]) -> Self {
        let median = |of: fn(&Self) -> f64| median(&mut all.iter().map(of).collect::<Vec<_>>());
        Self { wall: median(|took| took.wall), processor: median(|took| took.processor) }
    }
}

/// Processor seconds so far.
fn processor() -> f64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

fn verdict(all: &[KernelFigures]) -> Result<(), Failure> {
    let bad: Vec<String> = all
        .iter()
        .filter(|found| found.error.max(found.from_cpu) > BOUND)
        .map(|KernelFigures { case, error, from_cpu, .. }| {
            format!("{}: error {error:e}, from the CPU's {from_cpu:e}, at most {BOUND:e}", case.name())
        })
        .collect();
    if bad.is_empty() { Ok(()) } else { Err(Failure::new(Code::Failed, bad.join("; "))) }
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
        for case in Case::OTHERS.into_iter().chain(Case::STEPS) {
            assert!(difference(&case.on_cpu(1_003).result(), &case.exact(1_003)) <= BOUND, "{case:?}");
        }
    }

    #[test]
    fn a_timed_step_moves_the_weights() {
        for case in Case::STEPS {
            let mut kernel = case.on_cpu(1_003);
            kernel.call(Cores(1));
            assert!(difference(&kernel.result(), &case.exact(1_003)) > 1e-3, "{case:?}");
        }
    }

    #[test]
    fn steps_on_a_gpu_are_within_the_same_bound() {
        let device = match Device::open(0, None) {
            Ok(device) => device,
            Err(reason) => return println!("skipped: {reason}"),
        };
        for case in Case::STEPS {
            let found = widened(&case.on_gpu(&device, 1_003).unwrap().weights().unwrap());
            assert!(difference(&found, &case.exact(1_003)) <= BOUND, "{case:?}");
        }
    }

    #[test]
    fn devices_have_names() {
        assert_eq!("cpu".parse(), Ok(DeviceChoice::Cpu));
        assert_eq!("cuda".parse(), Ok(DeviceChoice::Cuda(0)));
        assert_eq!("cuda:3".parse(), Ok(DeviceChoice::Cuda(3)));
        for wrong in ["gpu", "cuda:", "cuda:x", ""] {
            let reason = wrong.parse::<DeviceChoice>().unwrap_err();
            assert!(reason.contains("cuda:N"), "{reason}");
        }
    }
}
