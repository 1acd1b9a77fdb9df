//! `starling bench round`: arguments and output of the round benchmark.

use super::cluster::LocalCluster;
use crate::{exit::Failure, output, process};
use benchmarks::{
    Size,
    round::{fits, listing, one},
};
use indicatif::{ProgressBar, ProgressStyle};

/// Measures seconds, memory and traffic of a round, without training.
///
/// Starts a coordinator and workers for each pair of sizes. JSON: one object a line for each pair, with workers, parameters, rounds, seconds_median, seconds_min,
/// seconds_max (from one commit to the next), limit_bytes_seconds (the same bytes over loopback TCP, nothing
/// else), ratio_bytes (median to that), limit_seconds (those, the checksums, digests, copies and folds that
/// the bytes need, the server's step, and a model to disk), ratio (median to that), ratio_cpu (processor seconds to those of the
/// limit: the one that other programs on the machine hardly change), limit_loopback_cpu_seconds,
/// limit_passes_cpu_seconds and limit_disk_seconds (waiting for the disk; what the limits are made of), coordinator_cpu_seconds and
/// workers_cpu_seconds (of a round; all workers together), coordinator_peak_bytes, worker_peak_bytes (the largest of
/// all), bytes_down, bytes_up (of a round).
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Numbers of workers
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [2_u16, 10],
          value_parser = clap::value_parser!(u16).range(1..=1024))]
    workers: Vec<u16>,
    /// Model sizes in scalars; k, M and G are thousands, millions and milliards
    #[arg(long, value_name = "P,…", value_delimiter = ',', default_values = ["100k", "1M", "10M"])]
    parameters: Vec<Size>,
    /// Rounds to measure, after the first
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1000))]
    rounds: u64,
    /// Encrypts, as deployments do; without it the cost of federation alone is measured
    #[arg(long)]
    tls: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Measures all pairs and prints them.
pub(crate) async fn measure(args: &Args) -> Result<(), Failure> {
    let pairs: Vec<(u16, u64)> = args
        .parameters
        .iter()
        .flat_map(|size| args.workers.iter().map(move |&workers| (workers, size.get())))
        .collect();
    if let Some(available) = process::available_memory() {
        pairs.iter().try_for_each(|&(workers, size)| fits(workers, size, available))?;
    }
    let bar = ProgressBar::new(pairs.len() as u64 * (args.rounds + 1));
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} rounds  {elapsed}  {wide_msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let mut all = Vec::new();
    for (workers, size) in pairs {
        bar.set_message(format!("{workers} workers, {size} parameters"));
        let measured =
            Box::pin(one::<LocalCluster>(workers, size, args.rounds, args.tls, &|| bar.inc(1))).await?;
        if args.json {
            bar.suspend(|| output::line(measured.json()))?;
        }
        all.push(measured);
    }
    bar.finish_and_clear();
    if args.json { Ok(()) } else { output::line(listing(&all)) }
}
