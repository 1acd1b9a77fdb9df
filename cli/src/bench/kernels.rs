//! `starling bench kernels`: arguments and output of the kernel benchmark.

use crate::{exit::Failure, output, table};
use benchmarks::{
    Size,
    kernels::{
        self, BOUND, DeviceChoice, KernelFigures, KernelOptions, Took,
        noise::{self, NoiseFigures},
        verdict,
    },
};
use serde_json::json;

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
    fn options(&self) -> KernelOptions {
        KernelOptions {
            parameters: self.parameters,
            device: self.device,
            threads: self.threads,
            repeats: self.repeats,
        }
    }
}

/// Checks, measures and prints.
pub(crate) fn measure(args: &Args) -> Result<(), Failure> {
    let measured = kernels::measure(&args.options())?;
    report(args, &measured.device, &measured.kernels)?;
    if args.device == DeviceChoice::Cpu { Ok(()) } else { report_noise(args) }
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
    Ok(verdict(all)?)
}

fn report_noise(args: &Args) -> Result<(), Failure> {
    let options = args.options();
    let parameters = args.parameters.get();
    let mut rows = Vec::new();
    noise::measure(&options, &mut |NoiseFigures { name, variance, seconds, rate, equal }| {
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
    output::line(table::table(&["exact noise on the CPU", "ms", "milliards a second"], &rows))
}
