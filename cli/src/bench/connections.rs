//! `starling bench connections`: arguments and output of the benchmark with many connected workers.

use super::cluster::LocalCluster;
use crate::{exit::Failure, output, process, table};
use benchmarks::{
    connections::{self, ConnectionOptions, Measured},
    small_size,
};
use proto::limits;
use serde_json::json;

/// Connects many workers to one coordinator and measures what they cost it.
///
/// The coordinator is a process of its own; the workers are real ones inside this process. JSON: one object with workers,
/// tls, connect_seconds (until all are connected), base_bytes (resident, nobody connected),
/// idle_bytes_per_worker, heartbeats, cpu_seconds_per_1000_heartbeats, parameters, rounds,
/// round_seconds_median, round_seconds_max, round_cpu_seconds, after_bytes_per_worker (idle again, with a
/// second connection each for vectors), peak_bytes, open_files, available_bytes (memory of the machine).
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Workers
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    workers: u32,
    /// Scalars of the model; k and M are thousands and millions
    #[arg(long, value_name = "P", default_value_t = 1000, value_parser = small_size::<1>)]
    parameters: u32,
    /// Rounds with all of them
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Seconds of heartbeats alone
    #[arg(long, value_name = "S", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=3600))]
    idle_s: u32,
    /// Encrypts, and everybody has a certificate
    #[arg(long)]
    tls: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl Args {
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

/// Measures and prints.
pub(crate) async fn measure(args: &Args) -> Result<(), Failure> {
    print(args, &Box::pin(connections::measure::<LocalCluster>(&args.options())).await?)
}

fn print(args: &Args, measured: &Measured) -> Result<(), Failure> {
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
            "rounds": measured.rounds.counted().len(), "round_seconds_median": median, "round_seconds_max": max,
            "round_cpu_seconds": measured.rounds.cpu(), "after_bytes_per_worker": after,
            "peak_bytes": measured.peak, "open_files": measured.files,
            "available_bytes": process::available_memory(),
        }));
    }
    output::line(table::pairs(&[
        ("workers connected after", format!("{:.1} s", measured.connect)),
        ("coordinator, nobody connected", table::bytes(measured.base)),
        ("memory per idle worker", table::bytes(idle as u64)),
        ("processor time per 1,000 heartbeats", format!("{:.1} ms", per_thousand * 1e3)),
        ("round, median and longest", format!("{median:.2} s, {max:.2} s")),
        ("processor time of a round", format!("{:.2} s", measured.rounds.cpu())),
        ("memory per worker after rounds", table::bytes(after as u64)),
        ("coordinator's peak", table::bytes(measured.peak)),
        ("its open files", measured.files.to_string()),
    ]))
}
