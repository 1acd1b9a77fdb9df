//! Measures what many connected workers cost one coordinator process: memory while they are idle, processor
//! time of their heartbeats, and rounds in which all of them take part.

use super::{
    crowd::Crowd,
    rounds::{self, Rounds},
};
use crate::{
    client::Operator,
    exit::{Code, Failure},
    fleet::Fleet,
    life, output, process, table,
};
use proto::limits;
use serde_json::json;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// All must be connected within this time.
const CONNECT: Duration = Duration::from_mins(5);
/// The coordinator is left alone for so long before its memory is read.
const SETTLE: Duration = Duration::from_secs(2);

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
    #[arg(long, value_name = "P", default_value_t = 1000, value_parser = super::round::small_size::<1>)]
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

/// Measurements of the coordinator.
#[derive(Debug, Default)]
struct Measured {
    connect: f64,
    base: u64,
    idle: u64,
    idle_cpu: f64,
    idle_seconds: f64,
    rounds: Rounds,
    after: u64,
    peak: u64,
    files: usize,
}

/// Measures and prints.
pub(crate) async fn measure(args: &Args) -> Result<(), Failure> {
    rounds::check_files(args.workers)?;
    let folder = rounds::folder()?;
    let plan = rounds::plan(&folder, args.tls);
    let mut fleet = life::interruptible(Fleet::start(&plan)).await?;
    let mut crowd = Crowd::new(&plan, fleet.target())?;
    let measured = life::interruptible(one(args, &mut fleet, &mut crowd)).await;
    let left = crowd.leave().await;
    let stopped = fleet.stop().await;
    let measured = measured?;
    left?;
    stopped?;
    print(args, &measured)
}

async fn one(args: &Args, fleet: &mut Fleet, crowd: &mut Crowd) -> Result<Measured, Failure> {
    let id = fleet.ids().0.ok_or_else(|| Failure::internal("the coordinator is gone"))?;
    let resident = || process::resident_memory(id).ok_or_else(|| Failure::internal("no /proc"));
    let cpu = || process::cpu_seconds(id).ok_or_else(|| Failure::internal("no /proc"));
    let mut operator = Operator::connect(fleet.target()).await?;
    operator.runs().await?;
    sleep(SETTLE).await;
    let mut measured = Measured { base: resident()?, ..Measured::default() };
    let began = Instant::now();
    for number in 0..args.workers {
        crowd.add(&format!("w{number}"))?;
    }
    let connected = all_connected(&mut operator, args.workers as usize);
    tokio::select! {
        biased;
        dead = crowd.died() => return Err(dead),
        connected = connected => connected?,
    }
    measured.connect = began.elapsed().as_secs_f64();
    sleep(SETTLE).await;
    measured.idle = resident()?;
    let before = cpu()?;
    let began = Instant::now();
    sleep(Duration::from_secs(u64::from(args.idle_s))).await;
    measured.idle_cpu = cpu()? - before;
    measured.idle_seconds = began.elapsed().as_secs_f64();
    let spec = rounds::spec("connections", args.workers, args.parameters, args.rounds);
    measured.rounds = Rounds::train(fleet, crowd, spec).await?;
    sleep(SETTLE).await;
    measured.after = resident()?;
    measured.peak = process::peak_memory(id).unwrap_or(0);
    measured.files = process::open_files(id).unwrap_or(0);
    Ok(measured)
}

async fn all_connected(operator: &mut Operator, wanted: usize) -> Result<(), Failure> {
    let wait = async {
        loop {
            let connected = operator.workers().await?.iter().filter(|worker| worker.connected).count();
            if connected == wanted {
                return Ok(());
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    let late =
        |_| Failure::new(Code::Failed, format!("not all workers connected within {} s", CONNECT.as_secs()));
    tokio::time::timeout(CONNECT, wait).await.map_err(late)?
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
