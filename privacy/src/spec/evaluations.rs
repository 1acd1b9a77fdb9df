//! The noise of a private run's federated evaluations, each of which is one Gaussian release without sampling.
//!
//! Evaluations compose sequentially with training, so the guarantee also holds for a person who is in both the training
//! and the held-out data.

use super::{MechanismKind, NoiseLevel, NoisePlan, PlanError, PrivacySpec, RunDimensions, wrong};
use crate::{
    Adjacency, Mechanism, NoiseMultiplier, ParameterError, PrivacyBudget, PrivacyEvent, Probability,
    Sampling,
    accountants::gaussian,
    budget::spare_mu,
    parameters::require,
    sampler::{GaussianKind, GaussianSampler, NoiseKey},
};
use std::num::NonZeroU64;

/// The fraction of a run's δ that the threshold of its survey of values uses.
const THRESHOLD_FRACTION: f64 = 1e-3;

impl PrivacySpec {
    /// Like [`Self::plan`], for a run with `count` evaluations. They get up to the fraction `share` of the μ² of the Gaussian
    /// mechanism that has the run's guarantee. A target ε covers them, and a fixed noise multiplier applies only to training.
    /// With `has_threshold`, any of them may be a [survey of values](crate::value_survey).
    ///
    /// # Errors
    /// Fails like [`Self::plan`], and for any mechanism but DP-SGD without a participation cap.
    pub fn plan_with_evaluations(
        &self,
        dimensions: RunDimensions,
        count: NonZeroU64,
        share: f64,
        has_threshold: bool,
    ) -> Result<NoisePlan, PlanError> {
        if self.mechanism != MechanismKind::DpSgd || self.participation.is_some() {
            return Ok(wrong(
                "mechanism",
                "federated evaluation needs `dp_sgd` without a `participation` cap",
            )?);
        }
        let (epsilon, share) = match self.noise {
            NoiseLevel::Epsilon(epsilon) => (epsilon, share),
            NoiseLevel::Multiplier(_) => (self.plan(dimensions)?.whole.epsilon, share / (1.0 - share)),
        };
        let guarantee = PrivacyBudget::new(epsilon, self.delta)?;
        let distance = if self.adjacency == Adjacency::ReplaceOne { 2.0 } else { 1.0 };
        let evaluations = |mu: f64| {
            let noise_multiplier = NoiseMultiplier::new(distance * (count.get() as f64).sqrt() / mu)?;
            let mechanism = if has_threshold {
                let delta = Probability::new(THRESHOLD_FRACTION * self.delta / count.get() as f64)?;
                Mechanism::GaussianThreshold { noise_multiplier, delta }
            } else {
                Mechanism::Gaussian { noise_multiplier }
            };
            Ok::<_, ParameterError>(PrivacyEvent { mechanism, sampling: Sampling::Everyone, count })
        };
        let mu = share.sqrt() / gaussian::noise(guarantee)?.get();
        let mut plan = self.plan_after(dimensions, Some(evaluations(mu)?))?;
        if let NoiseLevel::Epsilon(_) = self.noise {
            // A standing budget adds up two mechanisms with some loss. Up to twice the noise lets the run fit one of its own ε.
            let mut ledger = self.ledger(plan.noise_multiplier, plan.grid, dimensions)?;
            let spare = spare_mu(guarantee, &ledger);
            if (0.5 * mu..mu).contains(&spare) {
                ledger.record(plan.before.insert(evaluations(spare)?).clone())?;
                plan.whole = self.report(&ledger)?;
            }
        }
        Ok(plan)
    }
}

impl NoisePlan {
    /// Returns the cost of all evaluations. No other plan has both a cost in advance and a cost per round.
    pub fn evaluations(&self) -> Option<&PrivacyEvent> {
        self.each_round.as_ref().and(self.before.as_ref())
    }
}

/// The noise that a site adds to the sums of each evaluation.
#[derive(Debug, Clone)]
pub struct EvaluationNoise(GaussianSampler);

impl EvaluationNoise {
    /// Creates the noise for sums to which one person adds a vector with an L2 norm of at most `sensitivity`.
    ///
    /// # Errors
    /// Fails if the plan has no evaluations, or if their noise exceeds the sampler's range.
    pub fn new(plan: &NoisePlan, sensitivity: f64) -> Result<Self, ParameterError> {
        let multiplier = match plan.evaluations().map(|event| &event.mechanism) {
            Some(
                Mechanism::Gaussian { noise_multiplier }
                | Mechanism::GaussianThreshold { noise_multiplier, .. },
            ) => noise_multiplier.get(),
            _ => 0.0,
        };
        let variance = NonZeroU64::new(((multiplier * sensitivity).powi(2) * (1.0 + 1e-14)).ceil() as u64);
        let sampler =
            variance.and_then(|variance| GaussianSampler::new(GaussianKind::Rounded, variance).ok());
        let advice =
            "less noise on each evaluation; raise ε, `evaluation.every` or `evaluation.budget_share`";
        require(sampler.is_some(), "noise_multiplier", multiplier, advice)?;
        Ok(Self(sampler.expect("the sampler was just validated")))
    }

    /// Returns the standard deviation of the noise on each integer.
    pub fn deviation(&self) -> f64 {
        (self.0.variance() as f64).sqrt()
    }

    /// Adds the noise. `key` must not be used for anything else.
    pub fn add_to(&self, sums: &mut [i64], key: &NoiseKey) {
        self.add_to_release(sums, key, 0);
    }

    /// Adds the noise of one of several releases with the same key.
    pub(crate) fn add_to_release(&self, sums: &mut [i64], key: &NoiseKey, release: u64) {
        self.0.add_noise(sums, &mut key.release(release).stream(0, 0));
    }
}
