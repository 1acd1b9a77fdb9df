//! Federated training in one process: the coordinator's round machine, its vetting, fold and store, the
//! worker's local run and engine, and a virtual clock instead of sockets.
//!
//! ```text
//! machine ──Assign──▶ job queue (by virtual arrival) ──▶ client threads: state, plan, local run, finish
//!    ▲                                                        │
//!    └── Update ◀── vet, fold ◀── in order of arrival ────────┘      Commit ──▶ means, rule, states, store
//! ```
//!
//! A client that is not training is an entry of an index and, if the algorithm keeps state, a state in
//! memory or in a file. Whole clients run side by side, one thread each; uploads are taken in the order of
//! their virtual arrival and folded in integers, so that threads cannot change a byte. With the cohort,
//! the shares and the seed of a real federation whose workers are called `worker-1`, `worker-2`, … the
//! models have the real one's digests.
//!
//! Time is virtual: a local step takes [`STEP_MS`], on slow clients (`[stragglers]`) a multiple of it, nothing
//! else takes any.

mod absent;
mod aggregation;
mod asynchronous;
mod best;
mod client_thread;
mod clients_at_end;
mod commit;
mod error;
mod job_queue;
mod judging;
mod liars;
mod line;
mod metrics_file;
mod own;
mod private;
mod round;
mod secrets;
mod server;
mod shares;
mod states;
mod stop;
mod stragglers;

pub use best::BestModel;
pub use client_thread::{LocalWork, bare};
pub use clients_at_end::ClientAtEnd;
pub use error::SimulationError;
pub use line::Line;
pub use own::{OwnModel, OwnModels};
pub use round::{Start, run, run_from};
pub use server::remove_state;
pub use shares::Shares;
pub use stop::Stop;

pub(crate) use metrics_file::Metrics;
pub(crate) use server::STATE;

use crate::evaluation::{Calibration, Confusion, Spread};
use data::Dataset;
use engine::{Answers, cuda::Placement};
use proto::{digest::Digest, event::RunEvent, spec::RunSpec};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

/// Milliseconds of virtual time that a local step takes.
pub const STEP_MS: u64 = 10;
/// Clients' names before their number, from 1: those of the demo's workers.
pub const CLIENT: &str = "worker-";

/// A simulation to be run.
#[derive(Debug, Clone)]
pub struct Setup {
    /// The run.
    pub spec: RunSpec,
    /// Number of clients, at least 1.
    pub clients: usize,
    /// Training examples, which are divided among them.
    pub train: Dataset,
    /// Held-out examples, on which the model is evaluated.
    pub test: Option<Dataset>,
    /// Clients that run side by side, at least 1. Results do not depend on it.
    pub threads: usize,
    /// Folder that the simulation writes to. One that was interrupted there goes on.
    pub folder: PathBuf,
    /// Device of local runs and evaluations; side by side on one GPU, too.
    pub placement: Placement,
    /// Least time between two checkpoints; zero: after every round. Results do not depend on it.
    pub checkpoint: Duration,
    /// Bytes of client state that may stay in memory. Results do not depend on it.
    pub memory: u64,
    /// Whether noise and secret draws follow from the run's seed, so that they protect nobody: for tests.
    pub reproducible_noise: bool,
    /// When it stops before its end.
    pub stop: Stop,
    /// Trainer of a model of somebody's own; `spec`, `train` and `test` are then the model's.
    pub own: Option<Arc<(OwnModels, OwnModel)>>,
    /// Whoever answers for a model that is asked and not computed.
    pub answers: Option<Arc<dyn Answers>>,
}

/// Events, for whoever watches.
#[derive(Debug, Clone, Copy)]
pub enum Notice<'a> {
    /// Goes on after so many rounds.
    Started {
        /// Rounds that are committed.
        rounds: u64,
    },
    /// Event of a coordinator's log.
    Event(&'a RunEvent),
    /// A round is over.
    Round(&'a Line),
}

/// A finished simulation.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// Lines of `metrics.jsonl`.
    pub lines: Vec<Line>,
    /// The final model's digest.
    pub digest: Digest,
    /// The final model in the safetensors format.
    pub model: Vec<u8>,
    /// Averages of the model, by name, in the same format.
    pub averages: BTreeMap<String, Vec<u8>>,
    /// The best round and its model, in a run that asks for it.
    pub best: Option<BestModel>,
    /// Why the run stopped before its last round.
    pub stopped: Option<String>,
    /// Scalars in it.
    pub parameters: usize,
    /// How good it is.
    pub evaluation: Option<Evaluation>,
    /// How good it is for each client; empty where the run does not ask and nobody has named them.
    pub clients: Vec<ClientAtEnd>,
}

/// How good a final model is.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Evaluation {
    /// Share of right predictions on the held-out set.
    pub accuracy: Option<f64>,
    /// Mean loss there.
    pub loss: Option<f64>,
    /// Accuracy of clients on held-out examples of their own, or as their mix of labels lets expect.
    pub clients: Option<Spread>,
    /// Top-1 calibration.
    pub calibration: Option<Calibration>,
    /// Classes that were taken for each other; absent for text.
    pub confusion: Option<Confusion>,
    /// Area under the ROC curve of each class, if there are few.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub auc: Vec<Option<f64>>,
}

/// The name of a client, from its number from 0.
pub fn client_name(index: usize) -> String {
    format!("{CLIENT}{}", index + 1)
}

/// The number of a client, from its name.
fn client_index(name: &str) -> Option<usize> {
    name.strip_prefix(CLIENT)?.parse::<usize>().ok()?.checked_sub(1)
}
