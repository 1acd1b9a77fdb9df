//! Audit targets for central noise, which is either independent in each round or correlated across rounds.

use super::{AuditOptions, AuditTarget, CANARY, InjectedFault, LENGTH};
use causes::CommandError;
use privacy::{
    Adjacency, ClipNorm, Mechanism, PrivacyEvent, PrivacyLedger, PrivacyUnit, QuantisationGrid, Sampling,
    correlated::CorrelatedNoise,
    sampler::{GaussianKind, GaussianSampler},
    strategy::{NoiseStrategy, Participation, ToeplitzFactor},
};
use rand_chacha::rand_core::Rng;
use std::num::NonZeroU64;

/// Quantised contributions of the canary and of all other clients.
struct QuantisedContributions {
    grid: QuantisationGrid,
    bystanders: Vec<i64>,
    canary: Vec<i64>,
}

impl QuantisedContributions {
    fn new(options: &AuditOptions) -> Result<Self, CommandError> {
        let norm = ClipNorm::new(1.0).map_err(CommandError::internal)?;
        let grid = QuantisationGrid::new(norm, length()).map_err(CommandError::internal)?;
        let contribution = |mut update: [f32; LENGTH], clips: bool| {
            if clips {
                grid.clip(&mut [&mut update]).map_err(CommandError::internal)?;
            }
            grid.round_sum(&update).map_err(CommandError::internal)
        };
        let bystanders = contribution([0.0, 0.5, 0.2, -0.1], true)?;
        let canary = contribution([CANARY, 0.0, 0.0, 0.0], options.mutation != InjectedFault::NoClip)?;
        Ok(Self { grid, bystanders, canary })
    }

    fn add_canary(&self, sum: &mut [i64]) {
        sum.iter_mut().zip(&self.canary).for_each(|(sum, quanta)| *sum += quanta);
    }
}

fn length() -> NonZeroU64 {
    NonZeroU64::new(LENGTH as u64).unwrap_or(NonZeroU64::MIN)
}

fn count(number: u64) -> NonZeroU64 {
    NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN)
}

/// Returns the noise multiplier that is actually applied. The `NoClip` fault is injected in `QuantisedContributions` instead.
fn noise(options: &AuditOptions) -> Result<privacy::NoiseMultiplier, CommandError> {
    let half = if options.mutation == InjectedFault::HalfNoise { 0.5 } else { 1.0 };
    privacy::NoiseMultiplier::new(half * options.noise_multiplier.get()).map_err(CommandError::usage)
}

/// Audit target that adds independent noise in each round.
pub(super) struct IndependentNoiseTarget {
    options: AuditOptions,
    sums: QuantisedContributions,
    sampler: GaussianSampler,
}

impl IndependentNoiseTarget {
    pub(super) fn new(options: &AuditOptions) -> Result<Self, CommandError> {
        let sums = QuantisedContributions::new(options)?;
        let variance = sums.grid.variance(noise(options)?).map_err(CommandError::usage)?;
        let sampler = GaussianSampler::new(GaussianKind::Rounded, variance).map_err(CommandError::usage)?;
        Ok(Self { options: options.clone(), sums, sampler })
    }
}

impl AuditTarget for IndependentNoiseTarget {
    fn ledger(&self) -> Result<PrivacyLedger, CommandError> {
        let mut ledger = PrivacyLedger::new(PrivacyUnit::Client, Adjacency::AddRemove);
        let sampling = if self.options.sampling_rate.get() < 1.0 {
            Sampling::Poisson { rate: self.options.sampling_rate }
        } else {
            Sampling::Everyone
        };
        let mechanism = Mechanism::Gaussian { noise_multiplier: self.options.noise_multiplier };
        let event = PrivacyEvent { mechanism, sampling, count: count(u64::from(self.options.rounds)) };
        ledger.record(event).map_err(CommandError::usage)?;
        Ok(ledger)
    }

    fn score(&mut self, canary: bool, number: u64) -> Result<f64, CommandError> {
        let q = self.options.sampling_rate.get();
        let z = self.options.noise_multiplier.get();
        let unit = self.sums.grid.quantum() / self.sums.grid.norm();
        let key = self.options.key(number);
        let mut score = 0.0;
        for round in 0..u64::from(self.options.rounds) {
            let release = key.release(round);
            let mut sum = self.sums.bystanders.clone();
            let coin = release.stream(1, 0).next_u64() as f64 / 2.0_f64.powi(64);
            if canary && coin < q {
                self.sums.add_canary(&mut sum);
            }
            release.noise_shard(&self.sampler, 0, 0, &mut sum, 1);
            let exponent = (sum[0] as f64 * unit - 0.5) / (z * z);
            score += if exponent > 500.0 { exponent + q.ln() } else { (q * exponent.exp_m1()).ln_1p() };
        }
        Ok(score)
    }
}

/// Audit target whose noise is correlated by the square-root factorisation of the prefix-sum matrix. The
/// canary takes part in the first round and again halfway through the run.
pub(super) struct CorrelatedNoiseTarget {
    options: AuditOptions,
    sums: QuantisedContributions,
    noise: CorrelatedNoise,
    strategy: NoiseStrategy,
    participation: Participation,
    /// Coefficients of the Toeplitz factor.
    factor: Vec<f64>,
    /// The canary's participation pattern multiplied by the factor.
    pattern: Vec<f64>,
}

impl CorrelatedNoiseTarget {
    pub(super) fn new(options: &AuditOptions) -> Result<Self, CommandError> {
        let rounds = u64::from(options.rounds);
        let participation = Participation {
            rounds: count(rounds),
            most: count(rounds.min(2)),
            separation: count(rounds.div_ceil(2)),
        };
        let strategy = NoiseStrategy::Toeplitz { factor: ToeplitzFactor::SquareRoot, participation };
        let sums = QuantisedContributions::new(options)?;
        let made = CorrelatedNoise::new(&strategy, noise(options)?, sums.grid, length());
        let factor = ToeplitzFactor::SquareRoot.coefficients(rounds as usize);
        let takes_part = |round: usize| participating(participation, round);
        let at = |round: usize| (0..=round).filter(|t| takes_part(*t)).map(|t| factor[round - t]).sum();
        let pattern = (0..rounds as usize).map(at).collect();
        let noise = made.map_err(CommandError::usage)?;
        Ok(Self { options: options.clone(), sums, noise, strategy, participation, factor, pattern })
    }
}

fn participating(participation: Participation, round: usize) -> bool {
    let step = participation.separation.get() as usize;
    round.is_multiple_of(step) && ((round / step) as u64) < participation.most.get()
}

impl AuditTarget for CorrelatedNoiseTarget {
    fn ledger(&self) -> Result<PrivacyLedger, CommandError> {
        let mut ledger = PrivacyLedger::new(PrivacyUnit::Client, Adjacency::ZeroOut);
        let noise_multiplier = self.options.noise_multiplier;
        let strategy = self.strategy.clone();
        let mechanism = Mechanism::Correlated { noise_multiplier, strategy };
        let event = PrivacyEvent { mechanism, sampling: Sampling::Everyone, count: NonZeroU64::MIN };
        ledger.record(event).map_err(CommandError::usage)?;
        Ok(ledger)
    }

    fn score(&mut self, canary: bool, number: u64) -> Result<f64, CommandError> {
        let unit = self.sums.grid.quantum() / self.sums.grid.norm();
        let key = self.options.key(number);
        let mut state = self.noise.start(LENGTH);
        let mut seen = Vec::new();
        let mut score = 0.0;
        for (round, weight) in self.pattern.iter().enumerate() {
            let mut sum = self.sums.bystanders.clone();
            if canary && participating(self.participation, round) {
                self.sums.add_canary(&mut sum);
            }
            self.noise.advance(&key, (0, 0), &mut state, &mut sum).map_err(CommandError::internal)?;
            seen.push(sum[0] as f64 * unit);
            // Multiplying by the factor decorrelates the noise.
            let whitened: f64 = seen.iter().rev().zip(&self.factor).map(|(x, c)| c * x).sum();
            score += weight * whitened;
        }
        Ok(score)
    }
}
