//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

use crate::{
    LedgerError, NotFinite, PrivacyEvent, PrivacyJournal, QuantisationGrid,
    metrics::{MetricSums, MetricsSpec, NoisyMetrics},
    rotation::Rotation,
    sampler::{GaussianSampler, GaussianSampler32, ReleaseKey, short::NoiseBatches},
    shares::{NoiseShares, ShareSampler},
};
use rand_chacha::rand_core::Rng;

/// Earlier name of [`NoisyMetrics`].
#[deprecated(note = "use `NoisyMetrics`")]
pub type Told = NoisyMetrics;

impl MetricsSpec {
    /// Earlier name of [`MetricsSpec::release`].
    #[deprecated(note = "use `MetricsSpec::release`")]
    pub fn tell(
        self,
        tally: MetricSums,
        sampler: &GaussianSampler,
        streams: [&mut impl Rng; 2],
    ) -> NoisyMetrics {
        self.release(tally, sampler, streams)
    }
}

impl QuantisationGrid {
    /// Deprecated form of [`QuantisationGrid::add_noise_to_sums`] that takes both parts of the sums as a tuple.
    ///
    /// # Panics
    /// Panics if the lengths differ, except that `noise` may be longer.
    #[deprecated(note = "use `QuantisationGrid::add_noise_to_sums`")]
    pub fn noised_sums(self, sums: (Option<&[f64]>, &[f32]), noise: &[i32], unit: f64, values: &mut [f32]) {
        self.add_noise_to_sums(sums.0, sums.1, noise, unit, values);
    }
}

impl PrivacyJournal {
    /// Deprecated form of [`PrivacyJournal::charge_once`] that takes the run and round as a tuple.
    ///
    /// # Errors
    /// Fails in the same cases as [`PrivacyJournal::charge_once`].
    #[deprecated(note = "use `PrivacyJournal::charge_once`")]
    pub fn release_once(
        &mut self,
        of: (&str, u64),
        event: PrivacyEvent,
        digest: &str,
    ) -> Result<Option<String>, LedgerError> {
        self.charge_once(of.0, of.1, event, digest)
    }
}

impl ReleaseKey {
    /// Deprecated form of [`ReleaseKey::noise_shard`] that takes the vector and shard numbers as a tuple.
    #[deprecated(note = "use `ReleaseKey::noise_shard`")]
    pub fn add_noise(&self, sampler: &GaussianSampler, place: (u32, u32), sum: &mut [i64], unit: i64) {
        self.noise_shard(sampler, place.0, place.1, sum, unit);
    }
}

impl GaussianSampler32 {
    /// Deprecated form of [`GaussianSampler32::draws_of`] that takes the vector and shard numbers as a tuple.
    ///
    /// # Panics
    /// Panics if the vector's number is 2^31 or more.
    #[deprecated(note = "use `GaussianSampler32::draws_of`")]
    pub fn draws(&self, release: &ReleaseKey, place: (u32, u32)) -> NoiseBatches<'_> {
        self.draws_of(release, place.0, place.1)
    }
}

impl NoiseShares {
    /// Deprecated form of [`NoiseShares::message`] that takes the noise and key as a tuple.
    ///
    /// # Errors
    /// Fails if an element is not finite.
    #[deprecated(note = "use `NoiseShares::message`")]
    pub fn encode(
        &self,
        contribution: &[f32],
        rotation: Rotation,
        secret: (&ShareSampler, &ReleaseKey),
    ) -> Result<Vec<f32>, NotFinite> {
        self.message(contribution, rotation, secret.0, secret.1)
    }
}

/// Earlier name of [`crate::NoisePlan`].
#[deprecated(note = "use `NoisePlan`")]
pub type Plan = crate::NoisePlan;

/// Earlier name of [`crate::accountants::calibrate::GaussianRun`].
#[deprecated(note = "use `GaussianRun`")]
pub type CalibrationPlan = crate::accountants::calibrate::GaussianRun;

pub(crate) mod in_root {

    pub use super::in_accountants_report::Refusal;

    pub use super::in_accountants_report::Report;

    pub use super::in_gate::Gate;

    pub use super::in_gate::Rule;

    pub use super::in_grid::Grid;

    pub use super::in_grid::OffGrid;

    pub use super::in_journal::Entry;

    pub use super::in_journal::Journal;

    pub use super::in_ledger::Event;

    pub use super::in_ledger::Ledger;

    pub use super::in_ledger::Unit;

    pub use super::in_parameters::Budget;

    pub use super::in_spec::RunFacts;

    pub use super::in_spec::SpecError;
}

pub(crate) mod in_accountants_filter {
    use crate::{
        ParameterError, PrivacyBudget,
        accountants::filter::{BoundExceeded, CostMeasure, PrivacyFilter},
    };

    #[doc(hidden)]
    #[deprecated(note = "use `CostMeasure`")]
    pub use crate::accountants::filter::CostMeasure as Measure;

    #[doc(hidden)]
    #[deprecated(note = "use `PrivacyFilter`")]
    pub type Filter = PrivacyFilter;

    #[doc(hidden)]
    #[deprecated(note = "use `BoundExceeded`")]
    pub type Exceeded = BoundExceeded;

    impl CostMeasure {
        #[doc(hidden)]
        #[deprecated(note = "use `from_budget`")]
        pub fn of(budget: PrivacyBudget) -> Result<Self, ParameterError> {
            Self::from_budget(budget)
        }
    }
}

pub(crate) mod in_accountants_rdp {
    use crate::accountants::rdp::EpsilonAtOrder;

    #[doc(hidden)]
    #[deprecated(note = "use `EpsilonAtOrder`")]
    pub type AtOrder = EpsilonAtOrder;
}

pub(crate) mod in_accountants_report {
    use crate::accountants::report::EpsilonReport;

    #[doc(hidden)]
    #[deprecated(note = "use `AccountingError`")]
    pub use crate::accountants::report::AccountingError as Refusal;

    #[doc(hidden)]
    #[deprecated(note = "use `EpsilonReport`")]
    pub type Report = EpsilonReport;
}

pub(crate) mod in_audit {
    use crate::audit::{AuditBounds, CanaryGuesses};

    #[doc(hidden)]
    #[deprecated(note = "use `AuditBounds`")]
    pub type Distinguished = AuditBounds;

    #[doc(hidden)]
    #[deprecated(note = "use `CanaryGuesses`")]
    pub type Guesses = CanaryGuesses;
}

pub(crate) mod in_correlated {
    use crate::correlated::CorrelatedNoiseState;

    #[doc(hidden)]
    #[deprecated(note = "use `CorrelatedNoiseState`")]
    pub type State = CorrelatedNoiseState;
}

pub(crate) mod in_gate {
    use crate::gate::BudgetGate;

    #[doc(hidden)]
    #[deprecated(note = "use `CompositionRule`")]
    pub use crate::gate::CompositionRule as Rule;

    #[doc(hidden)]
    #[deprecated(note = "use `BudgetGate`")]
    pub type Gate = BudgetGate;
}

pub(crate) mod in_grid {
    use crate::grid::QuantisationGrid;

    #[doc(hidden)]
    #[deprecated(note = "use `QuantisationGrid`")]
    pub type Grid = QuantisationGrid;

    #[doc(hidden)]
    #[deprecated(note = "use `OffGridError`")]
    pub use crate::grid::OffGridError as OffGrid;
}

pub(crate) mod in_journal {
    use crate::{LedgerError, PrivacyEvent, journal::PrivacyJournal};

    #[doc(hidden)]
    #[deprecated(note = "use `JournalEntry`")]
    pub use crate::journal::JournalEntry as Entry;

    #[doc(hidden)]
    #[deprecated(note = "use `PrivacyJournal`")]
    pub type Journal = PrivacyJournal;

    impl PrivacyJournal {
        #[doc(hidden)]
        #[deprecated(note = "use `charge_once`")]
        pub fn pay_once(
            &mut self,
            run: &str,
            round: u64,
            event: PrivacyEvent,
            digest: &str,
        ) -> Result<Option<String>, LedgerError> {
            Self::charge_once(self, run, round, event, digest)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `guarantee_mismatch_message`")]
        pub fn other_promise(&self) -> String {
            Self::guarantee_mismatch_message(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `is_charged`")]
        pub fn paid(&self, run: &str, round: u64) -> bool {
            Self::is_charged(self, run, round)
        }
    }
}

pub(crate) mod in_ledger {
    use crate::ledger::{PrivacyEvent, PrivacyLedger};

    #[doc(hidden)]
    #[deprecated(note = "use `PrivacyUnit`")]
    pub use crate::ledger::PrivacyUnit as Unit;

    #[doc(hidden)]
    #[deprecated(note = "use `PrivacyEvent`")]
    pub type Event = PrivacyEvent;

    #[doc(hidden)]
    #[deprecated(note = "use `PrivacyLedger`")]
    pub type Ledger = PrivacyLedger;
}

pub(crate) mod in_long_run {
    use crate::long_run::{LocalTraining, NoisyRun, RoundSensitivity};

    #[doc(hidden)]
    #[deprecated(note = "use `RoundSensitivity`")]
    pub type Round = RoundSensitivity;

    #[doc(hidden)]
    #[deprecated(note = "use `StepSizeSchedule`")]
    pub use crate::long_run::StepSizeSchedule as Schedule;

    #[doc(hidden)]
    #[deprecated(note = "use `LocalTraining`")]
    pub type Local = LocalTraining;

    #[doc(hidden)]
    #[deprecated(note = "use `ThreatModel`")]
    pub use crate::long_run::ThreatModel as Threat;

    #[doc(hidden)]
    #[deprecated(note = "use `NoisyRun`")]
    pub type Run = NoisyRun;
}

pub(crate) mod in_metrics {
    use crate::metrics::MetricSums;

    #[doc(hidden)]
    #[deprecated(note = "use `MetricSums`")]
    pub type Tally = MetricSums;
}

pub(crate) mod in_pairwise {
    use crate::pairwise::{GossipStep, GossipTrace, GossipView, ReceivedVector};

    #[doc(hidden)]
    #[deprecated(note = "use `GossipStep`")]
    pub type Step = GossipStep;

    #[doc(hidden)]
    #[deprecated(note = "use `GossipView`")]
    pub type View = GossipView;

    #[doc(hidden)]
    #[deprecated(note = "use `ReceivedVector`")]
    pub type Arrival = ReceivedVector;

    #[doc(hidden)]
    #[deprecated(note = "use `GossipTrace`")]
    pub type Trace = GossipTrace;
}

pub(crate) mod in_parameters {
    use crate::parameters::PrivacyBudget;

    #[doc(hidden)]
    #[deprecated(note = "use `PrivacyBudget`")]
    pub type Budget = PrivacyBudget;
}

pub(crate) mod in_sampler {
    use crate::sampler::{GaussianSampler, STREAM_VERSION, SamplerTables};

    #[doc(hidden)]
    #[deprecated(note = "use `NoiseKey`")]
    pub use crate::sampler::NoiseKey as Key;

    #[doc(hidden)]
    #[deprecated(note = "use `NoiseStream`")]
    pub use crate::sampler::NoiseStream as Stream;

    #[doc(hidden)]
    #[deprecated(note = "use `STREAM_VERSION`")]
    pub const STREAM: u32 = STREAM_VERSION;

    #[doc(hidden)]
    #[deprecated(note = "use `GaussianKind`")]
    pub use crate::sampler::GaussianKind as Kind;

    #[doc(hidden)]
    #[deprecated(note = "use `GaussianSampler`")]
    pub type Sampler = GaussianSampler;

    #[doc(hidden)]
    #[deprecated(note = "use `SamplerTables`")]
    pub type Tables = SamplerTables;

    pub use super::in_sampler_short::Short;

    pub use super::in_sampler_skellam::Skellam;
}

pub(crate) mod in_sampler_short {
    use crate::sampler::short::{GaussianSampler32, NoiseBatches};

    #[doc(hidden)]
    #[deprecated(note = "use `GaussianSampler32`")]
    pub type Short = GaussianSampler32;

    #[doc(hidden)]
    #[deprecated(note = "use `NoiseBatches`")]
    pub type Draws<'a> = NoiseBatches<'a>;
}

pub(crate) mod in_sampler_skellam {
    use crate::sampler::skellam::SkellamSampler;

    #[doc(hidden)]
    #[deprecated(note = "use `SkellamSampler`")]
    pub type Skellam = SkellamSampler;
}

pub(crate) mod in_shares {
    use crate::shares::{NoiseShares, ShareRequirements};

    #[doc(hidden)]
    #[deprecated(note = "use `ShareDistribution`")]
    pub use crate::shares::ShareDistribution as Law;

    #[doc(hidden)]
    #[deprecated(note = "use `ShareRequirements`")]
    pub type Wanted = ShareRequirements;

    #[doc(hidden)]
    #[deprecated(note = "use `NoiseShares`")]
    pub type Shares = NoiseShares;

    #[doc(hidden)]
    #[deprecated(note = "use `ShareSampler`")]
    pub use crate::shares::ShareSampler as Noise;

    #[doc(hidden)]
    #[deprecated(note = "use `InvalidShareError`")]
    pub use crate::shares::InvalidShareError as Impossible;
}

pub(crate) mod in_spec {
    use crate::spec::{ParticipationCap, RunDimensions};

    #[doc(hidden)]
    #[deprecated(note = "use `NoiseLevel`")]
    pub use crate::spec::NoiseLevel as Noise;

    #[doc(hidden)]
    #[deprecated(note = "use `ParticipationCap`")]
    pub type Cap = ParticipationCap;

    #[doc(hidden)]
    #[deprecated(note = "use `StopRule`")]
    pub use crate::spec::StopRule as Stop;

    #[doc(hidden)]
    #[deprecated(note = "use `PrivacySpecError`")]
    pub use crate::spec::PrivacySpecError as SpecError;

    #[doc(hidden)]
    #[deprecated(note = "use `RunDimensions`")]
    pub type RunFacts = RunDimensions;
}

pub(crate) mod in_strategy {

    #[doc(hidden)]
    #[deprecated(note = "use `NoiseStrategy`")]
    pub use crate::strategy::NoiseStrategy as Strategy;

    #[doc(hidden)]
    #[deprecated(note = "use `ToeplitzFactor`")]
    pub use crate::strategy::ToeplitzFactor as Factor;
}
