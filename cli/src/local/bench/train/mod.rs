//! `starling bench train`: arguments and output of the training step benchmark.

mod gpu_check;

use crate::terminal::output;
use benchmarks::train::{self, TrainOptions, TrainProgress, gpu};
use causes::{CommandError, FailureCode};
use engine::cuda::{DeviceSelection, Placement, Precision};
use indicatif::{ProgressBar, ProgressStyle};
use std::path::PathBuf;

/// Measures training steps (forward pass, backward pass, update) on one fixed batch.
///
/// JSON fields (one object per model, batch size and thread count): model, batch, threads, device,
/// parameters, steps, wall_ms_median, wall_ms_min, processor_ms (per step, all threads), memory_bytes (growth
/// of the process during training). --against-torch adds torch (the same fields, plus version), wall_ratio
/// (of the medians) and processor_ratio. A ratio below 1 means that Starling's engine is faster.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchTrainArgs {
    /// Models: mlp, lenet, cnn-28, cnn-32, char-lstm, char-gpt, resnet18-gn
    #[arg(long, value_name = "M,…", value_delimiter = ',', default_values = train::NAMES)]
    models: Vec<String>,
    /// Batch sizes
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [50_u16],
          value_parser = clap::value_parser!(u16).range(1..=4096))]
    batch: Vec<u16>,
    /// Thread counts to measure
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [1_u16, 2],
          value_parser = clap::value_parser!(u16).range(1..=512))]
    threads: Vec<u16>,
    /// Device: cpu, cuda or cuda:N
    #[arg(long, value_name = "DEVICE", default_value_t = DeviceSelection::Cpu)]
    device: DeviceSelection,
    /// Precision of matrix products on a GPU
    #[arg(long, value_name = "P,…", value_delimiter = ',', default_values_t = [Precision::F32])]
    precision: Vec<Precision>,
    /// Clients to train concurrently on a GPU; step time is the total time divided by the total steps
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [1_u16],
          value_parser = clap::value_parser!(u16).range(1..=64))]
    clients: Vec<u16>,
    /// Verifies every operation, model and kind of local step on the GPU against the CPU instead of
    /// measuring; exits with 1 on a mismatch
    #[arg(long)]
    check: bool,
    /// Time to spend on each row, in seconds; at least three steps are run
    #[arg(long, value_name = "S", default_value_t = 3.0, value_parser = seconds)]
    seconds: f64,
    /// Also measures PyTorch, alternating with the engine, and prints the ratio
    #[arg(long)]
    against_torch: bool,
    /// Python interpreter that has PyTorch installed
    #[arg(long, value_name = "FILE", default_value = platform::system::PYTHON, requires = "against_torch")]
    python: PathBuf,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
    /// The case to measure, as JSON; used internally by the benchmark subprocess
    #[arg(long, hide = true)]
    serve: Option<String>,
}

impl BenchTrainArgs {
    fn options(&self) -> TrainOptions {
        TrainOptions {
            models: self.models.clone(),
            batch: self.batch.clone(),
            threads: self.threads.clone(),
            clients: self.clients.clone(),
            device: self.device,
            precision: self.precision.clone(),
            seconds: self.seconds,
            against_torch: self.against_torch,
            python: self.python.clone(),
        }
    }
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(value) if value > 0.0 && value <= 3600.0 => Ok(value),
        _ => Err(format!("`{text}`: expected seconds above 0 and at most 3600")),
    }
}

/// Runs the benchmark and prints the results.
pub(crate) fn measure(args: &BenchTrainArgs) -> Result<(), CommandError> {
    if let Some(case) = &args.serve {
        return train::serve(case, &mut |reply| output::line(reply));
    }
    if args.check {
        return gpu_check::check(args.device, args.json);
    }
    let placement = Placement::open(args.device, Precision::F32).map_err(|reason| {
        CommandError::new(FailureCode::NotFound, format!("--device {}: {reason}", args.device))
    })?;
    if placement.device.is_some() {
        return measure_gpu(args);
    }
    if args.precision != [Precision::F32] || args.clients != [1] {
        output::note("--precision and --clients are for a GPU; the CPU measures f32 and one client");
    }
    let bar = ProgressBar::new((args.models.len() * args.batch.len() * args.threads.len()) as u64);
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} rows  {elapsed}  {wide_msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let rows = train::measure(&args.options(), &mut |progress| {
        match progress {
            TrainProgress::Started(case) => bar.set_message(case),
            TrainProgress::Finished(row) => {
                if args.json {
                    bar.suspend(|| output::line(row))?;
                }
                bar.inc(1);
            }
        }
        Ok(())
    })?;
    bar.finish_and_clear();
    if args.json { Ok(()) } else { output::line(train::format_table(&rows)) }
}

fn measure_gpu(args: &BenchTrainArgs) -> Result<(), CommandError> {
    let rows = gpu::measure(&args.options(), &mut |row| {
        if args.json {
            output::line(row)?;
        } else {
            output::note(row);
        }
        Ok(())
    })?;
    if args.json { Ok(()) } else { output::line(gpu::format_gpu_table(&rows)) }
}
