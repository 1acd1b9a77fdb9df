//! The interface through which benchmarks control a coordinator and its workers, which run as child processes.

use causes::CommandError;
use data::DataSource;
use proto::event::RoundMetrics;
use std::path::PathBuf;

/// Processes to start for a benchmark.
#[derive(Debug, Clone)]
pub struct ClusterPlan {
    /// Existing folder for configurations, logs and state. The coordinator stores its state in `coordinator`, and its
    /// certificate authority in `ca/authority.pem`.
    pub folder: PathBuf,
    /// Number of worker processes.
    pub workers: usize,
    /// Name and source of the data set.
    pub data: (String, DataSource),
    /// Enables mutual TLS.
    pub tls: bool,
}

/// A coordinator with its workers and relays on loopback. Dropping the cluster kills the processes.
#[allow(async_fn_in_trait, reason = "benchmarks await these futures on the calling thread")]
pub trait Cluster: Sized {
    /// Raises this process's limit on open files as far as possible, and returns the new limit.
    fn raise_file_limit() -> u64;

    /// Runs `work` until it finishes or the user interrupts the program.
    async fn interruptible<T>(work: impl Future<Output = Result<T, CommandError>>)
    -> Result<T, CommandError>;

    /// Starts the coordinator and the workers.
    async fn start(plan: &ClusterPlan) -> Result<Self, CommandError>;

    /// Starts a relay in front of the coordinator, and returns its URL.
    async fn start_relay(&mut self, name: &str) -> Result<String, CommandError>;

    /// Returns the URL of the coordinator.
    fn url(&self) -> &str;

    /// Returns the process ids of the coordinator and of the workers.
    fn ids(&self) -> (Option<u32>, Vec<u32>);

    /// Returns the peak resident memory of the coordinator and of the largest worker, in bytes.
    fn peak_memory(&self) -> (Option<u64>, Option<u64>);

    /// Returns the number of connected workers. The first call opens an operator connection, which stays open.
    async fn connected_workers(&mut self) -> Result<usize, CommandError>;

    /// Submits the text of a run file, and returns the id of the run.
    async fn submit(&self, spec: String) -> Result<String, CommandError>;

    /// Passes the metrics of each round to `on_round` until the run ends. Fails if the run fails or a process exits.
    async fn follow(
        &mut self,
        run: &str,
        on_round: impl FnMut(&RoundMetrics) -> Result<(), CommandError>,
    ) -> Result<(), CommandError>;

    /// Stops all processes. Fails if a process does not exit cleanly.
    async fn stop(self) -> Result<(), CommandError>;
}
