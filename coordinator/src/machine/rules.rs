//! Rules of a run: the part of its file that the machine must know.

use super::Millis;
use algorithms::{cohort::draw::Sampler, evaluation::Criteria};
use proto::spec::{AsyncSpec, RunSpec};
use serde::{Deserialize, Serialize};

/// Time without progress after which a worker is stuck, unless half of the deadline is shorter. A step
/// of the largest model here takes seconds, and reports come between steps.
const STUCK: Millis = 30_000;

/// Rules by which the machine plays a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Rules {
    /// Seed of the run, from which cohorts are drawn.
    pub seed: u64,
    /// Rounds to commit.
    pub rounds: u64,
    /// Share of the eligible workers in a cohort.
    pub fraction: Option<f64>,
    /// Number of workers in a cohort.
    pub size: Option<usize>,
    /// Updates that a round needs to be committed.
    pub min_updates: usize,
    /// Workers that the first round needs to open.
    pub min_workers: usize,
    /// Time from the opening of a round to its deadline.
    pub deadline_ms: Millis,
    /// Time without progress after which a connected worker is stuck.
    pub stuck_ms: Millis,
    /// Time for which a lost worker is waited for.
    pub rejoin_ms: Millis,
    /// Rejections in a row until a worker is quarantined; 0: never.
    pub quarantine_after: u32,
    /// Rounds between two federated evaluations; 0: never.
    pub federated_every: u64,
    /// Time for which a federated evaluation waits.
    pub evaluation_ms: Millis,
    /// Whether rounds get noise, for which each opening has a secret.
    pub noised: bool,
    /// Probability with which each worker is in a cohort, drawn in secret.
    pub rate: Option<f64>,
    /// Sampler that draws a cohort; `None`: uniformly.
    pub sampler: Option<Sampler>,
    /// Most rounds that count one worker, and the smallest distance of two of them.
    pub cap: Option<(u64, u64)>,
    /// Whether updates are masked, and only their sum is seen.
    #[serde(skip)]
    pub secure: bool,
    /// Buffering of updates, in a run without rounds that anybody waits for.
    #[serde(rename = "flow")]
    pub asynchronous: Option<AsyncSpec>,
    /// Criteria by which rounds are judged; `None`: the run does not ask which is the best.
    #[serde(default)]
    pub criteria: Option<Criteria>,
}

impl Rules {
    /// Updates that a round needs to be committed: none if its cohort is drawn in secret, since such a round
    /// closes with whatever came.
    pub(super) fn needed(&self) -> usize {
        if self.rate.is_some() { 0 } else { self.min_updates }
    }
}

impl From<&RunSpec> for Rules {
    fn from(spec: &RunSpec) -> Self {
        Self {
            seed: spec.seed,
            rounds: spec.rounds,
            fraction: spec.cohort.fraction,
            size: spec.cohort.size,
            min_updates: spec.least_updates(),
            min_workers: spec.cohort.min_workers.max(spec.least_updates()),
            deadline_ms: spec.cohort.deadline_s * 1_000,
            stuck_ms: STUCK.min(spec.cohort.deadline_s * 500),
            rejoin_ms: spec.cohort.rejoin_s * 1_000,
            quarantine_after: spec.vetting.quarantine_after,
            federated_every: if spec.evaluation.federated { spec.evaluation.every } else { 0 },
            evaluation_ms: spec.evaluation.deadline_s * 1_000,
            noised: spec.has_central_noise(),
            rate: spec.secret_rate(),
            sampler: spec.cohort.sampler,
            secure: spec.secure.is_some(),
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
