//! `starling bench kernels`: arguments and output of the kernel benchmark.

use crate::{table, terminal::output};
use benchmarks::{
    ModelSize,
    kernels::{
        self, CallTime, DeviceChoice, KernelMeasurement, KernelOptions, MAX_ERROR, check_accuracy,
        noise::{self, NoiseMeasurement},
    },
};
use causes::CommandError;
use serde_json::json;

/// Verifies the local-step and summation kernels, then measures their throughput.
///
/// Each kernel is timed alternately with a copy (`y = x`), counting bytes read and written. CPU threads share
/// one local step. For other kernels, each thread processes a part of the vector. Exits with 1 if a numerical
/// error exceeds its bound.
///
/// JSON fields (one object per kernel): kernel, device, parameters, threads (CPU), bytes (read and written
/// per call), seconds (median), gigabytes_per_second, copy_gigabytes_per_second, ratio (can exceed 1 if a
/// kernel reads more than it writes), processor_ratio (from CPU time, for busy machines), error (largest
/// error against f64 on 1,000,005 values, relative for values above 1), bound, from_cpu (largest difference
/// from the CPU kernel).
///
/// With a GPU, the benchmark also measures exact Gaussian noise, which private runs sample on the CPU. JSON
/// fields (one object per distribution): noise, variance, device, parameters, seconds, per_second, equal
/// (whether 196,685 sums match the single-threaded result).
#[derive(Debug, clap::Args)]
pub(crate) struct BenchKernelsArgs {
    /// Vector length; accepts the suffixes k, M and G
    #[arg(long, value_name = "P", default_value = "25M")]
    parameters: ModelSize,
    /// Device: cpu, cuda or cuda:N
    #[arg(long, value_name = "DEVICE", default_value = "cpu")]
    device: DeviceChoice,
    /// Number of CPU threads
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=512))]
    threads: u16,
    /// Number of repetitions
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..=100))]
    repeats: u16,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl BenchKernelsArgs {
    fn options(&self) -> KernelOptions {
        KernelOptions {
            parameters: self.parameters,
            device: self.device,
            threads: self.threads,
            repeats: self.repeats,
        }
    }
}

/// Verifies the kernels, runs the benchmark and prints the results.
pub(crate) fn measure(args: &BenchKernelsArgs) -> Result<(), CommandError> {
    let measured = kernels::measure(&args.options())?;
    report(args, &measured.device, &measured.kernels)?;
    if args.device == DeviceChoice::Cpu { Ok(()) } else { report_noise(args) }
}

fn report(args: &BenchKernelsArgs, device: &str, all: &[KernelMeasurement]) -> Result<(), CommandError> {
    let parameters = args.parameters.get();
    let rate = |bytes: f64, took: &CallTime| bytes * parameters as f64 / took.wall / 1e9;
    let mut rows = Vec::new();
    for KernelMeasurement { case, error, from_cpu, kernel, copy } in all {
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
                "bound": MAX_ERROR,
                "from_cpu": from_cpu,
            }))?;
        }
        let mut row = vec![case.name().to_owned(), format!("{:.3}", kernel.wall * 1e3)];
        row.extend([ours, copied].map(|value| format!("{value:.1}")));
        row.push(format!("{:.2}", ours / copied));
        row.extend([*error, MAX_ERROR, *from_cpu].map(|value| format!("{value:.1e}")));
        rows.push(row);
    }
    if !args.json {
        let head = ["kernel", "ms", "GB/s", "copy GB/s", "ratio", "error", "bound", "from cpu"];
        output::line(table::table(&head, &rows))?;
        output::line(format!("{device}, {parameters} parameters"))?;
    }
    check_accuracy(all)
}

fn report_noise(args: &BenchKernelsArgs) -> Result<(), CommandError> {
    let options = args.options();
    let parameters = args.parameters.get();
    let mut rows = Vec::new();
    noise::measure(&options, &mut |NoiseMeasurement { name, variance, seconds, rate, equal }| {
        if args.json {
            output::line(json!({
                "noise": name, "variance": variance, "device": options.cpu_name(), "parameters": parameters,
                "seconds": seconds, "per_second": rate, "equal": equal,
            }))?;
        }
        rows.push(vec![name, format!("{:.3}", seconds * 1e3), format!("{:.2}", rate / 1e9)]);
        Ok(())
    })?;
    if args.json {
        return Ok(());
    }
    output::line(table::table(&["exact noise on the CPU", "ms", "billion samples/s"], &rows))
}
