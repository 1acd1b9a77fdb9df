//! A schedule: the configuration and faults that fully determine a simulated run.

use crate::schedules::{ByzantineBehaviour, FaultRates, Millis, Mutation, NoiseSetting};
use algorithms::{Params, compress::DownloadFormat};
use spec::{AsyncSpec, RunSpec, SpecError};

/// Reason why a schedule cannot be run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// No workers, or no dimensions.
    #[error("{0}: expected at least 1")]
    Zero(&'static str),
    /// More byzantine workers than workers.
    #[error("{byzantine} byzantine workers of {workers}")]
    Byzantine {
        /// Number of Byzantine workers.
        byzantine: usize,
        /// Workers in all.
        workers: usize,
    },
    /// A fault's probability or rate is out of range.
    #[error("faults.{key} is {value}, expected {expected}")]
    Fault {
        /// Key of the fault.
        key: &'static str,
        /// Value that was given.
        value: String,
        /// The valid range.
        expected: &'static str,
    },
    /// The algorithm, rounds or cohort settings are invalid.
    #[error(transparent)]
    Spec(#[from] SpecError),
}

/// One simulated run. Equal schedules give equal reports.
#[derive(Debug, Clone, PartialEq)]
pub struct Schedule {
    /// The profile that it was made from, for replaying it.
    pub profile: &'static str,
    /// Seed for all randomness in the run.
    pub seed: u64,
    /// The algorithm's name and parameters.
    pub algorithm: (String, Params),
    /// Rounds to commit.
    pub rounds: u64,
    /// Virtual workers, the byzantine ones included.
    pub workers: usize,
    /// Byzantine behaviours, assigned to the first workers in order.
    pub byzantine: Vec<ByzantineBehaviour>,
    /// Length of the model.
    pub dimension: usize,
    /// Compression of downloads.
    pub download: Option<DownloadFormat>,
    /// Local steps of a worker in a round.
    pub steps: u32,
    /// Local learning rate.
    pub lr: f32,
    /// Cohort size; `None`: every eligible worker.
    pub cohort: Option<usize>,
    /// Least number of updates with which a round commits.
    pub min_updates: usize,
    /// Least number of workers with which the first round opens.
    pub min_workers: usize,
    /// Deadline of a round, in seconds.
    pub deadline_s: u64,
    /// Wait for a lost worker, in seconds.
    pub rejoin_s: u64,
    /// Number of rounds between federated evaluations, or 0 for none.
    pub evaluate_every: u64,
    /// Settings of an asynchronous run, or `None` for a synchronous one.
    pub asynchronous: Option<AsyncSpec>,
    /// The privacy mechanism, or `None` for a run without differential privacy.
    pub private: Option<NoiseSetting>,
    /// Largest difference between two trainings of the same round.
    pub noise: f32,
    /// Faults of the run.
    pub faults: FaultRates,
    /// A deliberate defect.
    pub mutation: Mutation,
}

impl Schedule {
    /// Six workers, four of them in a cohort, eight rounds, under [`FaultRates::HOSTILE`].
    pub fn hostile(algorithm: &str, seed: u64) -> Self {
        Self {
            profile: "hostile",
            seed,
            algorithm: (algorithm.to_owned(), Params::new()),
            rounds: 8,
            workers: 6,
            byzantine: Vec::new(),
            dimension: 4,
            download: None,
            steps: 5,
            lr: 0.1,
            cohort: Some(4),
            min_updates: 2,
            min_workers: 3,
            deadline_s: 25,
            rejoin_s: 12,
            evaluate_every: 3,
            asynchronous: None,
            private: None,
            noise: 0.5,
            faults: FaultRates::HOSTILE,
            mutation: Mutation::None,
        }
    }

    /// Returns the virtual time by which the run must finish. After the faults stop, it allows for worker and
    /// store backoff, one wait for lost workers, two deadlines, and a budget per round. That budget includes
    /// the full deadline if a worker never responds.
    pub fn bound(&self) -> Millis {
        let deadline = self.deadline_s * 1_000;
        let silent = |vice: &ByzantineBehaviour| {
            matches!(
                vice,
                ByzantineBehaviour::Mute | ByzantineBehaviour::Rounds | ByzantineBehaviour::Evaluation
            )
        };
        let waiting = if self.byzantine.iter().any(silent) { deadline + 10_000 } else { 0 };
        let round = 5_000 + 10 * self.faults.delay_ms + waiting;
        self.faults.until + 30_000 + self.rejoin_s * 1_000 + 2 * deadline + self.rounds * round
    }

    /// Validates the schedule and returns the run specification that the coordinator and workers see.
    ///
    /// # Errors
    /// Names the value that is out of range.
    pub fn spec(&self) -> Result<RunSpec, ScheduleError> {
        for (key, value) in [("workers", self.workers), ("dimension", self.dimension)] {
            if value == 0 {
                return Err(ScheduleError::Zero(key));
            }
        }
        let byzantine = self.byzantine.len();
        let workers = self.workers;
        if byzantine > workers {
            return Err(ScheduleError::Byzantine { byzantine, workers });
        }
        self.faults.check()?;
        let (kind, keys) = &self.algorithm;
        let mut algorithm = keys.clone();
        algorithm.insert("kind".to_owned(), kind.clone().into());
        let mut spec = serde_json::json!({
            "name": "simulation",
            "rounds": self.rounds,
            "seed": self.seed,
            "model": { "kind": "flat", "parameters": self.dimension },
            "data": { "name": "quadratic" },
            "download": self.download,
            "algorithm": algorithm,
            "local": { "steps": self.steps, "lr": self.lr, "lr_decay": 0.998 },
            "cohort": {
                "size": self.cohort,
                "min_updates": self.min_updates,
                "min_workers": self.min_workers,
                "deadline_s": self.deadline_s,
                "rejoin_s": self.rejoin_s,
            },
            "vetting": { "max_norm": 1_000.0, "quarantine_after": 3 },
            "evaluation": {
                "every": self.evaluate_every.max(1),
                "central": false,
                "federated": self.evaluate_every > 0,
                "deadline_s": 10,
            },
        });
        if let Some(section) = &self.asynchronous {
            spec["async"] =
                serde_json::to_value(section).map_err(|error| SpecError::new("async", error.to_string()))?;
        }
        if let Some(guarantee) = self.private {
            spec["privacy"] = guarantee.section();
            if !NoiseSetting::LOCAL.contains(&guarantee) {
                spec["cohort"]["population"] = self.workers.into();
            }
            if guarantee == NoiseSetting::Steps {
                // This model is never built. The toy data has no records, and vectors use the schedule's
                // dimension.
                spec["model"] = serde_json::json!({ "kind": "linear" });
            }
            if NoiseSetting::SHARED.contains(&guarantee) {
                spec["vetting"]["max_norm"] = serde_json::Value::Null;
            }
        }
        Ok(RunSpec::from_json(&spec.to_string())?)
    }
}
