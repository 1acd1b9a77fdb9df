//! The inputs and outputs of the state machine: events, actions, timers and the data that they carry.

use algorithms::evaluation::ModelSelection;
use causes::{Cause, Code, PublicMessage};
use masks::{Masks, Signature};
use proto::{
    digest::Digest,
    event::RunEvent,
    v1::{AbandonReason, DeclineReason, RejectReason},
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

use super::{
    evaluation::{FederatedEvaluation, WorkerReport},
    sampling::WorkerProfile,
    schedule::AsyncState,
    secret::RoundSecret,
    secure::HelperAnswer,
    states::{RunOutcome, UploadDecision},
};

/// Milliseconds on the driver's clock.
pub type Millis = u64;

/// The state from which a machine starts. The default is a new run.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RestoredState {
    /// The number of committed rounds.
    pub round: u64,
    /// The round that was open.
    pub opening: Option<RoundOpening>,
    /// Every worker that has ever been a candidate for a cohort.
    pub members: BTreeSet<String>,
    /// Number of members when the last round was committed.
    pub population_before: usize,
    /// For each worker, the last committed round that included its update.
    pub committed: BTreeMap<String, u64>,
    /// For each worker, the number of rounds that included its update. Stored only if participation is
    /// limited.
    pub participations: BTreeMap<String, u64>,
    /// Worker profiles, if the sampler uses them.
    pub profiles: BTreeMap<String, WorkerProfile>,
    /// Whether an operator paused the run.
    pub paused: bool,
    /// Whether a worker must still provide the initial model.
    pub needs_model: bool,
    /// Whether the data schema must still be negotiated.
    pub needs_schema: bool,
    /// The tasks and buffer of an asynchronous run.
    pub async_state: AsyncState,
    /// The best-round selection, based on the rounds evaluated so far.
    pub selection: ModelSelection,
    /// Workers that the first round waits for, for at most one round deadline.
    pub awaited: BTreeSet<String>,
    /// The secure round that was being unmasked when the run ended.
    pub spent: Option<u64>,
    /// Members whose masking keys are unknown, for example because an ended run was resumed.
    pub keyless: BTreeSet<String>,
}

/// The persisted state of an open round.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundOpening {
    /// Number of the round.
    pub round: u64,
    /// The names of the cohort's members. A worker that was sampled several times is repeated.
    pub cohort: Vec<String>,
    /// The secret that seeds the round's noise and cohort sampling. It is erased when the round is committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<RoundSecret>,
}

/// The metadata of a validated update.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct UpdateStats {
    /// Number of training examples.
    pub examples: u64,
    /// Mean training loss.
    pub train_loss: Option<f64>,
    /// Training time in seconds.
    pub seconds: f64,
}

/// A reference to an update that the driver has stored for an asynchronous run.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct StoredUpdate {
    /// The digest of the update's concatenated vectors.
    pub digest: Digest,
    /// Number of local steps.
    pub steps: u32,
    /// The learning rate of the local steps.
    pub lr: f32,
}

/// An input to the state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The driver is ready. This must be the first event.
    Start,
    /// The driver has reported all workers that were already connected. Follows [`super::RoundMachine::hold_start`].
    Gathered,
    /// The driver starts or stops waiting for site owners to approve the run. No round opens while it waits.
    AwaitApprovals {
        /// Whether the driver is waiting.
        on: bool,
    },
    /// The open round must not close without workers that [`Self::AwaitApprovals`] now waits for.
    Reopen,
    /// A worker has withdrawn its approval of the run. Unlike a disconnected worker, it is not waited for.
    Withdrawn {
        /// Name of the worker.
        worker: String,
    },
    /// An eligible worker has connected.
    Joined {
        /// Name of the worker.
        worker: String,
    },
    /// A worker has disconnected.
    Left {
        /// Name of the worker.
        worker: String,
    },
    /// A validated update has arrived.
    Update {
        /// Name of the worker.
        worker: String,
        /// Number of the round.
        round: u64,
        /// The update's metadata.
        facts: UpdateStats,
    },
    /// A relay's sum of validated updates has arrived.
    Summed {
        /// Number of the round.
        round: u64,
        /// The updates in the sum.
        updates: Vec<AcceptedUpdate>,
    },
    /// A validated update of an asynchronous run is on disk. Sent only while [`super::RoundMachine::defers_uploads`]
    /// is false.
    Stored {
        /// Name of the worker.
        worker: String,
        /// The model version that the update was trained on.
        round: u64,
        /// The update's metadata.
        facts: UpdateStats,
        /// The reference to the stored values.
        kept: StoredUpdate,
    },
    /// An update failed validation.
    Rejected {
        /// Name of the worker.
        worker: String,
        /// Number of the round.
        round: u64,
        /// The category of the rejection.
        reason: RejectReason,
        /// A human-readable explanation.
        detail: String,
    },
    /// A worker has declined a round.
    Declined {
        /// Name of the worker.
        worker: String,
        /// Number of the round.
        round: u64,
        /// The category of the worker's problem.
        reason: DeclineReason,
        /// A human-readable explanation.
        detail: String,
        /// The typed form of `detail`.
        cause: Cause,
    },
    /// A worker reports its progress.
    Progress {
        /// Name of the worker.
        worker: String,
        /// Number of the round.
        round: u64,
        /// The job's phase, and the steps or bytes completed. A changed value counts as progress.
        mark: (i32, u64),
    },
    /// A worker describes its data for schema negotiation.
    Described {
        /// Name of the worker.
        worker: String,
        /// The description, unparsed.
        text: String,
    },
    /// Schema negotiation needs a masked step from the workers that have just answered.
    SumsNeeded,
    /// A worker evaluated the committed model.
    Evaluated {
        /// Name of the worker.
        worker: String,
        /// The committed round whose model it evaluated.
        round: u64,
        /// Scores and metrics of the worker.
        report: WorkerReport,
    },
    /// The metrics of a committed round are complete. Sent once per round, in order.
    Judged {
        /// Number of the round.
        round: u64,
        /// The value of the selection metric, or `None` if the round was not evaluated.
        value: Option<f64>,
    },
    /// The set of a secure round's updates is durable and has been given to the machine.
    Sealed {
        /// Number of the round.
        round: u64,
    },
    /// A helper has answered an unmasking request.
    Answered {
        /// Name of the worker.
        worker: String,
        /// Number of the round.
        round: u64,
        /// Vote, shares or objection.
        answer: HelperAnswer,
    },
    /// A worker objects to a secure round's masking group, and declines until its site owner resolves the
    /// problem.
    Objects {
        /// Name of the worker.
        worker: String,
        /// Number of the round.
        round: u64,
        /// A human-readable explanation.
        detail: String,
        /// The typed form of `detail`.
        cause: Cause,
    },
    /// A worker declines a step of a secure round, because it has taken part in a later round or in another
    /// round with the same number.
    Ahead {
        /// Name of the worker.
        worker: String,
        /// The last round in which the worker has taken part.
        last: u64,
    },
    /// The sum of a secure round has been unmasked.
    Unmasked {
        /// Number of the round.
        round: u64,
        /// Why the result is not a valid sum of updates, if it is not.
        fault: Option<String>,
    },
    /// A secure round needs more updates, because a member has too few neighbours in the set to hide its
    /// update.
    Short {
        /// Number of the round.
        round: u64,
    },
    /// The updates of a secure round cannot be unmasked.
    Spoilt {
        /// Number of the round.
        round: u64,
        /// A human-readable explanation.
        reason: String,
        /// The worker that caused the problem, if known.
        worker: Option<String>,
    },
    /// A timer has expired.
    Timer(MachineTimer),
    /// A commit is durable.
    Committed {
        /// Number of the round.
        round: u64,
        /// Digest of the new model.
        digest: Digest,
    },
    /// The run cannot continue.
    Failed {
        /// A human-readable explanation.
        reason: PublicMessage,
    },
    /// A round would exceed the privacy budget, so the run ends before it.
    Spent {
        /// The first round that exceeds the budget.
        round: u64,
        /// The explanation from the budget check.
        reason: String,
    },
    /// An operator's command.
    Command(OperatorCommand),
    /// A worker was quarantined or released, here or by another run.
    Quarantine {
        /// Name of the worker.
        worker: String,
        /// Whether it was quarantined, rather than released.
        on: bool,
    },
}

/// An operator's command to a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperatorCommand {
    /// Pause after the last committed round, and abandon the open round.
    Pause,
    /// Resume a paused run.
    Resume,
    /// End the run permanently.
    Cancel,
}

/// The identity of a timer. The machine ignores timers that are out of date.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MachineTimer {
    /// A round's deadline.
    Deadline {
        /// Number of the round.
        round: u64,
        /// The number of the attempt within the round.
        attempt: u32,
    },
    /// The deadline of a worker's task in an asynchronous run.
    Task {
        /// Name of the worker.
        worker: String,
        /// The model version that the worker trains on.
        version: u64,
    },
    /// The next check for stalled workers.
    Motion {
        /// Number of the round.
        round: u64,
    },
    /// The timeout for helpers to unmask a secure round.
    Closing {
        /// Number of the round.
        round: u64,
    },
    /// The next retry for workers that object to a masking group.
    Objections {
        /// Number of the round.
        round: u64,
    },
    /// The timeout for the key exchange of a secure run. The driver handles it, and the machine ignores it.
    Introductions,
    /// The timeout for site owners to approve the run. The driver handles it, and the machine ignores it.
    Approvals,
    /// The timeout for a disconnected worker to return.
    Rejoin {
        /// Name of the worker.
        worker: String,
        /// The time at which the worker disconnected.
        since: Millis,
    },
    /// The timeout of a federated evaluation.
    Evaluation {
        /// Number of the committed round.
        round: u64,
    },
    /// The timeout for workers to describe their data.
    Census {
        /// The time at which the timer was set.
        since: Millis,
    },
    /// The timeout for a worker to provide the initial model. It equals the round deadline.
    Model {
        /// Name of the worker.
        worker: String,
        /// The time at which the worker was asked.
        since: Millis,
    },
    /// The timeout for the workers that the first round waits for. It equals the round deadline.
    Awaited,
}

impl MachineTimer {
    /// Returns whether the timer is obsolete once round `committed` is committed, so that the driver may drop
    /// it early.
    pub fn is_over(&self, committed: u64) -> bool {
        match self {
            Self::Deadline { round, .. }
            | Self::Motion { round }
            | Self::Closing { round }
            | Self::Objections { round } => *round <= committed,
            Self::Task { .. }
            | Self::Rejoin { .. }
            | Self::Evaluation { .. }
            | Self::Census { .. }
            | Self::Model { .. }
            | Self::Introductions
            | Self::Approvals
            | Self::Awaited => false,
        }
    }
}

/// An output of the state machine, which the driver must perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Persist the machine's state before performing any later action.
    Persist,
    /// Send the assignment of the open round.
    Assign {
        /// Name of the worker.
        worker: String,
        /// Number of the round.
        round: u64,
        /// The last committed round that included this worker's update.
        committed: Option<u64>,
        /// Time until the deadline.
        remaining_ms: Millis,
    },
    /// Ask a worker for the initial model, or for the description of its data from which the model is built.
    AskModel {
        /// Name of the worker.
        worker: String,
    },
    /// Build the run's schema and model from the workers' data descriptions.
    Agree {
        /// Descriptions, by worker.
        told: BTreeMap<String, String>,
    },
    /// Tell a worker to stop.
    Abandon {
        /// Name of the worker.
        worker: String,
        /// Number of the round.
        round: u64,
        /// The reason that is sent to the worker.
        reason: AbandonReason,
    },
    /// Reply to an upload. For `Accept`, aggregate the update first.
    Verdict {
        /// Name of the worker.
        worker: String,
        /// The decision on the update.
        decision: UploadDecision,
    },
    /// Set a timer, and send `Event::Timer` when it expires.
    Arm {
        /// The timer's identity.
        token: MachineTimer,
        /// The time at which the timer expires.
        at: Millis,
    },
    /// Discard the uploads and partial aggregate of the open round.
    DropUploads,
    /// Persist the set of masked updates and their sum, and give the set to the machine. Then send
    /// [`Event::Sealed`] or [`Event::Spoilt`].
    Seal {
        /// Number of the round.
        round: u64,
    },
    /// Ask a worker to vote for the set.
    AskVote {
        /// Name of the worker.
        worker: String,
    },
    /// Ask a worker for its shares.
    AskShares {
        /// Name of the worker.
        worker: String,
        /// The worker's index among the helpers.
        helper: usize,
        /// Votes for the set, by helper.
        votes: BTreeMap<usize, Signature>,
    },
    /// Remove the masks from the sum, and then send [`Event::Unmasked`].
    Unmask {
        /// Number of the round.
        round: u64,
        /// The masks that remain on the sum.
        masks: Masks,
    },
    /// Apply the aggregate and persist the round, and then send [`Event::Committed`].
    Commit {
        /// Number of the round.
        round: u64,
        /// The accepted updates.
        counted: Vec<AcceptedUpdate>,
        /// The number of workers that have ever been candidates for a cohort, including this round.
        population: usize,
        /// The number of workers that had been candidates before this round.
        population_before: usize,
        /// The number of updates rejected in this round.
        rejected: usize,
        /// Time at which the round was opened.
        opened_at: Millis,
    },
    /// Tell a worker that a round is durable.
    Closed {
        /// Name of the worker.
        worker: String,
        /// Number of the round.
        round: u64,
        /// Whether the round included the worker's update.
        included: bool,
    },
    /// Ask a worker to evaluate the committed model.
    Evaluate {
        /// Name of the worker.
        worker: String,
        /// Number of the committed round.
        round: u64,
    },
    /// Federated evaluation of a round is done.
    FederatedDone {
        /// Number of the committed round.
        round: u64,
        /// Result of the evaluation.
        found: Box<FederatedEvaluation>,
    },
    /// Store the quarantine of a worker.
    Quarantine {
        /// Name of the worker.
        worker: String,
    },
    /// Write to the event log.
    Publish(RunEvent),
    /// End the run.
    End(RunOutcome),
}

/// An update that the state machine has accepted into a round.
#[derive(Debug, Clone, PartialEq)]
pub struct AcceptedUpdate {
    /// Name of the worker that trained it.
    pub worker: String,
    /// The update's metadata.
    pub facts: UpdateStats,
}

impl Event {
    /// Creates a failure that has no more specific code.
    pub fn failed(reason: impl std::fmt::Display) -> Self {
        Self::Failed { reason: PublicMessage::new(Code::RunFailed, reason) }
    }
}
