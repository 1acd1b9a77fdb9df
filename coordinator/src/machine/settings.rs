//! The settings from a run file that the state machine needs.

use super::Millis;
use algorithms::{cohort::sampler::CohortSampler, evaluation::SelectionCriteria};
use serde::{Deserialize, Serialize};
use spec::{AsyncSpec, RunSpec};

/// The time without progress after which a worker counts as stalled, capped at half the deadline. Workers
/// report between steps, and a step of the largest built-in model takes seconds.
const STALL_TIMEOUT_MS: Millis = 30_000;

/// The settings that control the state machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent of each other")]
pub struct MachineSettings {
    /// The run's seed, used to sample cohorts.
    pub seed: u64,
    /// The number of rounds to commit.
    pub rounds: u64,
    /// The fraction of eligible workers in a cohort.
    pub fraction: Option<f64>,
    /// Number of workers in a cohort.
    pub size: Option<usize>,
    /// The minimum number of updates to commit a round.
    pub min_updates: usize,
    /// The minimum number of workers to open the first round.
    pub min_workers: usize,
    /// Time from the opening of a round to its deadline.
    pub deadline_ms: Millis,
    /// Set if rounds have no timeout. A deadline then passes only once the awaited workers have been silent for this long.
    #[serde(skip)]
    pub silence_ms: Option<Millis>,
    /// Like `silence_ms`, for federated evaluations.
    #[serde(skip)]
    pub evaluation_silence_ms: Option<Millis>,
    /// The time without progress after which a connected worker counts as stalled.
    pub stuck_ms: Millis,
    /// How long the run waits for a disconnected worker.
    pub rejoin_ms: Millis,
    /// The number of consecutive rejections that quarantines a worker. 0 disables quarantine.
    pub quarantine_after: u32,
    /// The number of rounds between federated evaluations. 0 disables them.
    pub federated_every: u64,
    /// Whether the run's one round leaves the model unchanged, so that workers only evaluate it.
    #[serde(skip)]
    pub evaluation_only: bool,
    /// Whether every round needs all workers of the first round, as in an analysis.
    #[serde(skip)]
    pub fixed_members: bool,
    /// The timeout of a federated evaluation.
    pub evaluation_ms: Millis,
    /// Whether the coordinator adds noise, so that each round needs a secret.
    pub noised: bool,
    /// The probability with which each worker joins a cohort under secret Poisson sampling.
    pub rate: Option<f64>,
    /// The cohort sampler. `None` samples uniformly.
    pub sampler: Option<CohortSampler>,
    /// The participation limit: the most rounds per worker, and the minimum distance between two of them.
    pub cap: Option<(u64, u64)>,
    /// Whether the run uses secure aggregation.
    #[serde(skip)]
    pub secure: bool,
    /// The settings of an asynchronous run.
    #[serde(rename = "flow")]
    pub asynchronous: Option<AsyncSpec>,
    /// The criteria for the best round and early stopping. `None` if the run selects no best round.
    #[serde(default)]
    pub criteria: Option<SelectionCriteria>,
}

impl MachineSettings {
    /// Returns the timeout of a round in seconds, or 0 if it has none.
    pub(super) fn timeout_s(&self) -> u64 {
        if self.silence_ms.is_some() { 0 } else { self.deadline_ms / 1_000 }
    }

    /// Returns the minimum number of updates to commit a round. This is 0 under secret sampling, where a
    /// round closes with however many arrived.
    pub(super) fn needed(&self) -> usize {
        if self.rate.is_some() { 0 } else { self.min_updates }
    }
}

impl From<&RunSpec> for MachineSettings {
    fn from(spec: &RunSpec) -> Self {
        let silence_ms = spec::timeouts::silence_s(spec) * 1_000;
        Self {
            silence_ms: spec.cohort.deadline_s.is_none().then_some(silence_ms),
            evaluation_silence_ms: spec.evaluation.deadline_s.is_none().then_some(silence_ms),
            seed: spec.seed,
            rounds: spec.rounds,
            fraction: spec.cohort.fraction,
            size: spec.cohort.size,
            min_updates: spec.required_updates(),
            min_workers: spec.cohort.min_workers.max(spec.required_updates()),
            deadline_ms: spec.cohort.wait_s() * 1_000,
            stuck_ms: STALL_TIMEOUT_MS.min(spec.cohort.wait_s() * 500),
            rejoin_ms: spec.cohort.rejoin_s * 1_000,
            quarantine_after: spec.vetting.quarantine_after,
            federated_every: if spec.evaluation.federated { spec.evaluation.every } else { 0 },
            evaluation_only: spec.pipeline().is_evaluation(),
            fixed_members: spec.pipeline().is_analysis(),
            evaluation_ms: spec.evaluation.wait_s() * 1_000,
            noised: spec.has_central_noise(),
            rate: spec.secret_rate(),
            sampler: spec.cohort.sampler,
            secure: spec.pipeline().is_masked(),
            asynchronous: spec.asynchronous,
            criteria: spec.criteria(),
            cap: spec
                .privacy
                .as_ref()
                .and_then(privacy::PrivacySpec::participation)
                .map(|cap| (cap.most.get(), cap.separation.get())),
        }
    }
}
