//! Simulates federated training in one process. It uses the real coordinator's state machine, validation,
//! aggregation and store, and the real worker's training code. A virtual clock replaces the network.
//!
//! ```text
//! machine ──Assign──▶ job queue (by virtual arrival) ──▶ client threads: state, plan, local run, finish
//!    ▲                                                        │
//!    └── Update ◀── validate, accumulate ◀── arrival order ───┘      Commit ──▶ means, algorithm, states, store
//! ```
//!
//! An idle client is only an index entry, plus its state in memory or in a file if the algorithm has any.
//! Clients train in parallel, each on one thread. Uploads are processed in virtual arrival order and
//! accumulated as integers, so results do not depend on the thread count. Model digests match those of a real
//! federation with the same cohort, shards and seed whose workers are named `worker-1`, `worker-2`, ….
//!
//! A local step takes [`STEP_MS`] of virtual time, or a multiple of it on slow clients (`[stragglers]`).
//! Everything else is instantaneous.

mod absent;
mod best;
mod byzantine;
mod client_thread;
mod clients_at_end;
mod commit;
pub mod comparison;
mod custom_model;
mod error;
mod evaluator;
mod job_queue;
mod metrics_file;
pub mod participation;
mod private;
mod query_cost;
mod round;
mod round_metrics;
mod secrets;
mod server;
mod shards;
mod site_processes;
mod states;
mod stop;
mod stragglers;

pub use best::BestModel;
pub(crate) use byzantine::ByzantineClients;
pub use client_thread::{LocalWork, train_locally};
pub use clients_at_end::FinalClientMetrics;
pub(crate) use custom_model::{ClientRows, save_with_buffers};
pub use custom_model::{CustomModelInfo, CustomModelPool};
pub use error::SimulationError;
pub use round::{StartOverrides, run, run_from};
pub use round_metrics::SimulatedRoundMetrics;
pub use secrets::reproducible_noise_key;
pub use server::remove_state;
pub use shards::ClientShards;
pub use stop::StopSignal;

pub(crate) use metrics_file::MetricsFile;
pub(crate) use server::STATE;

use crate::evaluation::{CalibrationEstimate, ClientSpread, ConfusionMatrix};
use data::Dataset;
use engine::{ScoreProvider, cuda::Placement};
use proto::{digest::Digest, event::RunEvent};
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

/// Milliseconds of virtual time that a local step takes.
pub const STEP_MS: u64 = 10;
/// Prefix of client names, which is followed by a one-based number as in the demo.
pub const CLIENT: &str = "worker-";

/// Inputs and options of a simulation.
#[derive(Debug, Clone)]
pub struct SimulationSetup {
    /// The run specification.
    pub spec: RunSpec,
    /// Number of clients, at least 1.
    pub clients: usize,
    /// Training examples, which are partitioned across the clients.
    pub train: Dataset,
    /// Held-out examples, on which the model is evaluated.
    pub test: Option<Dataset>,
    /// Number of clients that train in parallel, at least 1. Results do not depend on it.
    pub threads: usize,
    /// Output folder. An interrupted simulation in this folder is resumed.
    pub folder: PathBuf,
    /// Device for training and evaluation. Several clients can share one GPU, and they spread over any further GPUs.
    pub placement: Placement,
    /// Minimum time between checkpoints. Zero writes one after every round. Results do not depend on it.
    pub checkpoint: Duration,
    /// Bytes of client state that may stay in memory. Results do not depend on it.
    pub memory: u64,
    /// Derives noise and secret sampling from the run's seed. This is for tests and gives no privacy.
    pub reproducible_noise: bool,
    /// Condition for stopping early.
    pub stop: StopSignal,
    /// A custom model and its processes. If set, `spec`, `train` and `test` must come from that model.
    pub own: Option<Arc<(CustomModelPool, CustomModelInfo)>>,
    /// Provider that answers queries to a black-box model.
    pub answers: Option<Arc<dyn ScoreProvider>>,
}

/// Progress notification from a federated simulation.
#[derive(Debug, Clone, Copy)]
pub enum SimulationEvent<'a> {
    /// The simulation has started or resumed.
    Started {
        /// Number of rounds already committed.
        rounds: u64,
    },
    /// An event that a real coordinator would log.
    Event(&'a RunEvent),
    /// A round has finished.
    Round(&'a SimulatedRoundMetrics),
}

/// Result of a finished federated simulation.
#[derive(Debug, Clone, PartialEq)]
pub struct SimulationOutcome {
    /// The records in `metrics.jsonl`.
    pub lines: Vec<SimulatedRoundMetrics>,
    /// The final model's digest.
    pub digest: Digest,
    /// The last round's model in the safetensors format.
    pub model: Vec<u8>,
    /// Averages of the model, by name, in the same format.
    pub averages: BTreeMap<String, Vec<u8>>,
    /// The best round and its model, if the run tracks it.
    pub best: Option<BestModel>,
    /// That round, if it is the run's result. The evaluations below describe the result.
    pub selected: Option<summary::SelectedRound>,
    /// Why the run stopped before its last round.
    pub stopped: Option<String>,
    /// Number of model parameters.
    pub parameters: usize,
    /// Evaluation of the final model.
    pub evaluation: Option<FinalEvaluation>,
    /// Per-client evaluation of the final model. Empty unless the run requests it or the data set names its
    /// clients.
    pub clients: Vec<FinalClientMetrics>,
}

impl SimulationOutcome {
    /// Returns the best round if it is the run's result.
    pub fn selected_model(&self) -> Option<&BestModel> {
        self.selected.and(self.best.as_ref())
    }

    /// Returns the file of the run's result.
    pub fn result_model(&self) -> &[u8] {
        self.selected_model().map_or(&self.model, |best| &best.model)
    }

    /// Returns the records up to the round of the run's result.
    pub fn lines_of_result(&self) -> &[SimulatedRoundMetrics] {
        let is_part =
            |line: &SimulatedRoundMetrics| self.selected.is_none_or(|it| line.metrics.round <= it.round);
        &self.lines[..self.lines.partition_point(is_part)]
    }
}

/// Evaluation results of the final model.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FinalEvaluation {
    /// Accuracy on the held-out set.
    pub accuracy: Option<f64>,
    /// Mean loss on the held-out set.
    pub loss: Option<f64>,
    /// Distribution of client accuracies, measured on their held-out examples or estimated from their label
    /// distributions.
    pub clients: Option<ClientSpread>,
    /// Top-1 calibration.
    pub calibration: Option<CalibrationEstimate>,
    /// Confusion matrix, or `None` for text.
    pub confusion: Option<ConfusionMatrix>,
    /// Area under the ROC curve for each class. Empty if there are too many classes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub auc: Vec<Option<f64>>,
}

/// Returns the name of the client with a zero-based index.
pub fn client_name(index: usize) -> String {
    format!("{CLIENT}{}", index + 1)
}

/// Returns the zero-based index of the client with this name.
fn client_index(name: &str) -> Option<usize> {
    name.strip_prefix(CLIENT)?.parse::<usize>().ok()?.checked_sub(1)
}
