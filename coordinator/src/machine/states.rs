//! The phases of a run, the states of cohort members, and decisions on updates.

use super::{
    MachineSettings,
    types::{Action, UpdateStats},
};
use causes::{Cause, Code, PublicMessage};
use proto::{
    event::RunEvent,
    v1::{DeclineReason, RejectReason},
};
use serde::{Deserialize, Serialize};

/// The way in which a run ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunOutcome {
    /// All rounds are committed.
    Finished,
    /// An operator cancelled the run.
    Cancelled,
    /// The run failed, for this reason.
    Failed(#[serde(deserialize_with = "causes::legacy::failure")] PublicMessage),
    /// The privacy budget is spent, as this message explains. The last committed model remains valid.
    Exhausted(String),
    /// The run stopped early, for this reason.
    Stopped(String),
}

/// The coordinator's decision on an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UploadDecision {
    /// Before the upload, the worker may send the update. After validation, the update is aggregated.
    Accept,
    /// The update was already accepted.
    Duplicate,
    /// The update is rejected.
    Reject(UpdateRejection),
}

impl UploadDecision {
    /// Creates a rejection.
    pub fn reject(reason: RejectReason, detail: impl Into<String>) -> Self {
        Self::Reject(UpdateRejection::new(reason, detail))
    }
}

/// The reason why an update was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateRejection {
    /// The machine-readable category.
    pub reason: RejectReason,
    /// A human-readable explanation that includes the offending values.
    pub detail: String,
}

impl UpdateRejection {
    /// Creates a rejection from its category and explanation.
    pub fn new(reason: RejectReason, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into() }
    }
}

/// A worker's reason for declining a job.
#[derive(Debug)]
pub(super) struct WorkerDecline {
    /// The machine-readable category.
    pub(super) reason: DeclineReason,
    /// The worker's human-readable explanation.
    pub(super) detail: String,
    pub(super) cause: Cause,
}

impl WorkerDecline {
    /// Returns whether the worker would decline the next round too, because its model or binary is
    /// incompatible.
    pub(super) fn is_lasting(&self) -> bool {
        matches!(self.reason, DeclineReason::Model | DeclineReason::Spec)
    }

    /// Returns whether the cause lies in the site's files or disk, which its owner can repair.
    pub(super) fn is_repairable(&self) -> bool {
        matches!(self.reason, DeclineReason::Data | DeclineReason::State)
    }

    /// Returns whether the site's disk is full. Its worker reconnects once there is space, and is then asked again.
    pub(super) fn is_disk_full(&self) -> bool {
        self.cause.is(Code::SiteDiskFull) || platform::fs::mentions_lack_of_space(&self.detail)
    }

    /// Returns whether a run that needs all of its members must fail. A transfer or a masking step can succeed when
    /// it is repeated.
    pub(super) fn ends_analysis(&self, rules: &MachineSettings) -> bool {
        let is_transient =
            self.reason == DeclineReason::Transfer || (self.reason == DeclineReason::Secure && rules.secure);
        rules.fixed_members && !is_transient
    }

    pub(super) fn message(&self) -> PublicMessage {
        PublicMessage { text: self.detail.clone(), cause: self.cause.clone() }
    }

    /// Returns the action that publishes this decline in the event log.
    pub(super) fn published(&self, worker: &str, round: u64) -> Action {
        Action::Publish(RunEvent::WorkerDeclined {
            round,
            worker: worker.to_owned(),
            reason: self.reason.label().to_owned(),
            detail: self.detail.clone(),
            cause: Some(self.cause.clone()),
        })
    }
}

/// State of a cohort member in the open round.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum MemberState {
    /// The worker has an assignment and has not answered.
    Training,
    /// The worker has been disconnected for too long. Its update is still accepted while the round is open.
    Lost,
    /// The worker's update was accepted and aggregated.
    Counted(UpdateStats),
    /// The worker declined the round.
    Declined,
    /// The worker's update was rejected.
    Rejected(#[serde(with = "reason")] RejectReason),
}

/// Phase of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunPhase {
    /// The run waits for more eligible workers.
    Waiting,
    /// A round is open.
    Training,
    /// Workers are helping to unmask the sum of a secure round.
    Closing,
    /// The round is being written to disk.
    Committing,
    /// Workers evaluate the committed model.
    Evaluating,
    /// The run waits for a central evaluation that could stop it early.
    Judging,
    /// An operator paused the run.
    Paused,
    /// The run has ended.
    Ended(RunOutcome),
}

impl RunPhase {
    /// Returns the phase name that users see.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Training => "training",
            Self::Closing => "closing",
            Self::Committing => "committing",
            Self::Evaluating | Self::Judging => "evaluating",
            Self::Paused => "paused",
            Self::Ended(RunOutcome::Finished | RunOutcome::Stopped(_)) => "finished",
            Self::Ended(RunOutcome::Cancelled) => "cancelled",
            Self::Ended(RunOutcome::Failed(_)) => "failed",
            Self::Ended(RunOutcome::Exhausted(_)) => "exhausted",
        }
    }
}

/// Serialises a `RejectReason` as its protobuf number.
mod reason {
    use proto::v1::RejectReason;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(super) fn serialize<S: Serializer>(reason: &RejectReason, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_i32((*reason).into())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<RejectReason, D::Error> {
        RejectReason::try_from(i32::deserialize(from)?).map_err(D::Error::custom)
    }
}

impl RunOutcome {
    /// Creates a failure that has no more specific code.
    pub fn failed(reason: impl std::fmt::Display) -> Self {
        Self::Failed(PublicMessage::new(Code::RunFailed, reason))
    }
}
