//! `starling bench round`: arguments and output of the round benchmark.

use super::cluster::LocalCluster;
use crate::{runtime::process, terminal::output};
use algorithms::compress::DownloadFormat;
use benchmarks::{
    ClusterPlan, ModelSize,
    gloo::GlooBaseline,
    round::{RoundCase, check_memory, format_table, measure_on},
};
use causes::CommandError;
use indicatif::{ProgressBar, ProgressStyle};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// Measures the time, memory and traffic of a round, without training.
///
/// Starts a coordinator and workers for each combination of worker count and model size. Round time is
/// measured from one commit to the next and compared with two lower bounds. The first is sending the same
/// bytes over loopback TCP. The second adds the checksums, digests, copies, accumulation, server step and
/// model write of a round with all checks. Both bounds and the gloo baseline always use f32.
///
/// JSON fields (one object per combination): workers, parameters, rounds, seconds_median, seconds_min,
/// seconds_max, limit_bytes_seconds (first bound), ratio_bytes (median / first bound), limit_seconds (second
/// bound), ratio (median / second bound), ratio_cpu (the same in CPU time, which other programs barely
/// affect), limit_loopback_cpu_seconds, limit_passes_cpu_seconds and limit_disk_seconds (components of the
/// bounds), coordinator_cpu_seconds and workers_cpu_seconds (per round, all workers together),
/// coordinator_peak_bytes, worker_peak_bytes (largest worker), bytes_down and bytes_up (per round), format,
/// gloo_seconds (median of the baseline) and ratio_gloo (median / baseline; both null without --against-gloo),
/// delay_ms and round_trips (per round; both null without --delay).
#[derive(Debug, clap::Args)]
pub(crate) struct BenchRoundArgs {
    /// Worker counts to measure
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [2_u16, 10],
          value_parser = clap::value_parser!(u16).range(1..=1024))]
    workers: Vec<u16>,
    /// Model sizes in parameters; accepts the suffixes k, M and G
    #[arg(long, value_name = "P,…", value_delimiter = ',', default_values = ["100k", "1M", "10M"])]
    parameters: Vec<ModelSize>,
    /// Rounds to measure, after one warm-up round
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1000))]
    rounds: u64,
    /// Uses TLS, as deployments do; without it, the results exclude the cost of encryption
    #[arg(long)]
    tls: bool,
    /// Format of downloads and uploads; compressed uploads have no error feedback
    #[arg(long, value_name = "FORMAT", default_value = "f32", value_parser = ["f32", "bf16", "int8", "int4"])]
    format: String,
    /// TOML file whose `[store]` section replaces the embedded store; the runs stay in it, so use a scratch schema
    #[arg(long, value_name = "FILE")]
    store: Option<PathBuf>,
    /// Adds this round-trip time between workers and coordinator. Each case also runs without it, and the difference
    /// gives the round trips per round
    #[arg(long, value_name = "MS", conflicts_with = "against_gloo", value_parser = clap::value_parser!(u64).range(1..=1000))]
    delay: Option<u64>,
    /// Also measures a bare broadcast and reduce with torch.distributed over gloo
    #[arg(long)]
    against_gloo: bool,
    /// Python interpreter that has PyTorch installed
    #[arg(long, value_name = "FILE", default_value = platform::system::PYTHON, requires = "against_gloo")]
    python: PathBuf,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark for each combination and prints the results.
pub(crate) async fn measure(args: &BenchRoundArgs) -> Result<(), CommandError> {
    let pairs: Vec<(u16, u64)> = args
        .parameters
        .iter()
        .flat_map(|size| args.workers.iter().map(move |&workers| (workers, size.get())))
        .collect();
    if let Some(available) = process::available_memory() {
        pairs.iter().try_for_each(|&(workers, size)| check_memory(workers, size, available))?;
    }
    let store = args.store.as_deref().map(read_store).transpose()?;
    let delay = args.delay.map(Duration::from_millis);
    let gloo = args.against_gloo.then(|| GlooBaseline::new(&args.python)).transpose()?;
    let format = DownloadFormat::from_name(&args.format);
    let bar = ProgressBar::new(pairs.len() as u64 * (args.rounds + 1) * if delay.is_some() { 2 } else { 1 });
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} rounds  {elapsed}  {wide_msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let mut all = Vec::new();
    for (workers, size) in pairs {
        bar.set_message(format!("{workers} workers, {size} parameters"));
        let case = RoundCase { workers, parameters: size, rounds: args.rounds, format, tls: args.tls };
        let measure = async |delay| {
            let start =
                async |plan: &ClusterPlan| LocalCluster::start_with(plan, store.as_ref(), delay).await;
            Box::pin(measure_on(start, &case, gloo.as_ref(), &|| bar.inc(1))).await
        };
        let mut measured = measure(delay).await?;
        if let Some(delay) = delay {
            // This also passes through the proxy, whose own cost then cancels.
            let undelayed = measure(Some(Duration::ZERO)).await?;
            if measured.count_round_trips(delay, &undelayed) < 0.8
                || delay.as_secs_f64() < undelayed.median() / 4.0
            {
                bar.suspend(|| {
                    output::note(
                        "warning: the delay is too short to count round trips reliably; raise --delay",
                    );
                });
            }
        }
        if args.json {
            bar.suspend(|| output::line(measured.json()))?;
        }
        all.push(measured);
    }
    bar.finish_and_clear();
    if args.json { Ok(()) } else { output::line(format_table(&all)) }
}

/// Reads the `[store]` section of a file. The coordinator validates it.
fn read_store(file: &Path) -> Result<toml::Value, CommandError> {
    let invalid = |why: &str| CommandError::usage(format!("--store {}: {why}", file.display()));
    let mut table =
        output::read_settings(file)?.parse::<toml::Table>().map_err(|error| invalid(error.message()))?;
    table.remove("store").ok_or_else(|| invalid("expected a `[store]` section, as in coordinator.toml"))
}
