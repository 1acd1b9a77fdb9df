//! Computes a private run's noise, grid, ledger events and budget gate from its `[privacy]` section and its
//! dimensions.

use std::num::NonZeroU64;

use super::{MechanismKind, NoiseLevel, PrivacySpec, PrivacySpecError, StopRule, StrategyKind};
use crate::{
    BudgetGate, CompositionRule, EpsilonReport, LedgerError, Mechanism, NoiseMultiplier, ParameterError,
    Positive, PrivacyBudget, PrivacyEvent, PrivacyLedger, QuantisationGrid, Sampling,
    accountants::{
        calibrate::{self, CalibrationError},
        filter::PrivacyFilter,
        report::{self, AccountingError},
    },
    adaptive::{AdaptiveClip, QuantileClip},
    shares::{NoiseShares, ShareRequirements},
    strategy::{MOST_ROUNDS, NoiseStrategy, Participation, ToeplitzFactor},
};

/// The dimensions of a run that its privacy plan depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunDimensions {
    /// Number of rounds.
    pub rounds: NonZeroU64,
    /// Total number of elements in one contribution, over all its vectors.
    pub parameters: NonZeroU64,
    /// Expected number of clients in a round, which is the fixed denominator of the mean.
    pub clients: NonZeroU64,
    /// Number of local steps per round, for DP-SGD.
    pub local_steps: NonZeroU64,
}

/// The calibrated noise, grid and ledger events of a private run.
#[derive(Debug, Clone, PartialEq)]
pub struct NoisePlan {
    /// The combined noise multiplier of everything that a round releases.
    pub noise_multiplier: NoiseMultiplier,
    /// The noise multiplier of the model update. It exceeds `noise_multiplier` if adaptive clipping or
    /// metrics share the budget.
    pub update_noise: NoiseMultiplier,
    /// The quantisation grid for the initial clipping norm.
    pub grid: QuantisationGrid,
    /// The event charged once, before the first round.
    pub before: Option<PrivacyEvent>,
    /// The event charged for each round.
    pub each_round: Option<PrivacyEvent>,
    /// If workers add the noise: the event that a worker charges to its local ledger for each round that it
    /// takes part in.
    pub own: Option<PrivacyEvent>,
    /// How the noise is correlated across rounds. DP-FTRL only.
    pub strategy: Option<NoiseStrategy>,
    /// The grid, modulus and variance of the noise shares. Distributed mechanisms only.
    pub shares: Option<NoiseShares>,
    /// The gate that limits the ledger's total, or `None` if the section does not set `epsilon`.
    pub gate: Option<BudgetGate>,
    /// The ε of the whole run at the section's δ, starting from an empty ledger.
    pub whole: EpsilonReport,
}

/// Why a privacy plan could not be computed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum PlanError {
    /// The section's keys are inconsistent with the run.
    #[error(transparent)]
    Spec(#[from] PrivacySpecError),
    /// A value is out of range.
    #[error(transparent)]
    Parameter(#[from] ParameterError),
    /// No known theorem covers this combination of mechanism, sampling and adjacency.
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    /// No noise multiplier achieves the target ε.
    #[error(transparent)]
    Calibration(#[from] CalibrationError),
    /// A privacy filter cannot account for this run.
    #[error("a privacy filter cannot account for this run: {0}")]
    Refusal(#[from] AccountingError),
    /// The requested accountant does not support this mechanism.
    #[error("the accountant `{name}` does not support this mechanism; leave `accountant` out")]
    Silent {
        /// Name of the accountant.
        name: &'static str,
    },
}

impl PrivacySpec {
    /// Computes the privacy plan for a run with the dimensions in `dimensions`.
    ///
    /// # Errors
    /// Fails if the combination of settings is unsupported, the modulus is too small, or no noise achieves
    /// the target ε.
    pub fn plan(&self, dimensions: RunDimensions) -> Result<NoisePlan, PlanError> {
        self.plan_after(dimensions, None)
    }

    /// Computes the plan of a run whose guarantee also covers `evaluations`.
    pub(super) fn plan_after(
        &self,
        dimensions: RunDimensions,
        evaluations: Option<PrivacyEvent>,
    ) -> Result<NoisePlan, PlanError> {
        let grid = QuantisationGrid::new(self.clip_norm, dimensions.parameters)?;
        let whole_run = |z| {
            let mut ledger = self.ledger(z, grid, dimensions)?;
            evaluations.iter().try_for_each(|event| ledger.record(event.clone()))?;
            Ok::<_, CalibrationError>(ledger)
        };
        let noise_multiplier = match self.noise {
            NoiseLevel::Multiplier(multiplier) => multiplier,
            NoiseLevel::Epsilon(epsilon) => {
                let budget = PrivacyBudget::new(epsilon, self.delta)?;
                calibrate::noise(budget, self.calibration_accountant(), whole_run)?
            }
        };
        let ledger = whole_run(noise_multiplier)?;
        let whole = self.report(&ledger)?;
        let left =
            self.metrics.map_or(Ok(noise_multiplier), |metrics| metrics.update_noise(noise_multiplier))?;
        let update_noise = match self.adaptive {
            Some(adaptive) => QuantileClip::split(left, adaptive.count_noise)?,
            None => left,
        };
        let [before, each_round] = self.events(noise_multiplier, grid, dimensions)?;
        let gate = match self.noise {
            NoiseLevel::Epsilon(epsilon) if self.limits_ledger => {
                Some(self.gate(PrivacyBudget::new(epsilon, self.delta)?, &ledger)?)
            }
            _ => None,
        };
        let shares = self.shares(noise_multiplier, dimensions).map(NoiseShares::checked).transpose()?;
        let strategy = (self.mechanism == MechanismKind::DpFtrl).then(|| self.correlation(dimensions));
        let own = self.worker_event(noise_multiplier, dimensions);
        Ok(NoisePlan {
            noise_multiplier,
            update_noise,
            grid,
            before: before.or(evaluations),
            each_round,
            own,
            strategy,
            shares,
            gate,
            whole,
        })
    }

    /// Returns the accountant for calibration. A filter converts at one Rényi order, so it must be calibrated
    /// with the Rényi accountant to match exactly.
    fn calibration_accountant(&self) -> Option<crate::Accountant> {
        if self.stop == StopRule::Filter { Some(crate::Accountant::Rdp) } else { self.accountant }
    }

    pub(super) fn report(&self, ledger: &PrivacyLedger) -> Result<EpsilonReport, PlanError> {
        let Some(accountant) = self.calibration_accountant() else {
            return Ok(report::epsilon(ledger, self.delta, 1));
        };
        match accountant.epsilon(ledger, self.delta, 1) {
            Ok(epsilon) => Ok(EpsilonReport { epsilon, accountant }),
            Err(_) => Err(PlanError::Silent { name: accountant.name() }),
        }
    }

    fn gate(&self, budget: PrivacyBudget, ledger: &PrivacyLedger) -> Result<BudgetGate, PlanError> {
        let rule = match self.stop {
            StopRule::Schedule => CompositionRule::Schedule { accountant: self.accountant },
            StopRule::Filter => {
                CompositionRule::Filter { measure: PrivacyFilter::best_order(ledger, self.delta)? }
            }
        };
        Ok(BudgetGate { budget, rule })
    }

    pub(super) fn ledger(
        &self,
        z: NoiseMultiplier,
        grid: QuantisationGrid,
        dimensions: RunDimensions,
    ) -> Result<PrivacyLedger, CalibrationError> {
        let mut ledger = PrivacyLedger::new(self.unit, self.adjacency);
        let [before, each_round] = self.events(z, grid, dimensions)?;
        if let Some(event) = before {
            ledger.record(event)?;
        }
        if let Some(event) = each_round {
            let count = event.count.saturating_mul(dimensions.rounds);
            ledger.record(PrivacyEvent { count, ..event })?;
        }
        Ok(ledger)
    }

    /// Returns the event that a worker charges for each round, if it adds the noise itself.
    fn worker_event(
        &self,
        noise_multiplier: NoiseMultiplier,
        dimensions: RunDimensions,
    ) -> Option<PrivacyEvent> {
        let (sampling, count) = match self.mechanism {
            MechanismKind::DpSgd => (self.sampling, dimensions.local_steps),
            MechanismKind::LocalGaussian => (Sampling::Everyone, NonZeroU64::MIN),
            _ => return None,
        };
        Some(PrivacyEvent { mechanism: Mechanism::Gaussian { noise_multiplier }, sampling, count })
    }

    /// Returns the event charged before the first round and the event charged for each round.
    fn events(
        &self,
        z: NoiseMultiplier,
        grid: QuantisationGrid,
        dimensions: RunDimensions,
    ) -> Result<[Option<PrivacyEvent>; 2], ParameterError> {
        if self.participation.is_some() && self.mechanism != MechanismKind::DpSgd {
            let rounds = dimensions.rounds.get();
            let most = "at most 2^24 with a `participation` cap";
            crate::parameters::require(rounds <= MOST_ROUNDS, "rounds", rounds as f64, most)?;
        }
        let steps =
            if self.mechanism == MechanismKind::DpSgd { dimensions.local_steps } else { NonZeroU64::MIN };
        if let (Some(cap), MechanismKind::DpSgd) = (self.participation, self.mechanism) {
            // Charge in advance for all steps of all rounds in which a record's client may take part.
            let rounds = cap.most.min(dimensions.rounds);
            let mechanism = Mechanism::Gaussian { noise_multiplier: z };
            let event =
                PrivacyEvent { mechanism, sampling: self.sampling, count: steps.saturating_mul(rounds) };
            return Ok([Some(event), None]);
        }
        if self.participation.is_some() {
            let mechanism =
                Mechanism::Correlated { noise_multiplier: z, strategy: self.correlation(dimensions) };
            let event = PrivacyEvent { mechanism, sampling: Sampling::Everyone, count: NonZeroU64::MIN };
            return Ok([Some(event), None]);
        }
        let mechanism = self.round_mechanism(z, grid, dimensions)?;
        Ok([None, Some(PrivacyEvent { mechanism, sampling: self.sampling, count: steps })])
    }

    fn round_mechanism(
        &self,
        z: NoiseMultiplier,
        grid: QuantisationGrid,
        dimensions: RunDimensions,
    ) -> Result<Mechanism, ParameterError> {
        if let Some(shares) = self.shares(z, dimensions) {
            return shares.mechanism();
        }
        Ok(match self.mechanism {
            MechanismKind::CentralGaussian | MechanismKind::LocalGaussian | MechanismKind::DpSgd => {
                Mechanism::Gaussian { noise_multiplier: z }
            }
            MechanismKind::DpFtrl => {
                Mechanism::Correlated { noise_multiplier: z, strategy: self.correlation(dimensions) }
            }
            // Only the central discrete Gaussian remains, because noise shares were handled above.
            _ => Mechanism::DiscreteGaussian {
                deviation: Positive::new((grid.variance(z)?.get() as f64).sqrt())?,
                sensitivity: grid.sensitivity(),
                dimensions: dimensions.parameters,
            },
        })
    }

    /// Returns the plan for the noise shares, if the mechanism is distributed.
    fn shares(&self, noise: NoiseMultiplier, dimensions: RunDimensions) -> Option<NoiseShares> {
        let wanted = ShareRequirements {
            law: self.mechanism.law()?,
            clip_norm: self.clip_norm,
            parameters: dimensions.parameters,
            least: self.least_shares?,
            most: dimensions.clients,
            modulus_bits: self.modulus_bits.unwrap_or_default(),
        };
        Some(NoiseShares::plan(wanted, noise))
    }

    /// Returns the noise strategy of a run with a participation cap. The default is independent noise in each
    /// round.
    fn correlation(&self, dimensions: RunDimensions) -> NoiseStrategy {
        let rounds = dimensions.rounds;
        let (most, separation) =
            self.participation.map_or((rounds, NonZeroU64::MIN), |cap| (cap.most, cap.separation));
        let participation = Participation { rounds, most: most.min(rounds), separation };
        match &self.strategy {
            Some(StrategyKind::Tree) => NoiseStrategy::Tree { longest: rounds },
            Some(StrategyKind::Toeplitz { factor }) => {
                NoiseStrategy::Toeplitz { factor: factor.clone(), participation }
            }
            None => NoiseStrategy::Toeplitz {
                factor: ToeplitzFactor::Banded { coefficients: vec![1.0] },
                participation,
            },
        }
    }

    /// Returns the initial adaptive clipping state, if adaptive clipping is enabled.
    ///
    /// # Errors
    /// Fails if the expected number of clients is out of range.
    pub fn adaptive_clip(&self, dimensions: RunDimensions) -> Result<Option<AdaptiveClip>, ParameterError> {
        let expected = Positive::new(dimensions.clients.get() as f64)?;
        let start = |spec: super::AdaptiveSpec| {
            AdaptiveClip::new(spec.rule(), self.clip_norm, expected, spec.count_noise)
        };
        Ok(self.adaptive.map(start))
    }
}
