//! Describes the faults of a simulated run: network, process and disk failures, and Byzantine workers.

use crate::schedules::{Millis, ScheduleError};

/// The faults injected into a run. Probabilities are per message and rates are per minute. Worker rates apply
/// to each worker.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct FaultRates {
    /// Maximum message delay in milliseconds. It also applies after the other faults stop.
    pub delay_ms: Millis,
    /// Probability of losing a message. Losing a session message breaks the connection, as in TCP, unless
    /// `silent` is set.
    pub drop: f64,
    /// Probability that a message arrives twice.
    pub duplicate: f64,
    /// Probability that a session message overtakes earlier ones. The real transport never does this.
    pub reorder: f64,
    /// Whether lost session messages go unnoticed, which is harsher than any real transport.
    pub silent: bool,
    /// Rate of broken connections. Often only one side notices.
    pub cuts: f64,
    /// Rate of network partitions between some workers and the coordinator, in one or both directions.
    pub partitions: f64,
    /// Rate of worker crashes. The worker restarts with its disk intact.
    pub worker_crashes: f64,
    /// Rate of coordinator crashes, often in the middle of an operation. It restarts with its disk intact.
    pub coordinator_crashes: f64,
    /// Rate at which an operator pauses the run and resumes it shortly afterwards.
    pub pauses: f64,
    /// Rate of slow training jobs, which take up to two deadlines and report progress.
    pub slow: f64,
    /// Rate of training jobs that hang while the worker keeps sending heartbeats.
    pub stuck: f64,
    /// Rate at which a worker's disk temporarily rejects writes.
    pub full_disks: f64,
    /// Rate of worker crashes that also lose the disk.
    pub disk_losses: f64,
    /// Rate at which the coordinator's store temporarily rejects writes.
    pub store_failures: f64,
    /// Rate of failed syncs in the coordinator's store. Data written since the last successful sync stays
    /// readable, but is lost on a power failure.
    pub sync_failures: f64,
    /// Rate at which the coordinator's store is restored from a backup, at most once per run.
    pub restores: f64,
    /// Maximum duration of a crash, partition or disk failure, in milliseconds.
    pub down_ms: Millis,
    /// Time in milliseconds at which all faults stop. The run must then recover.
    pub until: Millis,
}

impl FaultRates {
    /// A network with delays and nothing else.
    pub const CALM: Self = Self {
        delay_ms: 40,
        drop: 0.0,
        duplicate: 0.0,
        reorder: 0.0,
        silent: false,
        cuts: 0.0,
        partitions: 0.0,
        worker_crashes: 0.0,
        coordinator_crashes: 0.0,
        pauses: 0.0,
        slow: 0.0,
        stuck: 0.0,
        full_disks: 0.0,
        disk_losses: 0.0,
        store_failures: 0.0,
        sync_failures: 0.0,
        restores: 0.0,
        down_ms: 0,
        until: 0,
    };

    /// A bad network, crashes and pauses, for a minute and a half.
    pub const HOSTILE: Self = Self {
        delay_ms: 600,
        drop: 0.05,
        duplicate: 0.1,
        cuts: 1.5,
        worker_crashes: 1.0,
        coordinator_crashes: 1.5,
        pauses: 0.7,
        down_ms: 4_000,
        until: 90_000,
        ..Self::CALM
    };

    /// Validates the probabilities and rates.
    pub(crate) fn check(&self) -> Result<(), ScheduleError> {
        let fault =
            |key, value: f64, expected| ScheduleError::Fault { key, value: value.to_string(), expected };
        let probabilities = [
            ("drop", self.drop),
            ("duplicate", self.duplicate),
            ("drop + duplicate", self.drop + self.duplicate),
            ("reorder", self.reorder),
        ];
        for (key, value) in probabilities {
            if !(0.0..=1.0).contains(&value) {
                return Err(fault(key, value, "0 to 1"));
            }
        }
        let rates = [
            ("cuts", self.cuts),
            ("partitions", self.partitions),
            ("worker_crashes", self.worker_crashes),
            ("coordinator_crashes", self.coordinator_crashes),
            ("pauses", self.pauses),
            ("slow", self.slow),
            ("stuck", self.stuck),
            ("full_disks", self.full_disks),
            ("disk_losses", self.disk_losses),
            ("store_failures", self.store_failures),
            ("sync_failures", self.sync_failures),
            ("restores", self.restores),
        ];
        for (key, value) in rates {
            if !(0.0..=600.0).contains(&value) {
                return Err(fault(key, value, "0 to 600 a minute"));
            }
        }
        Ok(())
    }
}

/// The permanent misbehaviour of a Byzantine worker. Its session is valid, so it is admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ByzantineBehaviour {
    /// Uploads NaN.
    NotANumber,
    /// Uploads infinity.
    Infinite,
    /// Uploads a norm of 1e30.
    Huge,
    /// Uploads vectors of the wrong length.
    Shape,
    /// Claims an impossibly large number of examples.
    Examples,
    /// Claims a learning rate that differs from the round's.
    LearningRate,
    /// Announces a digest that does not match its payload.
    Digest,
    /// Uploads for the next round, then for the one before.
    Rounds,
    /// Replays its uploads from earlier rounds.
    Replay,
    /// Offers each upload twenty times at once.
    Flood,
    /// Takes assignments and never answers.
    Mute,
    /// Declines every round.
    Refuse,
    /// Reports impossible evaluations.
    Evaluation,
}

impl ByzantineBehaviour {
    /// All behaviours.
    pub const ALL: [Self; 13] = [
        Self::NotANumber,
        Self::Infinite,
        Self::Huge,
        Self::Shape,
        Self::Examples,
        Self::LearningRate,
        Self::Digest,
        Self::Rounds,
        Self::Replay,
        Self::Flood,
        Self::Mute,
        Self::Refuse,
        Self::Evaluation,
    ];

    /// Returns whether every update from such a worker must be rejected.
    pub fn is_rejected(self) -> bool {
        matches!(
            self,
            Self::NotANumber
                | Self::Infinite
                | Self::Huge
                | Self::Shape
                | Self::Examples
                | Self::LearningRate
                | Self::Digest
        )
    }
}
