//! The event log of a run. It is the authoritative record that operators, tools and metrics all read.

mod best;
mod summary;

pub use best::BestRound;
pub use summary::{SummarisedRecord, read_summary};

use crate::{digest::Digest, v1::RunAlert};
pub use algorithms::evaluation::ClientSpread;
use algorithms::evaluation::{CalibrationEstimate, ConfusionMatrix};
use causes::{Cause, Note};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The response header of `WatchRun` that holds the number of events in the run's log.
pub const LOG_LENGTH_HEADER: &str = "starling-log-length";

/// One event of a run. Serialised as JSON with the key `event`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum RunEvent {
    /// The run was accepted.
    Submitted {
        /// The run's name.
        name: String,
    },
    /// Too few workers are available to open a round.
    Waiting {
        /// Eligible workers that are connected.
        eligible: usize,
        /// Number of workers required.
        needed: usize,
    },
    /// A worker waits for its owner to approve the run.
    ApprovalPending {
        /// Name of the worker.
        worker: String,
    },
    /// A worker whose owner requires approval or a signature takes part in the run.
    RunAccepted {
        /// Name of the worker.
        worker: String,
    },
    /// A worker does not take part, because its owner or the owner's policy refuses the run.
    RunRefused {
        /// Name of the worker.
        worker: String,
        /// Reason that the worker gave.
        detail: String,
        /// The typed form of `detail`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Cause>,
    },
    /// A round started.
    RoundOpened {
        /// Zero-based round number.
        round: u64,
        /// Workers that take part.
        cohort: Vec<String>,
        /// Seconds until its deadline, or 0 if it has none.
        deadline_s: u64,
    },
    /// An update was accepted for aggregation.
    UpdateApplied {
        /// The round.
        round: u64,
        /// Worker that sent it.
        worker: String,
        /// Number of training examples, which is the update's weight.
        examples: u64,
        /// Mean training loss.
        train_loss: Option<f64>,
        /// Seconds of training.
        seconds: f64,
    },
    /// An asynchronous run durably buffered an update for the open model version. These events and the
    /// earlier model versions together record every input of the next version.
    UpdateBuffered {
        /// The open model version.
        round: u64,
        /// Worker that sent it.
        worker: String,
        /// The model version that the update was trained on.
        version: u64,
        /// Difference between the open version and `version`.
        staleness: u64,
        /// Staleness weight: `s(τ)`, or `α s(τ)`.
        weight: f64,
        /// Number of training examples, which is the update's weight in the mean.
        examples: u64,
        /// Mean training loss.
        train_loss: Option<f64>,
        /// Seconds of training.
        seconds: f64,
        /// Digest of the update's decoded values.
        digest: Digest,
        /// Number of buffered updates, including this one.
        buffered: usize,
        /// Number of updates required for a new version.
        buffer_size: usize,
    },
    /// An update was rejected.
    UpdateRejected {
        /// The round that the update was sent for.
        round: u64,
        /// Worker that sent it.
        worker: String,
        /// Label of the `RejectReason`.
        reason: String,
        /// Human-readable details.
        detail: String,
    },
    /// A worker cannot take part in the round.
    WorkerDeclined {
        /// The round.
        round: u64,
        /// Name of the worker.
        worker: String,
        /// Label of the `DeclineReason`.
        reason: String,
        /// Human-readable details.
        detail: String,
        /// The typed form of `detail`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Cause>,
    },
    /// A cohort member's connection is lost.
    WorkerLost {
        /// The round.
        round: u64,
        /// Name of the worker.
        worker: String,
    },
    /// A cohort member reconnected.
    WorkerReturned {
        /// The round.
        round: u64,
        /// Name of the worker.
        worker: String,
    },
    /// A connected cohort member makes no progress.
    WorkerStuck {
        /// The round.
        round: u64,
        /// Name of the worker.
        worker: String,
        /// Seconds since the worker was assigned or last made progress.
        seconds: u64,
    },
    /// These workers missed the round's deadline.
    Late {
        /// The round.
        round: u64,
        /// Names of the workers.
        workers: Vec<String>,
        /// Late workers that are connected but make no progress. The others are slow or disconnected.
        #[serde(default)]
        stuck: Vec<String>,
    },
    /// The deadline passed with too few updates. The round continues with substitute workers.
    RoundShort {
        /// The round.
        round: u64,
        /// Number of updates accepted so far.
        updates: usize,
        /// Number of updates required.
        needed: usize,
        /// Workers added to the cohort.
        substitutes: Vec<String>,
    },
    /// A secure aggregation round has its updates and is waiting for workers to help unmask their sum.
    MasksAwaited {
        /// The round.
        round: u64,
        /// Helpers that have not responded yet.
        workers: Vec<String>,
        /// Number of those helpers that must still respond.
        needed: usize,
    },
    /// A secure aggregation round was committed with an unchanged model, because its updates could not be
    /// summed.
    RoundVoid {
        /// The round.
        round: u64,
        /// Human-readable reason.
        reason: String,
    },
    /// A worker may not send updates until an operator releases it.
    Quarantined {
        /// Name of the worker.
        worker: String,
        /// Number of consecutive rejections.
        rejections: u32,
    },
    /// A round was committed to durable storage.
    RoundCommitted {
        /// The round.
        round: u64,
        /// Number of updates aggregated.
        participants: usize,
        /// Digest of the new model.
        model_digest: Digest,
    },
    /// A round's record in `metrics.jsonl`, published once its evaluation finishes.
    RoundMetrics {
        /// The metrics record.
        metrics: Box<RoundMetrics>,
    },
    /// The first evaluation did not report the metric named by the run file's `best`.
    MetricMissing {
        /// The round.
        round: u64,
        /// The metric that `best` names.
        metric: String,
        /// Names of the metrics that were reported.
        measured: Vec<String>,
    },
    /// Schema negotiation finished with one schema that fits the data of every site.
    SchemaAgreed {
        /// Sites that described their data.
        sites: Vec<String>,
        /// Number of table columns used as features, or 0 for images and text.
        #[serde(default)]
        columns: usize,
        /// Number of model inputs.
        inputs: usize,
        /// Name of the prediction target, such as a column. Empty for images.
        predicts: String,
        /// Class names in index order. Empty for regression and text.
        classes: Vec<String>,
        /// Notes for the sites' owners.
        notes: Vec<String>,
        /// The same notes with their codes, columns and sites.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        typed_notes: Vec<Note>,
    },
    /// An operator paused the run.
    Paused {},
    /// An operator resumed the run, or the coordinator restarted.
    Resumed {
        /// The round at which the run resumes.
        round: u64,
    },
    /// All rounds are committed, or the run stopped early.
    Finished {
        /// Rounds committed.
        rounds: u64,
        /// Digest of the final model.
        model_digest: Digest,
        /// Reason for an early stop.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
        /// The best round, if the run tracks one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        best: Option<BestRound>,
    },
    /// An operator cancelled the run.
    Cancelled {},
    /// The privacy budget is exhausted. The last committed model is final.
    Exhausted {
        /// Rounds committed.
        rounds: u64,
        /// Reason that the privacy check refused another round.
        reason: String,
        /// Digest of the final model.
        model_digest: Digest,
    },
    /// The run failed and cannot continue.
    Failed {
        /// Reason of the failure.
        reason: String,
        /// The typed form of `reason`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Cause>,
    },
    /// A worker was asked for the run's initial model.
    ModelRequested {
        /// Name of the worker.
        worker: String,
    },
    /// The initial model was received, so the trainable tensors are now known.
    ModelReceived {
        /// Worker that supplied the model.
        worker: String,
        /// Number of trainable parameters.
        parameters: u64,
        /// Digest of the initial weights.
        model_digest: Digest,
    },
    /// A finished run was extended with more rounds.
    Extended {
        /// New total number of rounds, including those already committed.
        rounds: u64,
    },
    /// Every worker restarts with an empty client state.
    StatesReset {
        /// The first round that uses the empty states.
        round: u64,
        /// Reason for the reset.
        reason: String,
    },
    /// This run retrains an earlier run without one of its workers (client unlearning).
    TrainedAgain {
        /// Id of the earlier run.
        run: String,
        /// Name of the excluded worker.
        worker: String,
        /// The first round that is retrained.
        round: u64,
    },
    /// This run was replaced by a new run, retrained without one of its workers.
    Replaced {
        /// Id of the new run.
        by: String,
        /// Name of the excluded worker.
        worker: String,
        /// Number of this run's vectors that were deleted.
        deleted: usize,
    },
    /// A condition arose that an operator should know about.
    Alert {
        /// The condition and its remedy.
        #[serde(flatten)]
        alert: RunAlert,
        /// The cause of the decline from which the alert follows, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Cause>,
    },
}

impl RunEvent {
    /// Returns whether this event ends the run.
    pub fn is_last(&self) -> bool {
        matches!(
            self,
            Self::Finished { .. } | Self::Cancelled {} | Self::Failed { .. } | Self::Exhausted { .. }
        )
    }
}

/// The metrics of one round, stored as one line of `metrics.jsonl`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RoundMetrics {
    /// Zero-based round number.
    pub round: u64,
    /// Seconds from opening to commit.
    pub seconds: f64,
    /// Number of updates aggregated. This field, `rejected` and the byte counts are 0 if a private run hides
    /// participation.
    pub participants: usize,
    /// Updates rejected during the round.
    pub rejected: usize,
    /// Mean training loss of the aggregated updates, weighted by example count.
    pub train_loss: Option<f64>,
    /// Mean loss on the coordinator's held-out set.
    pub eval_loss: Option<f64>,
    /// Accuracy on the coordinator's held-out set.
    pub eval_accuracy: Option<f64>,
    /// Mean loss on the workers' held-out sets, weighted by prediction count.
    pub federated_loss: Option<f64>,
    /// Accuracy on the workers' held-out sets.
    pub federated_accuracy: Option<f64>,
    /// Distribution of scores across workers, each evaluated on its own held-out set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<Box<ClientScores>>,
    /// Custom metrics of the model, excluding loss and accuracy. They come from the workers' held-out sets
    /// under federated evaluation, and otherwise from the coordinator's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub eval_metrics: BTreeMap<String, f64>,
    /// Distribution of each custom metric across workers, with equal weight per worker.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub client_metrics: BTreeMap<String, ClientSpread>,
    /// Per-worker scores, for workers whose owners allow them to be shown by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub by_worker: BTreeMap<String, WorkerScores>,
    /// The best evaluated round so far, if the run tracks one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub best: Option<BestRound>,
    /// Payload bytes sent to workers in the round.
    pub bytes_down: u64,
    /// Payload bytes received from workers in the round.
    pub bytes_up: u64,
    /// Scores of the run's averaged models (`ema`, `swa`), in rounds with an evaluation.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub averages: BTreeMap<String, AverageMetrics>,
    /// Privacy budget ε spent so far, or null if the run has no privacy guarantee.
    pub epsilon: Option<f64>,
    /// Staleness and arrival rate of updates. Present only in asynchronous runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asynchronous: Option<AsyncMetrics>,
    /// Digest of the model after the round.
    pub model_digest: Digest,
}

impl RoundMetrics {
    /// Creates a record that has only a round number and a model digest.
    pub fn new(round: u64, model_digest: Digest) -> Self {
        Self {
            round,
            seconds: 0.0,
            participants: 0,
            rejected: 0,
            train_loss: None,
            eval_loss: None,
            eval_accuracy: None,
            federated_loss: None,
            federated_accuracy: None,
            clients: None,
            eval_metrics: BTreeMap::new(),
            client_metrics: BTreeMap::new(),
            by_worker: BTreeMap::new(),
            best: None,
            bytes_down: 0,
            bytes_up: 0,
            averages: BTreeMap::new(),
            epsilon: None,
            asynchronous: None,
            model_digest,
        }
    }

    /// Returns whether any worker reported scores, for a run with federated evaluation.
    pub fn has_federated_scores(&self) -> bool {
        self.federated_loss.is_some() || self.federated_accuracy.is_some() || !self.client_metrics.is_empty()
    }
}

/// Summary of a federated evaluation across workers. It contains aggregates only, never the scores of a named
/// worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClientScores {
    /// Distribution of accuracy, with equal weight per worker.
    pub accuracy: ClientSpread,
    /// Distribution of mean loss, with equal weight per worker.
    pub loss: ClientSpread,
    /// Scores of the personalised models, if the run has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub personal: Option<PersonalScores>,
    /// Top-1 calibration over all predictions, if the run asks for details.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub calibration: Option<CalibrationEstimate>,
    /// Counts of (label, prediction) over all predictions, if the run asks for details.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confusion: Option<ConfusionMatrix>,
    /// Area under the ROC curve of each class over all predictions, if the run asks for details and has few
    /// classes. An entry is null if the class had only positive or only negative examples.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub auc: Vec<Option<f64>>,
}

/// Scores of a model on one worker's held-out set.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct WorkerScores {
    /// Accuracy, loss and custom metrics, where the model reports them.
    pub metrics: BTreeMap<String, f64>,
    /// Counts of (label, prediction), if the run asks for details and has few classes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confusion: Option<ConfusionMatrix>,
    /// Area under the ROC curve of each class, reported together with `confusion`. An entry is null if the
    /// class had only positive or only negative examples.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub auc: Vec<Option<f64>>,
}

/// Scores of the personalised models, each on its worker's held-out set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PersonalScores {
    /// Accuracy over all predictions.
    pub mean_accuracy: f64,
    /// Mean loss over all predictions.
    pub mean_loss: f64,
    /// Distribution of accuracy, with equal weight per worker.
    pub accuracy: ClientSpread,
    /// Distribution of mean loss, with equal weight per worker.
    pub loss: ClientSpread,
}

/// Scores of an averaged model (`ema` or `swa`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct AverageMetrics {
    /// Mean loss on the coordinator's held-out set.
    pub eval_loss: Option<f64>,
    /// Accuracy on the coordinator's held-out set.
    pub eval_accuracy: Option<f64>,
}

/// Staleness and arrival rate of the updates in one model version of an asynchronous run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AsyncMetrics {
    /// Histogram of `(staleness, number of updates)`, sorted by staleness.
    pub staleness: Vec<(u64, usize)>,
    /// Mean staleness.
    pub mean_staleness: f64,
    /// Largest staleness.
    pub max_staleness: u64,
    /// Workers that were training when the version was committed.
    pub training: usize,
    /// Updates accepted per second while the version was open.
    pub updates_per_s: f64,
}
