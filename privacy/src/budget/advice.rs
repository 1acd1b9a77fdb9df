//! Explains why a run does not fit a standing budget, and finds what would fit.

use super::{BudgetAccount, single_event};
use crate::{
    Mechanism, NoiseMultiplier, Positive, PrivacyEvent, Sampling, accountants::report,
    numeric::search::bisect,
};
use std::num::NonZeroU64;

/// The search for a noise level that fits ends at `e` to this power times the run's noise.
const MAX_LN_FACTOR: u32 = 16;

/// Rounds a cost up to three significant digits, for messages.
pub fn round_up(epsilon: f64) -> f64 {
    round(epsilon, 3, f64::ceil)
}

fn round(value: f64, digits: i32, direction: fn(f64) -> f64) -> f64 {
    if !value.is_normal() {
        return value;
    }
    let scale = 10.0_f64.powi((digits - 1 - value.log10().floor() as i32).max(0));
    direction(value * scale) / scale
}

impl BudgetAccount {
    /// Returns why `rounds` repetitions of `round` do not fit, and what would. Returns `None` if they fit. `source` says
    /// who set the budget.
    pub fn refusal(&self, round: &PrivacyEvent, rounds: u64, source: &str) -> Option<String> {
        let (budget, whole) = (self.budget?, round.repeated(rounds)?);
        let mut after = self.clone();
        if let Err(error) = after.add(whole.clone()) {
            return Some(error.to_string());
        }
        if after.fits() {
            return None;
        }
        let limit = format!("the budget of {} ({source})", budget.epsilon());
        if budget.delta() == 0.0 {
            return Some(format!("{limit} has δ = 0, which no run can meet; its `delta` must be above 0"));
        }
        if after.lacks_threshold_delta() {
            return Some(format!(
                "the first run on this data set has left {limit} no δ for finding categories; list the `values` of each in \
                 `[data.variables]`"
            ));
        }
        if after.breaks_single_mechanism() {
            let first = after.state.rule.as_ref().and_then(|rule| rule.only.as_ref());
            let allowed = if first.is_some_and(|first| after.is_exact(first)) {
                "Gaussian noise and no sampling, such as an analysis,"
            } else {
                "the same noise multiplier and sampling"
            };
            return Some(format!(
                "its first run was planned to use nearly all of {limit}; only a run with {allowed} can use the rest, \
                 unless the budget is raised"
            ));
        }
        let total = after.charged().filter(|total| total.is_finite());
        let total = total.map_or_else(|| "far".to_owned(), |total| format!("to ε = {},", round_up(total)));
        let smaller = self.largest_epsilon(&whole).map(|epsilon| {
            format!("`privacy.run_epsilon = {epsilon}` with `delta = {:e}` would fit", budget.delta())
        });
        let shorter = NonZeroU64::new(self.most_rounds(round, rounds))
            .map(|fit| format!("{fit} of its {rounds} rounds would fit at this noise"));
        let mut advice: Vec<String> = smaller.into_iter().chain(shorter).collect();
        if advice.is_empty() {
            advice.push("nothing is left for this run, so ask for a larger budget".to_owned());
        }
        Some(format!("this run would bring the total {total} above {limit}; {}", advice.join("; ")))
    }

    /// Returns the largest ε of a further Gaussian release without sampling.
    pub(super) fn remaining(&self) -> Option<f64> {
        let mechanism = Mechanism::Gaussian { noise_multiplier: NoiseMultiplier::new(1e-3).ok()? };
        self.largest_epsilon(&PrivacyEvent {
            mechanism,
            sampling: Sampling::Everyone,
            count: NonZeroU64::MIN,
        })
    }

    fn admits(&self, event: Option<PrivacyEvent>) -> bool {
        let mut after = self.clone();
        event.is_some_and(|event| after.add(event).is_ok()) && after.fits()
    }

    /// Returns the ε, rounded down, that `whole` has by itself once it has enough noise to fit.
    fn largest_epsilon(&self, whole: &PrivacyEvent) -> Option<f64> {
        let budget = self.budget?;
        if self.ledger.events().is_empty() {
            return Some(budget.epsilon());
        }
        let noisier = |ln_factor: f64| with_more_noise(whole, ln_factor.exp());
        let high = (1..=MAX_LN_FACTOR).map(f64::from).find(|ln_factor| self.admits(noisier(*ln_factor)))?;
        let (_, ln_factor) = bisect(high - 1.0, high, 8, |ln_factor| !self.admits(noisier(ln_factor)));
        let alone = single_event(&self.ledger, &noisier(ln_factor)?)?;
        let epsilon = report::epsilon(&alone, budget.delta(), 1).epsilon;
        // The margin covers the tolerance of the calibration.
        Some(round(0.999 * epsilon, 2, f64::floor)).filter(|epsilon| *epsilon > 0.0)
    }

    fn most_rounds(&self, round: &PrivacyEvent, mut too_many: u64) -> u64 {
        let mut fitting = 0;
        while too_many - fitting > 1 {
            let middle = u64::midpoint(fitting, too_many);
            if self.admits(round.repeated(middle)) { fitting = middle } else { too_many = middle }
        }
        fitting
    }
}

/// Multiplies the standard deviation of a run's noise by `factor`.
fn with_more_noise(event: &PrivacyEvent, factor: f64) -> Option<PrivacyEvent> {
    let mut event = event.clone();
    match &mut event.mechanism {
        Mechanism::Gaussian { noise_multiplier }
        | Mechanism::GaussianThreshold { noise_multiplier, .. }
        | Mechanism::Correlated { noise_multiplier, .. } => {
            *noise_multiplier = NoiseMultiplier::new(noise_multiplier.get() * factor).ok()?;
        }
        Mechanism::DiscreteGaussian { deviation, .. }
        | Mechanism::DistributedDiscreteGaussian { deviation, .. } => {
            *deviation = Positive::new(deviation.get() * factor).ok()?;
        }
        Mechanism::Skellam { variance, .. } => {
            *variance = Positive::new(variance.get() * factor * factor).ok()?;
        }
        Mechanism::Laplace { .. }
        | Mechanism::DiscreteLaplace { .. }
        | Mechanism::RandomizedResponse { .. } => return None,
    }
    Some(event)
}
