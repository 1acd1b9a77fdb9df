//! The commands that a run's actor receives, and their replies.

use crate::{
    aggregation::aggregator::{Aggregator, Contribution},
    machine::{self, Event, UploadDecision},
    store::{ReplacedRun, RunRecord, StoredEvent, audit::AuditNote},
    system::host::ModelEvaluation,
};
use algorithms::{Vector, average::AverageKind};
use page::view::CohortView;
use proto::{
    event::RoundMetrics,
    model::InitialModelData,
    v1::{Introduction, OfferAnswer, Progress, RunDetail, RunSignature, RunSummary},
};
use spec::RunSpec;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The result of a successful commit.
#[derive(Debug)]
pub(crate) struct CommittedRound {
    pub(crate) record: RunRecord,
    pub(crate) metrics: RoundMetrics,
    /// The model and its running averages so far, if the coordinator evaluates them.
    pub(crate) evaluated: Option<(Vector, Vec<(AverageKind, Vector)>)>,
    /// The finished aggregator, whose memory the next round may reuse.
    pub(crate) aggregator: Aggregator,
    /// Set if the privacy budget does not allow another round, with the reason.
    pub(crate) budget_stop_reason: Option<String>,
}

/// The reason why a round was not committed. The stored record is unchanged.
#[derive(Debug)]
pub(crate) struct CommitFailure {
    /// True if the round would exceed the privacy budget, and false if aggregation or the server step failed.
    pub(crate) budget_exhausted: bool,
    /// The explanation for the operator.
    pub(crate) reason: String,
    /// The log events that would have been written with the round.
    pub(crate) events: Vec<StoredEvent>,
}

/// The result of a round's central evaluation.
#[derive(Debug)]
pub(crate) struct CentralEvaluation {
    pub(crate) model: ModelEvaluation,
    pub(crate) averages: Vec<(AverageKind, ModelEvaluation)>,
}

/// Asks an actor to delete its run and exit.
#[derive(Debug)]
pub(crate) struct DeletionRequest {
    /// The audit entry, which is written in the same transaction.
    pub(crate) note: AuditNote,
    pub(crate) reply: oneshot::Sender<Result<(), DeletionError>>,
}

/// The reason why an actor did not delete its run.
#[derive(Debug)]
pub(crate) enum DeletionError {
    /// The run has not ended.
    Active,
    /// The run was cancelled during a commit that is still in progress.
    Committing,
    /// The store failed.
    Store(String),
}

/// The reason why a run cannot continue. The message is printed after the run's name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResumeError {
    /// Only a failed run can be resumed.
    #[error("is {state}")]
    NotFailed {
        /// The name of the run's state.
        state: &'static str,
    },
    /// Only a finished run can get more rounds.
    #[error("is {state}; only a finished run can be extended")]
    NotFinished {
        /// The name of the run's state.
        state: &'static str,
    },
    /// A failed private run cannot be resumed, because its rounds are charged to the budget only once.
    #[error(
        "is private and cannot be resumed after a failure; start a new run from its model, if the privacy \
         budget allows: `starling run submit FILE --from {run}`"
    )]
    PaidAndFailed {
        /// Id of the run.
        run: String,
    },
    /// A private run's guarantee covers a fixed number of rounds.
    #[error(
        "has a privacy guarantee for {rounds} rounds only; start a new run from its model, if the privacy \
         budget allows: `starling run submit FILE --from {run}`"
    )]
    Promised {
        /// The number of rounds in the run file.
        rounds: u64,
        /// Id of the run.
        run: String,
    },
    /// An evaluation-only run evaluates its model once.
    #[error("has already evaluated its model; to repeat that, use `starling run submit FILE --from {run}`")]
    Evaluated {
        /// Id of the run.
        run: String,
    },
    /// An analysis ends with its result.
    #[error("is an analysis, which has no more rounds to run; submit a new run file instead")]
    Analysed,
    /// Workers never mask their answer to one question twice, and the noise is calibrated for one answer.
    #[error(
        "is a private analysis whose masked answers can no longer be unmasked; submit it again, if the privacy budget allows"
    )]
    PrivateAnalysis,
    /// The run has no client state to reset.
    #[error("keeps no client state; resume it without `--reset-client-state`")]
    NoStates,
    /// A private run's guarantee depends on the rounds in which each worker took part.
    #[error("is private, and its client states cannot be reset; start a new run from its model instead")]
    PrivateStates,
    /// The run's files are damaged, or its record is invalid.
    #[error("cannot be resumed: {0}")]
    Damaged(String),
    /// A shutdown or a cancellation ended the wait for disk space.
    #[error("was interrupted while it waited for disk space")]
    Interrupted,
    /// The new number of rounds is invalid.
    #[error("cannot be extended: {0}")]
    Rounds(String),
}

/// The capacity of a run's command queue. Senders wait when it is full.
pub(crate) const QUEUE: usize = 1_024;

/// A message to a run's actor.
#[derive(Debug)]
pub(crate) enum ActorCommand {
    /// An event for the machine.
    Machine(Event),
    /// A connected worker cannot take part, for this reason. `None` means that it has disconnected.
    Unfit { worker: String, why: Option<String> },
    /// The run is no longer the only active one.
    SecondRun,
    /// Asks whether a worker may upload.
    Offer { worker: String, round: u64, reply: oneshot::Sender<UploadDecision> },
    /// A complete upload to aggregate.
    Deliver { upload: Box<Contribution>, reply: oneshot::Sender<UploadDecision> },
    /// Asks whether a relay may upload the sum of these workers' updates.
    OfferSum { workers: Vec<String>, round: u64, reply: oneshot::Sender<UploadDecision> },
    /// A worker's offer or vector in a masked or noised evaluation.
    ScoreSum { worker: String, round: u64, report: proto::score_sums::SumReport },
    /// Keys of a worker in a run with secure aggregation.
    Introduced { worker: String, introduction: Box<Introduction> },
    /// The machine's event for a worker's decline.
    Declined(Event),
    /// A worker confirms the run.
    Confirmed { worker: String, round: u64, limit: Option<proto::v1::QueryLimit> },
    /// A worker's answer to the offer of the run.
    OfferAnswered { worker: String, answer: OfferAnswer },
    /// A new signature and the run file that it signs. The reply is `None` if that is not this run's file.
    Sign {
        signature: RunSignature,
        signed: Box<RunSpec>,
        note: Box<AuditNote>,
        reply: oneshot::Sender<Option<RunSummary>>,
    },
    /// The run's submitter was revoked or restored.
    SubmitterChanged,
    /// A payload or header that failed validation.
    Refuse { event: Event, reply: oneshot::Sender<UploadDecision> },
    /// The initial model, from the worker that was asked for it. If the store fails there is no reply, and
    /// the worker sends it again.
    Begin { worker: String, model: Box<InitialModelData>, reply: oneshot::Sender<UploadDecision> },
    /// An operator's command.
    Control {
        command: machine::OperatorCommand,
        note: Option<Box<AuditNote>>,
        reply: oneshot::Sender<RunSummary>,
    },
    /// Adds rounds to a finished run.
    Extend { rounds: u64, note: Box<AuditNote>, reply: oneshot::Sender<Result<RunSummary, ResumeError>> },
    /// Resumes a failed run.
    Revive { note: Box<AuditNote>, reply: oneshot::Sender<Result<RunSummary, ResumeError>> },
    /// Resets every worker's client state. `is_restored` means that the run was restored from an older copy.
    ResetStates { reason: String, is_restored: bool },
    /// Marks this run as replaced by a retrained one. The reply is false while the run is still active or
    /// committing.
    GiveWay { to: ReplacementRun, reply: oneshot::Sender<bool> },
    /// The reconciliation of the privacy ledgers has started, advanced or ended, or a worker was refused.
    HoldChanged,
    /// Deletes the run. On success the actor exits.
    Delete(DeletionRequest),
    /// Asks for the run's full status.
    Show { reply: oneshot::Sender<RunDetail> },
    /// Asks for the dashboard's view of the current round, and for rejection counts.
    Look { reply: oneshot::Sender<RoundStatus> },
    /// A worker that has connected lacks the final model.
    WantsModel { worker: String },
    /// Progress of a worker in its round.
    Progress { worker: String, progress: Progress },
    /// A worker reports on its data and its model.
    Facts { worker: String, facts: Box<summary::SiteFacts> },
    /// A site has reported the digest of the code that it installed.
    InstalledCode(proto::v1::SiteText),
    /// The central evaluation of a round is done.
    Central { round: u64, result: Result<Option<CentralEvaluation>, String> },
    /// A commit gave up waiting for the store, because the run is being cancelled. It has not written these events.
    CommitAbandoned(Vec<crate::store::StoredEvent>),
    /// A commit has ended.
    Committed(Box<(u64, Result<CommittedRound, CommitFailure>)>),
}

/// The part of a run's dashboard page that only its actor knows.
#[derive(Debug)]
pub(crate) struct RoundStatus {
    pub(crate) cohort: CohortView,
    /// The number of rejected updates by reason, since the coordinator started.
    pub(crate) rejections: BTreeMap<String, u64>,
    /// The duration of the latest commit in seconds.
    pub(crate) commit_seconds: Option<f64>,
    /// The number of void rounds since the coordinator started. `None` unless the run is secure.
    pub(crate) void_rounds: Option<u64>,
}

/// A retrained run that replaces another one in order to remove a worker.
#[derive(Debug, Clone)]
pub(crate) struct ReplacementRun {
    /// The new run's id.
    pub(crate) run: String,
    /// The hexadecimal digest of the new run's model.
    pub(crate) model_digest: String,
    pub(crate) replaced: ReplacedRun,
}
