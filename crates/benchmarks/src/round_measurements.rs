//! Shared helpers for coordinator benchmarks. In-process workers train the `flat` model against a coordinator
//! that runs as a separate process.

use super::in_process_workers::InProcessWorkers;
use crate::{Cluster, ClusterPlan, process};
use causes::{CommandError, FailureCode};
use data::DataSource;
use proto::event::RoundMetrics;
use std::time::Duration;
use tempfile::TempDir;

/// File descriptors per in-process worker: two connections, a lock file and one temporary file. A relay needs
/// the same number per worker.
const FILES_PER_WORKER: u64 = 4;
const FILES: u64 = 200;
/// Round deadline, long enough for a slow machine.
const DEADLINE: Duration = Duration::from_mins(30);

/// Metrics of each round, with the coordinator's CPU time at the end of the round. The first round is a
/// warm-up that opens connections and fetches the model.
#[derive(Debug, Default)]
pub struct RoundMeasurements {
    pub(super) metrics: Vec<RoundMetrics>,
    cpu: Vec<f64>,
}

/// Fails if the limit on open files is too low for `workers` workers.
pub(super) fn check_file_limit<C: Cluster>(workers: u32) -> Result<(), CommandError> {
    let needed = u64::from(workers) * FILES_PER_WORKER + FILES;
    let allowed = C::raise_file_limit();
    if allowed >= needed {
        return Ok(());
    }
    let text = format!(
        "{workers} workers need about {needed} open files, but a process may have {allowed}: raise the hard limit \
         (`ulimit -Hn`) or choose fewer --workers"
    );
    Err(CommandError::new(FailureCode::Failed, text))
}

/// Creates a temporary folder that is deleted on drop.
pub(super) fn temporary_folder() -> Result<TempDir, CommandError> {
    let folder = tempfile::Builder::new().prefix("starling-bench-").tempdir();
    folder.map_err(|error| CommandError::new(FailureCode::Create, format!("temporary folder: {error}")))
}

/// Returns a plan for a coordinator with no worker processes.
pub(super) fn plan(folder: &TempDir, tls: bool) -> ClusterPlan {
    let data = ("bench".to_owned(), DataSource::Digits { train: 10, test: 10, seed: 0 });
    ClusterPlan { folder: folder.path().to_owned(), workers: 0, data, tls }
}

/// Returns a run file with `rounds` measured rounds and one warm-up round. All workers take part in every
/// round.
pub(super) fn spec(name: &str, workers: u32, parameters: u32, rounds: u32) -> String {
    format!(
        "name = \"bench-{name}\"\nrounds = {}\n[model]\nkind = \"flat\"\nparameters = {parameters}\n\
         [data]\nname = \"bench\"\n[local]\nsteps = 1\nbatch = 1\n[cohort]\nmin_workers = {workers}\n\
         min_updates = {workers}\ndeadline_s = {}\n[evaluation]\nevery = 0\n",
        rounds + 1,
        DEADLINE.as_secs()
    )
}

impl RoundMeasurements {
    /// Submits a run and records its rounds until it finishes.
    pub(super) async fn train(
        fleet: &mut impl Cluster,
        worker_pool: &mut InProcessWorkers,
        spec: String,
    ) -> Result<Self, CommandError> {
        let id = fleet.ids().0.ok_or_else(|| CommandError::internal("the coordinator has exited"))?;
        let submitted = fleet.submit(spec).await?;
        let mut rounds = Self::default();
        let each = |metrics: &RoundMetrics| {
            rounds.metrics.push(metrics.clone());
            rounds.cpu.extend(process::cpu_seconds(id));
            Ok(())
        };
        tokio::select! {
            biased;
            dead = worker_pool.wait_for_failure() => return Err(dead),
            ended = fleet.follow(&submitted, each) => ended?,
        }
        Ok(rounds)
    }

    /// Returns the metrics of all rounds except the warm-up round.
    pub fn measured_rounds(&self) -> &[RoundMetrics] {
        self.metrics.get(1..).unwrap_or_default()
    }

    /// Returns the median and maximum round duration, in seconds.
    pub fn seconds(&self) -> (f64, f64) {
        let mut seconds: Vec<f64> = self.measured_rounds().iter().map(|round| round.seconds).collect();
        seconds.sort_by(f64::total_cmp);
        let at = |index: usize| seconds.get(index).copied().unwrap_or_default();
        (at(seconds.len() / 2), at(seconds.len().saturating_sub(1)))
    }

    /// Returns the coordinator's mean CPU time per round, in seconds.
    pub fn cpu(&self) -> f64 {
        let all = self.cpu.last().unwrap_or(&0.0) - self.cpu.first().unwrap_or(&0.0);
        all / self.cpu.len().saturating_sub(1).max(1) as f64
    }
}
