//! The privacy ledger: a list of release events from which any accountant can recompute ε.
//!
//! A ledger has a fixed privacy unit and adjacency. An event with no guarantee under that adjacency is
//! rejected when it is recorded, not later when ε is computed. This module does no storage, which is the
//! caller's responsibility.

use std::{collections::BTreeMap, num::NonZeroU64};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{NoiseMultiplier, Positive, Probability, strategy::NoiseStrategy};

/// The unit of privacy: the data that the guarantee protects as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PrivacyUnit {
    /// One record of a dataset (example-level privacy).
    Record,
    /// All records of one client (client-level privacy).
    Client,
}

/// The definition of neighbouring datasets, which the guarantee makes hard to distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Adjacency {
    /// One unit is added or removed.
    AddRemove,
    /// One unit is replaced by another, so the sum can change by up to twice the clipping norm.
    ReplaceOne,
    /// One unit's contribution is replaced by zero.
    ZeroOut,
}

/// A noise mechanism, applied once to the participants' contributions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub enum Mechanism {
    /// Gaussian noise on a sum of vectors with bounded L2 norm. This also covers Gaussian noise rounded to an
    /// integer grid, because rounding is post-processing.
    Gaussian {
        /// Standard deviation of the noise divided by the clipping norm.
        noise_multiplier: NoiseMultiplier,
    },
    /// Gaussian noise on the counts of values that are not known in advance, of which only those above a threshold are
    /// released. It is a Gaussian mechanism, except with probability `delta`.
    GaussianThreshold {
        /// Standard deviation of the noise divided by the largest L2 norm of one contribution.
        noise_multiplier: NoiseMultiplier,
        /// The probability that a value of a single unit passes the threshold.
        delta: Probability,
    },
    /// Discrete Gaussian noise on a sum of integer vectors (Canonne, Kamath and Steinke 2020).
    DiscreteGaussian {
        /// σ, in units of the grid.
        deviation: Positive,
        /// Largest L2 norm of one contribution, in units of the grid.
        sensitivity: NonZeroU64,
        /// Length of the vectors. The privacy loss is exact for one dimension and an upper bound for more.
        dimensions: NonZeroU64,
    },
    /// Laplace noise on a scalar sum.
    Laplace {
        /// Scale of the noise divided by the largest absolute value of one contribution.
        noise_multiplier: NoiseMultiplier,
    },
    /// Two-sided geometric noise on a scalar integer sum: `P(x) ∝ e^{-rate·|x|}`.
    DiscreteLaplace {
        /// Decay per unit of the grid.
        rate: Positive,
        /// Largest absolute value of one contribution, in units of the grid.
        sensitivity: NonZeroU64,
    },
    /// Randomised response: each unit reports a uniformly random category with probability `noise`, and its
    /// true category otherwise.
    RandomizedResponse {
        /// Probability of a random answer.
        noise: Probability,
        /// Number of possible answers.
        categories: Categories,
    },
    /// Skellam noise on a sum of integer vectors (Agarwal, Kairouz and Liu 2021).
    Skellam {
        /// Variance of the total noise, in squared units of the grid.
        variance: Positive,
        /// Largest L1 norm of one contribution, in units of the grid.
        l1: Positive,
        /// Largest L2 norm of one contribution, in units of the grid.
        l2: Positive,
    },
    /// The sum of discrete Gaussian noise shares from many clients (Kairouz, Liu and Steinke 2021).
    DistributedDiscreteGaussian {
        /// Number of shares.
        shares: NonZeroU64,
        /// σ of one share, in units of the grid.
        deviation: Positive,
        /// Length of the vectors.
        dimensions: NonZeroU64,
        /// Largest L1 norm of one contribution, in units of the grid.
        l1: Positive,
        /// Largest L2 norm of one contribution, in units of the grid.
        l2: Positive,
    },
    /// Noise that is correlated across rounds (DP-FTRL). One event covers the whole run.
    Correlated {
        /// Standard deviation of the underlying uncorrelated noise divided by the clipping norm.
        noise_multiplier: NoiseMultiplier,
        /// How the noise is correlated across rounds.
        strategy: NoiseStrategy,
    },
}

/// Number of possible answers in randomised response, at least 2.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Categories(u32);

/// The error returned for fewer than two categories.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("`categories` is {0}, expected a number from 2")]
pub struct TooFewCategories(u32);

impl TryFrom<u32> for Categories {
    type Error = TooFewCategories;

    fn try_from(number: u32) -> Result<Self, TooFewCategories> {
        if number < 2 { Err(TooFewCategories(number)) } else { Ok(Self(number)) }
    }
}

impl From<Categories> for u32 {
    fn from(categories: Categories) -> Self {
        categories.0
    }
}

/// How the participants of a release are sampled. Amplification by sampling requires the sample to stay
/// secret.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case", try_from = "RawSampling")]
#[schemars(!try_from)]
pub enum Sampling {
    /// All units take part, with no amplification.
    Everyone,
    /// Each unit takes part independently with probability `rate`.
    Poisson {
        /// Probability that a unit takes part.
        rate: Probability,
    },
    /// Poisson sampling, with samples larger than `most` reduced to a uniform subset of that size.
    TruncatedPoisson {
        /// Probability that a unit is sampled before truncation.
        rate: Probability,
        /// Total number of units.
        population: NonZeroU64,
        /// Maximum sample size.
        most: NonZeroU64,
    },
    /// A uniform sample of fixed size, without replacement.
    FixedSize {
        /// Total number of units.
        population: NonZeroU64,
        /// Sample size, at most `population`.
        sample: NonZeroU64,
    },
}

#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
enum RawSampling {
    Everyone,
    Poisson { rate: Probability },
    TruncatedPoisson { rate: Probability, population: NonZeroU64, most: NonZeroU64 },
    FixedSize { population: NonZeroU64, sample: NonZeroU64 },
}

impl TryFrom<RawSampling> for Sampling {
    type Error = LedgerError;

    fn try_from(raw: RawSampling) -> Result<Self, LedgerError> {
        let sampling = match raw {
            RawSampling::Everyone => Self::Everyone,
            RawSampling::Poisson { rate } => Self::Poisson { rate },
            RawSampling::TruncatedPoisson { rate, population, most } => {
                Self::TruncatedPoisson { rate, population, most }
            }
            RawSampling::FixedSize { population, sample } => Self::FixedSize { population, sample },
        };
        sampling.check().map(|()| sampling)
    }
}

impl Sampling {
    fn check(self) -> Result<(), LedgerError> {
        match self {
            Self::FixedSize { population, sample: part }
            | Self::TruncatedPoisson { population, most: part, .. }
                if part > population =>
            {
                Err(LedgerError::TooLarge { part: part.get(), population: population.get() })
            }
            _ => Ok(()),
        }
    }
}

/// `count` applications of one mechanism, each with fresh noise and fresh sampling.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PrivacyEvent {
    /// Mechanism that was applied.
    pub mechanism: Mechanism,
    /// How the participants were sampled.
    pub sampling: Sampling,
    /// Number of applications.
    pub count: NonZeroU64,
}

impl PrivacyEvent {
    /// Returns `times` repetitions of this event, or `None` if `times` is 0.
    pub fn repeated(&self, times: u64) -> Option<Self> {
        Some(Self { count: self.count.saturating_mul(NonZeroU64::new(times)?), ..self.clone() })
    }
}

/// Why an event cannot be recorded in a ledger.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LedgerError {
    /// The mechanism has no guarantee under this adjacency.
    #[error("{mechanism} has no guarantee for the adjacency `{adjacency}`: {reason}")]
    Adjacency {
        /// Name of the mechanism.
        mechanism: &'static str,
        /// Name of the adjacency.
        adjacency: &'static str,
        /// The reason, or a supported alternative.
        reason: &'static str,
    },
    /// No known theorem covers this sampling scheme for this mechanism.
    #[error("{mechanism} cannot be accounted for with `{sampling}` sampling: {reason}")]
    Sampling {
        /// Name of the mechanism.
        mechanism: &'static str,
        /// Name of the sampling scheme.
        sampling: &'static str,
        /// The reason, or a supported alternative.
        reason: &'static str,
    },
    /// The sample is larger than the population.
    #[error("a sample of {part} from a population of {population}, expected at most the population")]
    TooLarge {
        /// Size of the sample.
        part: u64,
        /// Size of the population.
        population: u64,
    },
}

/// All releases from one data set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "RawLedger")]
pub struct PrivacyLedger {
    unit: PrivacyUnit,
    adjacency: Adjacency,
    events: Vec<PrivacyEvent>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawLedger {
    unit: PrivacyUnit,
    adjacency: Adjacency,
    events: Vec<PrivacyEvent>,
}

impl TryFrom<RawLedger> for PrivacyLedger {
    type Error = LedgerError;

    fn try_from(raw: RawLedger) -> Result<Self, LedgerError> {
        let mut ledger = Self::new(raw.unit, raw.adjacency);
        raw.events.into_iter().try_for_each(|event| ledger.record(event))?;
        Ok(ledger)
    }
}

impl PrivacyLedger {
    /// Creates an empty ledger.
    pub fn new(unit: PrivacyUnit, adjacency: Adjacency) -> Self {
        Self { unit, adjacency, events: Vec::new() }
    }

    /// Appends an event.
    ///
    /// # Errors
    /// Fails if the mechanism has no guarantee under the ledger's adjacency or the event's sampling.
    pub fn record(&mut self, event: PrivacyEvent) -> Result<(), LedgerError> {
        event.sampling.check()?;
        check(&event, self.adjacency)?;
        self.events.push(event);
        Ok(())
    }

    /// Returns the unit of privacy.
    pub fn unit(&self) -> PrivacyUnit {
        self.unit
    }

    /// Returns the definition of neighbouring datasets.
    pub fn adjacency(&self) -> Adjacency {
        self.adjacency
    }

    /// Returns the events in the order in which they were recorded.
    pub fn events(&self) -> &[PrivacyEvent] {
        &self.events
    }

    /// Returns the part of δ that thresholds have used. Only the rest is left for the noise.
    pub fn threshold_delta(&self) -> f64 {
        self.events.iter().map(|event| event.count.get() as f64 * event.mechanism.threshold_delta()).sum()
    }

    /// Returns each distinct event with its total count, in an order that is independent of the recording
    /// order.
    pub(crate) fn merged(&self) -> Vec<(&PrivacyEvent, f64)> {
        let mut merged: BTreeMap<String, (&PrivacyEvent, f64)> = BTreeMap::new();
        for event in &self.events {
            let key = format!("{:?} {:?}", event.mechanism, event.sampling);
            merged.entry(key).or_insert((event, 0.0)).1 += event.count.get() as f64;
        }
        merged.into_values().collect()
    }
}

fn check(event: &PrivacyEvent, adjacency: Adjacency) -> Result<(), LedgerError> {
    let mechanism = event.mechanism.name();
    let replace = adjacency == Adjacency::ReplaceOne;
    let refuse = |reason| Err(LedgerError::Adjacency { mechanism, adjacency: adjacency.name(), reason });
    match event.mechanism {
        Mechanism::RandomizedResponse { .. } if !replace => {
            return refuse("a response is always sent, so it can only be replaced; use `replace_one`");
        }
        Mechanism::Correlated { .. } if adjacency == Adjacency::AddRemove => {
            return refuse("rounds of participation are fixed; use `zero_out` or `replace_one`");
        }
        _ => {}
    }
    let sampling = event.sampling.name();
    let refuse = |reason| Err(LedgerError::Sampling { mechanism, sampling, reason });
    let scalar =
        matches!(event.mechanism, Mechanism::DiscreteGaussian { dimensions, .. } if dimensions.get() == 1);
    match (&event.mechanism, event.sampling) {
        (_, Sampling::Everyone) => Ok(()),
        (
            Mechanism::RandomizedResponse { .. }
            | Mechanism::Correlated { .. }
            | Mechanism::GaussianThreshold { .. },
            _,
        ) => refuse("no amplification is proved for it; use `everyone`"),
        (Mechanism::Gaussian { .. }, Sampling::FixedSize { .. }) if replace => Ok(()),
        (_, Sampling::FixedSize { .. }) => {
            refuse("only `gaussian` with the adjacency `replace_one` is covered")
        }
        (Mechanism::Gaussian { .. }, Sampling::TruncatedPoisson { .. }) if !replace => Ok(()),
        (_, Sampling::TruncatedPoisson { .. }) => {
            refuse("only `gaussian` with the adjacencies `add_remove` and `zero_out` is covered")
        }
        (Mechanism::Skellam { .. } | Mechanism::DistributedDiscreteGaussian { .. }, _) if replace => {
            refuse("amplification is proved for `add_remove` and `zero_out`")
        }
        (Mechanism::DiscreteGaussian { .. }, _) if replace && !scalar => {
            refuse("amplification is proved for `add_remove` and `zero_out`")
        }
        (_, Sampling::Poisson { .. }) => Ok(()),
    }
}

impl Adjacency {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::AddRemove => "add_remove",
            Self::ReplaceOne => "replace_one",
            Self::ZeroOut => "zero_out",
        }
    }

    /// Returns the sensitivity of the sum as a multiple of the clipping norm.
    pub(crate) fn sensitivity_factor(self) -> f64 {
        if self == Self::ReplaceOne { 2.0 } else { 1.0 }
    }
}

impl Sampling {
    fn name(self) -> &'static str {
        match self {
            Self::Everyone => "everyone",
            Self::Poisson { .. } => "poisson",
            Self::TruncatedPoisson { .. } => "truncated_poisson",
            Self::FixedSize { .. } => "fixed_size",
        }
    }
}

impl Mechanism {
    fn name(&self) -> &'static str {
        match self {
            Self::Gaussian { .. } => "gaussian",
            Self::GaussianThreshold { .. } => "gaussian_threshold",
            Self::DiscreteGaussian { .. } => "discrete_gaussian",
            Self::Laplace { .. } => "laplace",
            Self::DiscreteLaplace { .. } => "discrete_laplace",
            Self::RandomizedResponse { .. } => "randomized_response",
            Self::Skellam { .. } => "skellam",
            Self::DistributedDiscreteGaussian { .. } => "distributed_discrete_gaussian",
            Self::Correlated { .. } => "correlated",
        }
    }
}

#[cfg(test)]
mod tests;
