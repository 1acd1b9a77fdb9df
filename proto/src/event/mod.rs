//! Events of a run, as a log that people, programs and metrics read: the operator's only truth.

mod best;

pub use best::BestRound;

use crate::digest::Digest;
pub use algorithms::evaluation::Spread;
use algorithms::evaluation::{Calibration, Confusion};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One event of a run. Serialised as JSON with the key `event`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum RunEvent {
    /// The run was accepted.
    Submitted {
        /// The run's name.
        name: String,
    },
    /// No round can open.
    Waiting {
        /// Eligible workers that are connected.
        eligible: usize,
        /// How many are needed.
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
    },
    /// A round began.
    RoundOpened {
        /// The round, from 0.
        round: u64,
        /// Workers that take part.
        cohort: Vec<String>,
        /// Seconds until its deadline.
        deadline_s: u64,
    },
    /// An update was counted.
    UpdateApplied {
        /// The round.
        round: u64,
        /// Worker that sent it.
        worker: String,
        /// Training examples: the update's weight.
        examples: u64,
        /// Mean training loss.
        train_loss: Option<f64>,
        /// Seconds of training.
        seconds: f64,
    },
    /// An update is in the buffer of a run without rounds: durable, and part of the version that is open.
    /// With the versions' models these lines say all that a model is a function of.
    UpdateBuffered {
        /// The open version.
        round: u64,
        /// Worker that sent it.
        worker: String,
        /// The version that it was trained on.
        version: u64,
        /// Versions between the two.
        staleness: u64,
        /// Weight for that staleness: `s(τ)`, or `α s(τ)`.
        weight: f64,
        /// Training examples: the update's weight in the mean.
        examples: u64,
        /// Mean training loss.
        train_loss: Option<f64>,
        /// Seconds of training.
        seconds: f64,
        /// Digest of the update's values as they were read.
        digest: Digest,
        /// Updates in the buffer with it.
        buffered: usize,
        /// Updates that make a version.
        buffer_size: usize,
    },
    /// An update was not counted, and why.
    UpdateRejected {
        /// The round that it was for.
        round: u64,
        /// Worker that sent it.
        worker: String,
        /// Reason, from the closed list.
        reason: String,
        /// Details of the fault.
        detail: String,
    },
    /// A worker cannot take part in the round.
    WorkerDeclined {
        /// The round.
        round: u64,
        /// Name of the worker.
        worker: String,
        /// Reason, from the closed list.
        reason: String,
        /// Details of the reason.
        detail: String,
    },
    /// A cohort member's connection is lost.
    WorkerLost {
        /// The round.
        round: u64,
        /// Name of the worker.
        worker: String,
    },
    /// A cohort member is back.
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
        /// Seconds since it was asked or last moved.
        seconds: u64,
    },
    /// The round's deadline passed without these workers.
    Late {
        /// The round.
        round: u64,
        /// Names of the workers.
        workers: Vec<String>,
        /// Late workers that are connected and make no progress; the others are slow, or lost.
        #[serde(default)]
        stuck: Vec<String>,
    },
    /// The deadline passed with too few updates; the round goes on with substitutes.
    RoundShort {
        /// The round.
        round: u64,
        /// Updates counted so far.
        updates: usize,
        /// How many are needed.
        needed: usize,
        /// Workers asked in addition.
        substitutes: Vec<String>,
    },
    /// A secure round has its updates, and workers have not yet helped to take the masks off their sum.
    MasksAwaited {
        /// The round.
        round: u64,
        /// Workers that can help and have not.
        workers: Vec<String>,
        /// How many of them are needed.
        needed: usize,
    },
    /// A secure round is committed without a change: its updates could not be summed up.
    RoundVoid {
        /// The round.
        round: u64,
        /// Reason, in words.
        reason: String,
    },
    /// A worker may not send updates until an operator releases it.
    Quarantined {
        /// Name of the worker.
        worker: String,
        /// Rejections in a row.
        rejections: u32,
    },
    /// A round is durable.
    RoundCommitted {
        /// The round.
        round: u64,
        /// Updates counted.
        participants: usize,
        /// Digest of the new model.
        model_digest: Digest,
    },
    /// The line of `metrics.jsonl` of a round: published when its evaluation is done.
    RoundMetrics {
        /// The line.
        metrics: Box<Metrics>,
    },
    /// The first evaluation did not tell what the run file's `best` asks for.
    MetricMissing {
        /// The round.
        round: u64,
        /// The metric that `best` names.
        metric: String,
        /// Names of the metrics that were told.
        measured: Vec<String>,
    },
    /// The sites have told what their data look like, and one schema fits all.
    SchemaAgreed {
        /// Sites that told.
        sites: Vec<String>,
        /// Columns of a table that the inputs are made of; 0 for images and text.
        #[serde(default)]
        columns: usize,
        /// Inputs of the model.
        inputs: usize,
        /// Name of what is predicted, such as a column; empty for images.
        predicts: String,
        /// Classes, in the order of their numbers; none for numbers and text.
        classes: Vec<String>,
        /// Notes for the sites' owners.
        notes: Vec<String>,
    },
    /// An operator paused the run.
    Paused {},
    /// An operator resumed the run, or the coordinator restarted.
    Resumed {
        /// The round that goes on.
        round: u64,
    },
    /// All rounds are committed, or the run has stopped before its last one.
    Finished {
        /// Rounds committed.
        rounds: u64,
        /// Digest of the final model.
        model_digest: Digest,
        /// Reason for an early stop.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
        /// The best round, in a run that asks for it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        best: Option<BestRound>,
    },
    /// An operator cancelled the run.
    Cancelled {},
    /// The privacy budget is spent; the last committed model stands.
    Exhausted {
        /// Rounds committed.
        rounds: u64,
        /// Reason that the gate gave.
        reason: String,
        /// Digest of the final model.
        model_digest: Digest,
    },
    /// The run cannot go on.
    Failed {
        /// Reason of the failure.
        reason: String,
    },
    /// A worker was asked for the model that the run begins with.
    ModelRequested {
        /// Name of the worker.
        worker: String,
    },
    /// The model of the run has arrived: it is known what is trained.
    ModelReceived {
        /// Worker whose model it is.
        worker: String,
        /// Scalars that are trained.
        parameters: u64,
        /// Digest of the first weights.
        model_digest: Digest,
    },
    /// A finished run goes on.
    Extended {
        /// Rounds that are due now, with those that were committed.
        rounds: u64,
    },
    /// Every worker begins with an empty client state.
    StatesReset {
        /// The first round of which that is so.
        round: u64,
        /// Reason.
        reason: String,
    },
    /// The run is another one that is trained again without one of its workers.
    TrainedAgain {
        /// Id of the other run.
        run: String,
        /// Name of the worker.
        worker: String,
        /// The first round that is trained again.
        round: u64,
    },
    /// The run was trained again without one of its workers, and the new run has taken its place.
    Replaced {
        /// Id of the new run.
        by: String,
        /// Name of the worker.
        worker: String,
        /// Vectors of this run that were deleted.
        deleted: usize,
    },
}

impl RunEvent {
    /// Whether nothing follows.
    pub fn is_last(&self) -> bool {
        matches!(
            self,
            Self::Finished { .. } | Self::Cancelled {} | Self::Failed { .. } | Self::Exhausted { .. }
        )
    }
}

/// One line of `metrics.jsonl`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Metrics {
    /// The round, from 0.
    pub round: u64,
    /// Seconds from opening to commit.
    pub seconds: f64,
    /// Updates counted; 0, as the next and the bytes, where a private run does not tell who took part.
    pub participants: usize,
    /// Updates rejected during the round.
    pub rejected: usize,
    /// Mean training loss of the counted updates, by examples.
    pub train_loss: Option<f64>,
    /// Mean loss on the coordinator's held-out set.
    pub eval_loss: Option<f64>,
    /// Share of right predictions on the coordinator's held-out set.
    pub eval_accuracy: Option<f64>,
    /// Mean loss on the workers' held-out sets, by predictions.
    pub federated_loss: Option<f64>,
    /// Share of right predictions on the workers' held-out sets.
    pub federated_accuracy: Option<f64>,
    /// How the workers fare, each on its own held-out set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<Box<ClientScores>>,
    /// Metrics that the model names itself, but for loss and accuracy, which are above: on the workers' held-out sets
    /// where they evaluate, else on the coordinator's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub eval_metrics: BTreeMap<String, f64>,
    /// How the workers fare by each metric that the model names itself, every worker counted alike.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub client_metrics: BTreeMap<String, Spread>,
    /// Scores of each worker whose owner lets them be shown under its name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub by_worker: BTreeMap<String, WorkerScores>,
    /// The best round so far, once one was evaluated, in a run that asks for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub best: Option<BestRound>,
    /// Payload bytes sent to workers in the round.
    pub bytes_down: u64,
    /// Payload bytes received from workers in the round.
    pub bytes_up: u64,
    /// How good the averages of the model are that the run keeps (`ema`, `swa`), where the model was evaluated.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub averages: BTreeMap<String, AverageMetrics>,
    /// Privacy spent so far; null: the run has no privacy guarantee.
    pub epsilon: Option<f64>,
    /// How old updates were and how fast they came; only in a run without rounds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asynchronous: Option<Asynchrony>,
    /// Digest of the model after the round.
    pub model_digest: Digest,
}

impl Metrics {
    /// A line that tells of nothing but the round and its model.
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
}

/// How the workers fare that evaluated a model, each on its own held-out set. Numbers over workers alone.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClientScores {
    /// Accuracy, every worker counted alike.
    pub accuracy: Spread,
    /// Mean loss, every worker counted alike.
    pub loss: Spread,
    /// Scores of the personal models, in a run that has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub personal: Option<PersonalScores>,
    /// Top-1 calibration over all predictions, if the run asks for details.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub calibration: Option<Calibration>,
    /// Counts of (label, prediction) over all predictions, if the run asks for details.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confusion: Option<Confusion>,
    /// Area under the ROC curve of each class over all predictions, if the run asks for details and has few classes;
    /// null where only one kind of example was seen.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub auc: Vec<Option<f64>>,
}

/// How a model does on one worker's held-out set.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct WorkerScores {
    /// Accuracy, loss and the metrics that the model names itself, as far as it has them.
    pub metrics: BTreeMap<String, f64>,
    /// Counts of (label, prediction), if the run asks for details and has few classes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confusion: Option<Confusion>,
    /// Area under the ROC curve of each class, beside these counts; null where only one kind of example was seen.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub auc: Vec<Option<f64>>,
}

/// How personal models do, each on its worker's held-out set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PersonalScores {
    /// Share of right predictions, by predictions.
    pub mean_accuracy: f64,
    /// Mean loss, by predictions.
    pub mean_loss: f64,
    /// Accuracy, every worker counted alike.
    pub accuracy: Spread,
    /// Mean loss, every worker counted alike.
    pub loss: Spread,
}

/// How good an average of the model is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct AverageMetrics {
    /// Mean loss on the coordinator's held-out set.
    pub eval_loss: Option<f64>,
    /// Share of right predictions on the coordinator's held-out set.
    pub eval_accuracy: Option<f64>,
}

/// Staleness and pace of the updates of a version that a buffer made.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Asynchrony {
    /// How many updates were how many versions behind: (staleness, updates), in order.
    pub staleness: Vec<(u64, usize)>,
    /// Mean staleness.
    pub mean_staleness: f64,
    /// Largest staleness.
    pub max_staleness: u64,
    /// Workers that were training when the version was committed.
    pub training: usize,
    /// Updates counted in a second, over the time in which the version was open.
    pub updates_per_s: f64,
}
