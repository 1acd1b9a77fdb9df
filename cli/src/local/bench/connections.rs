//! `starling bench connections`: arguments and output of the benchmark with many connected workers.

use super::cluster::LocalCluster;
use crate::{runtime::process, table, terminal::output};
use benchmarks::{
    connections::{self, ConnectionOptions, ConnectionReport},
    parse_small_size,
};
use causes::CommandError;
use proto::limits;
use serde_json::json;

/// Measures the coordinator's cost per connected worker.
///
/// The coordinator runs as a separate process. The workers are real workers that run inside this process.
///
/// JSON fields: workers, tls, connect_seconds (until all workers are connected), base_bytes (resident memory
/// without workers), idle_bytes_per_worker, heartbeats, cpu_seconds_per_1000_heartbeats, parameters, rounds,
/// round_seconds_median, round_seconds_max, round_cpu_seconds, after_bytes_per_worker (idle after the rounds,
/// when each worker has a second connection for vectors), peak_bytes, open_files, available_bytes (the
/// machine's available memory).
#[derive(Debug, clap::Args)]
pub(crate) struct BenchConnectionsArgs {
    /// Number of workers
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    workers: u32,
    /// Number of model parameters; accepts the suffixes k and M
    #[arg(long, value_name = "P", default_value_t = 1000, value_parser = parse_small_size::<1>)]
    parameters: u32,
    /// Number of rounds, each with all workers
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Duration of the idle phase, with heartbeats only, in seconds
    #[arg(long, value_name = "S", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=3600))]
    idle_s: u32,
    /// Uses mutual TLS
    #[arg(long)]
    tls: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl BenchConnectionsArgs {
    fn options(&self) -> ConnectionOptions {
        ConnectionOptions {
            workers: self.workers,
            parameters: self.parameters,
            rounds: self.rounds,
            idle_s: self.idle_s,
            tls: self.tls,
        }
    }
}

/// Runs the benchmark and prints the results.
pub(crate) async fn measure(args: &BenchConnectionsArgs) -> Result<(), CommandError> {
    print(args, &Box::pin(connections::measure::<LocalCluster>(&args.options())).await?)
}

fn print(args: &BenchConnectionsArgs, measured: &ConnectionReport) -> Result<(), CommandError> {
    let workers = f64::from(args.workers);
    let each = |bytes: u64| (bytes.saturating_sub(measured.base)) as f64 / workers;
    let heartbeats = workers * measured.idle_seconds / limits::HEARTBEAT.as_secs_f64();
    let per_thousand = measured.idle_cpu / heartbeats * 1_000.0;
    let idle = each(measured.idle);
    let after = each(measured.after);
    let (median, max) = measured.rounds.seconds();
    if args.json {
        return output::line(json!({
            "workers": args.workers, "tls": args.tls, "connect_seconds": measured.connect,
            "base_bytes": measured.base, "idle_bytes_per_worker": idle, "heartbeats": heartbeats,
            "cpu_seconds_per_1000_heartbeats": per_thousand, "parameters": args.parameters,
            "rounds": measured.rounds.measured_rounds().len(), "round_seconds_median": median, "round_seconds_max": max,
            "round_cpu_seconds": measured.rounds.cpu(), "after_bytes_per_worker": after,
            "peak_bytes": measured.peak, "open_files": measured.files,
            "available_bytes": process::available_memory(),
        }));
    }
    output::line(table::pairs(&[
        ("workers connected after", format!("{:.1} s", measured.connect)),
        ("coordinator memory without workers", table::bytes(measured.base)),
        ("memory per idle worker", table::bytes(idle as u64)),
        ("processor time per 1,000 heartbeats", format!("{:.1} ms", per_thousand * 1e3)),
        ("round, median and longest", format!("{median:.2} s, {max:.2} s")),
        ("processor time of a round", format!("{:.2} s", measured.rounds.cpu())),
        ("memory per worker after rounds", table::bytes(after as u64)),
        ("coordinator's peak", table::bytes(measured.peak)),
        ("coordinator's open files", measured.files.to_string()),
    ]))
}
