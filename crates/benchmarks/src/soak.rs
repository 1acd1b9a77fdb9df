//! Soak test: a long run in which workers leave, are killed, join and rejoin. The coordinator's memory, open
//! files and disk use must not grow beyond what the run needs.

use super::in_process_workers::InProcessWorkers;
use crate::{Cluster, ClusterPlan, process};
use causes::{CommandError, FailureCode};
use data::DataSource;
use proto::event::RoundMetrics;
use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
};

/// Number of resource samples per run.
const SAMPLES: u32 = 40;
/// Allowed memory growth in bytes between the first and last third of the run, since allocators retain pages.
const MEMORY_SLACK: f64 = 8e6;

/// Size of the soak test.
#[derive(Debug, Clone)]
pub struct SoakOptions {
    /// Number of rounds.
    pub rounds: u32,
    /// Number of workers connected at the same time.
    pub workers: u32,
    /// Number of model parameters.
    pub parameters: u32,
    /// Enables mutual TLS.
    pub tls: bool,
}

/// The coordinator's resource use after one round.
#[derive(Debug, Clone, Copy)]
pub struct ResourceSample {
    round: u64,
    /// Resident memory, in bytes.
    pub resident: u64,
    /// Number of open files.
    pub files: usize,
    /// Size of the state folder, in bytes.
    pub disk: u64,
}

/// Observations of a soak test.
#[derive(Debug, Default)]
pub struct SoakReport {
    /// Resource samples, in the order of rounds.
    pub samples: Vec<ResourceSample>,
    /// Number of workers started.
    pub joined: u32,
    /// Number of rounds with an incomplete cohort.
    pub short: u64,
    /// Duration of the run, in seconds.
    pub seconds: f64,
}

/// Runs the rounds and samples the coordinator's resources. `on_round` receives the number of completed rounds.
pub async fn measure<C: Cluster>(
    options: &SoakOptions,
    on_round: &dyn Fn(u64),
) -> Result<SoakReport, CommandError> {
    C::raise_file_limit();
    let folder = tempfile::Builder::new().prefix("starling-soak-").tempdir();
    let folder = folder
        .map_err(|error| CommandError::new(FailureCode::Create, format!("temporary folder: {error}")))?;
    let data = ("bench".to_owned(), DataSource::Digits { train: 10, test: 10, seed: 0 });
    let plan = ClusterPlan { folder: folder.path().to_owned(), workers: 0, data, tls: options.tls };
    let mut fleet = C::interruptible(C::start(&plan)).await?;
    let mut worker_pool = InProcessWorkers::new(&plan, fleet.url())?;
    let store = plan.folder.join("coordinator");
    let measured =
        C::interruptible(measure_cluster(options, &mut fleet, &mut worker_pool, &store, on_round)).await;
    let left = worker_pool.shut_down().await;
    let stopped = fleet.stop().await;
    let measured = measured?;
    left?;
    stopped?;
    Ok(measured)
}

/// Queues of connected and disconnected workers. Workers rejoin in the order in which they left.
struct WorkerRotation {
    here: VecDeque<String>,
    away: VecDeque<String>,
    turns: u32,
}

impl WorkerRotation {
    fn new(workers: u32) -> Self {
        let names = |range: std::ops::Range<u32>| range.map(|number| format!("w{number}")).collect();
        Self { here: names(0..workers), away: names(workers..2 * workers), turns: 0 }
    }

    /// Replaces the longest-connected worker with the longest-disconnected worker.
    fn turn(&mut self, worker_pool: &mut InProcessWorkers) -> Result<(), CommandError> {
        let (Some(leaves), Some(comes)) = (self.here.pop_front(), self.away.pop_front()) else {
            return Ok(());
        };
        if self.turns.is_multiple_of(2) {
            worker_pool.kill(&leaves);
        } else {
            worker_pool.request_shutdown(&leaves);
        }
        worker_pool.add(&comes)?;
        self.turns += 1;
        self.away.push_back(leaves);
        self.here.push_back(comes);
        Ok(())
    }
}

async fn measure_cluster(
    options: &SoakOptions,
    fleet: &mut impl Cluster,
    worker_pool: &mut InProcessWorkers,
    store: &Path,
    on_round: &dyn Fn(u64),
) -> Result<SoakReport, CommandError> {
    let id = fleet.ids().0.ok_or_else(|| CommandError::internal("the coordinator has exited"))?;
    let mut shift = WorkerRotation::new(options.workers);
    shift.here.iter().try_for_each(|name| worker_pool.add(name))?;
    let submitted = fleet.submit(spec(options)).await?;
    let every = u64::from((options.rounds / SAMPLES).max(1));
    let mut measured = SoakReport { joined: options.workers, ..SoakReport::default() };
    let started = std::time::Instant::now();
    let each = |metrics: &RoundMetrics| {
        on_round(metrics.round + 1);
        measured.short += u64::from(metrics.participants < cohort(options) as usize);
        if metrics.round.is_multiple_of(every) {
            let resident = process::resident_memory(id).unwrap_or(0);
            let files = process::open_files(id).unwrap_or(0);
            let disk = disk_usage(store).unwrap_or(0);
            measured.samples.push(ResourceSample { round: metrics.round, resident, files, disk });
        }
        measured.joined += 1;
        shift.turn(worker_pool)
    };
    fleet.follow(&submitted, each).await?;
    measured.seconds = started.elapsed().as_secs_f64();
    Ok(measured)
}

/// Returns the cohort size: half of the connected workers, so that a departing worker is sometimes in the
/// cohort.
fn cohort(options: &SoakOptions) -> u32 {
    options.workers / 2
}

fn spec(options: &SoakOptions) -> String {
    let SoakOptions { rounds, parameters, .. } = options;
    let (cohort, fewest) = (cohort(options), cohort(options) / 2);
    format!(
        "name = \"soak\"\nrounds = {rounds}\n[model]\nkind = \"flat\"\nparameters = {parameters}\n\
         [data]\nname = \"bench\"\n[algorithm]\nkind = \"scaffold\"\n[local]\nsteps = 1\nbatch = 1\n\
         [cohort]\nsize = {cohort}\nmin_workers = {cohort}\nmin_updates = {fewest}\ndeadline_s = 10\nrejoin_s = 1\n\
         [evaluation]\nevery = 0\n"
    )
}

/// Returns the total size of all files under `folder`, in bytes.
fn disk_usage(folder: &Path) -> std::io::Result<u64> {
    let mut folders = vec![PathBuf::from(folder)];
    let mut bytes = 0;
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder)?.flatten() {
            // The file may have been deleted since it was listed.
            let Ok(about) = entry.metadata() else { continue };
            if about.is_dir() { folders.push(entry.path()) } else { bytes += about.len() }
        }
    }
    Ok(bytes)
}

/// Returns the mean of the last third of the samples minus the mean of the first third. Ignores the first
/// sample.
fn growth(samples: &[ResourceSample], of: impl Fn(&ResourceSample) -> f64) -> f64 {
    let samples = &samples[samples.len().min(1)..];
    let third = (samples.len() / 3).max(1);
    let mean = |part: &[ResourceSample]| part.iter().map(&of).sum::<f64>() / part.len().max(1) as f64;
    mean(&samples[samples.len().saturating_sub(third)..]) - mean(&samples[..third.min(samples.len())])
}

/// Returns the names of resources that grew too much, followed by the growth of memory, open files and disk
/// use per round.
pub fn resource_growth(
    options: &SoakOptions,
    samples: &[ResourceSample],
) -> (Vec<&'static str>, f64, f64, f64) {
    let memory = growth(samples, |sample| sample.resident as f64);
    let files = growth(samples, |sample| sample.files as f64);
    let span = growth(samples, |sample| sample.round as f64).max(1.0);
    let disk = growth(samples, |sample| sample.disk as f64) / span;
    let mut grown = Vec::new();
    if memory > MEMORY_SLACK + 0.1 * samples.first().map_or(0.0, |sample| sample.resident as f64) {
        grown.push("memory");
    }
    // Each worker may have one extra connection that is still closing.
    if files > f64::from(options.workers) {
        grown.push("open files");
    }
    // The limit allows for each round's log records, but not for a leaked vector.
    if disk > f64::from(options.parameters) * 2.0 {
        grown.push("disk");
    }
    (grown, memory, files, disk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_resources_are_reported() {
        let options = SoakOptions { rounds: 100, workers: 8, parameters: 10_000, tls: false };
        let run = |memory: u64, files: usize, disk: u64| -> Vec<ResourceSample> {
            let of = |n: u64| ResourceSample {
                round: n * 10,
                resident: 30_000_000 + n * memory,
                files: 20 + n as usize * files,
                disk: 1_000_000 + n * disk,
            };
            (0..10).map(of).collect()
        };
        assert!(resource_growth(&options, &run(10_000, 0, 20_000)).0.is_empty());
        assert_eq!(resource_growth(&options, &run(3_000_000, 0, 0)).0, ["memory"]);
        assert_eq!(resource_growth(&options, &run(0, 3, 0)).0, ["open files"]);
        // Simulates leaking a 40 kB vector in each round.
        assert_eq!(resource_growth(&options, &run(0, 0, 400_000)).0, ["disk"]);
    }
}
