//! `starling bench privacy`: arguments and output of the differential privacy benchmark.

use crate::{table, terminal::output};
use benchmarks::{
    ModelSize,
    privacy::{self, NoiseReport, PrivacyOptions},
};
use causes::CommandError;
use serde_json::json;

/// Measures the cost of DP-SGD steps and of central noise.
///
/// A DP-SGD step (per-example clipping, exact noise) is compared with a plain step on the same records. Both
/// timings include reading the batch and exclude the weight update. Central noise is compared with generating
/// its key stream and with a plain pass over the same memory.
///
/// JSON fields for steps (one object per model and batch size): model, parameters, batch, threads, plain_ms,
/// private_ms, noise_ms (medians), ratio, plain_processor_ms, private_processor_ms, noise_processor_ms (mean
/// CPU time of all threads, which a busy machine affects less), processor_ratio.
///
/// JSON fields for noise: parameters, threads, seconds, draws_per_second, gigabytes_per_second (read and
/// written), stream_gigabytes_per_second (ChaCha20 on one thread), pass_seconds.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchPrivacyArgs {
    /// Model kinds: linear, mlp, lenet, cnn
    #[arg(long, value_name = "M,…", value_delimiter = ',', default_values = ["mlp", "lenet", "cnn"])]
    models: Vec<String>,
    /// Batch sizes
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [50_u16, 500],
          value_parser = clap::value_parser!(u16).range(1..=4096))]
    batch: Vec<u16>,
    /// Threads per step
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=512))]
    threads: u16,
    /// Time to spend on each kind of step, in seconds
    #[arg(long, value_name = "S", default_value_t = 2.0, value_parser = seconds)]
    seconds: f64,
    /// Length of the vector that receives central noise; accepts the suffixes k, M and G
    #[arg(long, value_name = "P", default_value = "100M")]
    parameters: ModelSize,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl BenchPrivacyArgs {
    fn options(&self) -> PrivacyOptions {
        PrivacyOptions { threads: self.threads, seconds: self.seconds, parameters: self.parameters }
    }
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(value) if value > 0.0 && value <= 3600.0 => Ok(value),
        _ => Err(format!("`{text}`: expected seconds above 0 and at most 3600")),
    }
}

/// Runs the benchmark and prints the results.
pub(crate) fn measure(args: &BenchPrivacyArgs) -> Result<(), CommandError> {
    let mut rows = Vec::new();
    for model in &args.models {
        for batch in &args.batch {
            let step = privacy::measure_step(model, usize::from(*batch), &args.options())?;
            let [plain, private, noise] = step.wall_ms();
            let cpu = step.cpu_ms();
            let ratios = [private / plain, cpu[1] / cpu[0]];
            if args.json {
                output::line(json!({
                    "model": model, "parameters": step.parameters, "batch": batch, "threads": args.threads,
                    "plain_ms": plain, "private_ms": private, "noise_ms": noise, "ratio": ratios[0],
                    "plain_processor_ms": cpu[0], "private_processor_ms": cpu[1], "noise_processor_ms": cpu[2],
                    "processor_ratio": ratios[1],
                }))?;
            }
            let names = vec![model.clone(), step.parameters.to_string(), batch.to_string()];
            let cells = [plain, private, ratios[0], cpu[0], cpu[1], cpu[2], ratios[1]];
            rows.push([names, cells.map(|value| format!("{value:.2}")).to_vec()].concat());
        }
    }
    if !args.json {
        let heading = [
            "model",
            "parameters",
            "records",
            "plain ms",
            "DP-SGD ms",
            "ratio",
            "plain, processor ms",
            "DP-SGD, processor ms",
            "noise, processor ms",
            "processor ratio",
        ];
        output::line(table::table(&heading, &rows))?;
    }
    noise(args)
}

fn noise(args: &BenchPrivacyArgs) -> Result<(), CommandError> {
    let NoiseReport { threads, seconds, draws, gigabytes, stream_rate, pass } =
        privacy::measure_noise(&args.options())?;
    let size = args.parameters.get();
    if args.json {
        return output::line(json!({
            "parameters": size, "threads": threads, "seconds": seconds, "draws_per_second": draws,
            "gigabytes_per_second": gigabytes, "stream_gigabytes_per_second": stream_rate, "pass_seconds": pass,
        }));
    }
    output::line(format!(
        "central noise on {size} elements: {seconds:.2} s on {threads} threads, {:.1} M draws/s, {gigabytes:.2} \
         GB/s (ChaCha20 alone: {stream_rate:.2} GB/s of key stream on one thread; a plain pass over the memory: \
         {pass:.2} s)",
        draws / 1e6
    ))
}
