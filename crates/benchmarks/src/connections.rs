//! Measures the cost of many connected workers to one coordinator: idle memory, CPU time for heartbeats, and
//! the duration of rounds with all workers.

use super::{
    in_process_workers::InProcessWorkers,
    round_measurements::{self, RoundMeasurements},
};
use crate::{Cluster, process};
use causes::{CommandError, FailureCode};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Timeout for all workers to connect.
const CONNECT: Duration = Duration::from_mins(5);
/// Idle time before the coordinator's memory use is read.
const SETTLE: Duration = Duration::from_secs(2);

/// Size of the connection benchmark.
#[derive(Debug, Clone)]
pub struct ConnectionOptions {
    /// Number of workers.
    pub workers: u32,
    /// Number of model parameters.
    pub parameters: u32,
    /// Number of measured rounds. Every worker takes part in each round.
    pub rounds: u32,
    /// Length of the idle period, in seconds. Workers send only heartbeats during this period.
    pub idle_s: u32,
    /// Enables mutual TLS.
    pub tls: bool,
}

/// Measurements of the coordinator.
#[derive(Debug, Default)]
pub struct ConnectionReport {
    /// Seconds until all workers were connected.
    pub connect: f64,
    /// Resident bytes before any worker connected.
    pub base: u64,
    /// Resident bytes with all workers idle.
    pub idle: u64,
    /// Processor seconds used during the idle period.
    pub idle_cpu: f64,
    /// Length of the idle period, in seconds.
    pub idle_seconds: f64,
    /// The training rounds.
    pub rounds: RoundMeasurements,
    /// Resident bytes after the rounds.
    pub after: u64,
    /// Peak resident bytes.
    pub peak: u64,
    /// Number of open files after the rounds.
    pub files: usize,
}

/// Connects the workers, leaves them idle, and then trains with all of them.
pub async fn measure<C: Cluster>(options: &ConnectionOptions) -> Result<ConnectionReport, CommandError> {
    round_measurements::check_file_limit::<C>(options.workers)?;
    let folder = round_measurements::temporary_folder()?;
    let plan = round_measurements::plan(&folder, options.tls);
    let mut fleet = C::interruptible(C::start(&plan)).await?;
    let mut worker_pool = InProcessWorkers::new(&plan, fleet.url())?;
    let measured = C::interruptible(measure_cluster(options, &mut fleet, &mut worker_pool)).await;
    let left = worker_pool.shut_down().await;
    let stopped = fleet.stop().await;
    let measured = measured?;
    left?;
    stopped?;
    Ok(measured)
}

async fn measure_cluster(
    options: &ConnectionOptions,
    fleet: &mut impl Cluster,
    worker_pool: &mut InProcessWorkers,
) -> Result<ConnectionReport, CommandError> {
    let id = fleet.ids().0.ok_or_else(|| CommandError::internal("the coordinator has exited"))?;
    let resident = || process::resident_memory(id).ok_or_else(|| CommandError::internal("cannot read /proc"));
    let cpu = || process::cpu_seconds(id).ok_or_else(|| CommandError::internal("cannot read /proc"));
    // The baseline includes the operator's connection.
    fleet.connected_workers().await?;
    sleep(SETTLE).await;
    let mut measured = ConnectionReport { base: resident()?, ..ConnectionReport::default() };
    let started = Instant::now();
    for number in 0..options.workers {
        worker_pool.add(&format!("w{number}"))?;
    }
    let connected = all_connected(fleet, options.workers as usize);
    tokio::select! {
        biased;
        dead = worker_pool.wait_for_failure() => return Err(dead),
        connected = connected => connected?,
    }
    measured.connect = started.elapsed().as_secs_f64();
    sleep(SETTLE).await;
    measured.idle = resident()?;
    let before = cpu()?;
    let started = Instant::now();
    sleep(Duration::from_secs(u64::from(options.idle_s))).await;
    measured.idle_cpu = cpu()? - before;
    measured.idle_seconds = started.elapsed().as_secs_f64();
    let spec = round_measurements::spec("connections", options.workers, options.parameters, options.rounds);
    measured.rounds = RoundMeasurements::train(fleet, worker_pool, spec).await?;
    sleep(SETTLE).await;
    measured.after = resident()?;
    measured.peak = process::peak_memory(id).unwrap_or(0);
    measured.files = process::open_files(id).unwrap_or(0);
    Ok(measured)
}

async fn all_connected(fleet: &mut impl Cluster, wanted: usize) -> Result<(), CommandError> {
    let wait = async {
        loop {
            let connected = fleet.connected_workers().await?;
            if connected == wanted {
                return Ok(());
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    let late = |_| {
        CommandError::new(
            FailureCode::Failed,
            format!("not all workers connected within {} s", CONNECT.as_secs()),
        )
    };
    tokio::time::timeout(CONNECT, wait).await.map_err(late)?
}
