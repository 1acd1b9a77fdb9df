//! A Gaussian-DP privacy filter that charges each fixed schedule of releases a share of the budget.
//!
//! A budget (ε, δ) fixes `S = δ/2`, and the `M` for which `M`-GDP implies (ε, δ − S)-DP. A schedule's share is the smallest
//! `c` for which `G(M√c) ⊗ f(0, cS)` dominates it. That is a Gaussian mechanism, together with a mechanism that reveals the
//! data with probability `cS`. The second part covers the heavy tail of a sampled mechanism, or a threshold. The shares may add up to 1.
//!
//! This is (ε, δ)-DP even if each schedule is chosen after earlier results were seen:
//!
//! 1. The Gaussian parts have `Σμ² ≤ M²`, so they are `M`-GDP under fully adaptive composition (Smith and Thakurta 2022,
//!    arXiv:2210.17520).
//! 2. The other parts reveal the data with probability at most `S`. A transcript in which they do not has the density of
//!    step 1 times `Π(1 − cS) ≤ 1` under both data sets. They therefore add at most `S` to δ.
//! 3. A schedule is a post-processing of the mechanism that dominates it, and a filter for f-DP stays valid if
//!    interactive mechanisms are interleaved (Haney et al. 2023, arXiv:2309.05901).

use crate::{
    Mu, PrivacyBudget, PrivacyLedger,
    accountants::{gaussian, pld, rdp},
    numeric::search::bisect,
};
use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

/// Fraction of δ that covers the tails. Changing it would change the rule of existing ledgers.
const TAIL_FRACTION: f64 = 0.5;
/// Relative margin for rounding errors in the Gaussian profile.
const MARGIN: f64 = 1e-9;
/// Number of intervals on which two privacy profiles are compared.
const INTERVALS: u32 = 2048;
/// Range of a share that has no closed form.
const MIN_SHARE: f64 = 1e-5;
const MAX_SHARE: f64 = 1e6;
const MAX_CACHED: usize = 4096;

/// Shares by budget and schedule. Every round checks all schedules of its ledger, and each needs Fourier transforms.
static SHARES: Mutex<BTreeMap<String, f64>> = Mutex::new(BTreeMap::new());

/// Returns the μ of the Gaussian releases that fit an unused budget together with `schedule`.
pub(crate) fn spare_mu(budget: PrivacyBudget, schedule: &PrivacyLedger) -> f64 {
    let filter = GaussianFilter::new(budget);
    filter.mu * (1.0 - MIN_SHARE - filter.share(schedule)).max(0.0).sqrt()
}

/// The filter of one budget.
#[derive(Debug, Clone, Copy)]
pub(super) struct GaussianFilter {
    mu: f64,
    delta: f64,
}

impl GaussianFilter {
    pub(super) fn new(budget: PrivacyBudget) -> Self {
        let delta = budget.delta();
        let fits = |ln_mu: f64| {
            Mu::new(ln_mu.exp()).is_ok_and(|mu| mu.delta(budget.epsilon()) <= (1.0 - TAIL_FRACTION) * delta)
        };
        // This μ fits by the Gaussian tail bound. Far below it, the profile loses all precision.
        let deviations = (-2.0 * ((1.0 - TAIL_FRACTION) * delta).ln()).sqrt();
        let safe = budget.epsilon() / (deviations + budget.epsilon().sqrt());
        let (ln_mu, _) = bisect(safe.ln(), 20.0, 100, fits);
        Self { mu: ln_mu.exp() * (1.0 - MARGIN), delta }
    }

    /// Returns the Gaussian part and the tail probability that a share pays for.
    fn allowance(self, share: f64) -> Option<(Mu, f64)> {
        Some((Mu::new(self.mu * share.sqrt()).ok()?, share.min(1.0) * TAIL_FRACTION * self.delta))
    }

    /// Converts a share to ε at the budget's δ. A share of 1 gives the budget's ε.
    pub(super) fn epsilon(self, share: f64) -> f64 {
        self.allowance(share).map_or(f64::INFINITY, |(mu, tail)| mu.epsilon(self.delta - tail))
    }

    /// Returns an upper bound on the share of a fixed schedule. It is infinite if no bound is known.
    pub(super) fn share(self, schedule: &PrivacyLedger) -> f64 {
        let thresholds = schedule.threshold_delta() / (TAIL_FRACTION * self.delta);
        if let Some(mu) = gaussian::mu(schedule, 1) {
            return (mu.get() / self.mu).powi(2).max(thresholds);
        }
        self.sampled_share(schedule) + thresholds.max(0.0)
    }

    fn sampled_share(self, schedule: &PrivacyLedger) -> f64 {
        let key = format!("{self:?} {schedule:?}");
        let cache = || SHARES.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(share) = cache().get(&key) {
            return *share;
        }
        let share = self.search_share(schedule).unwrap_or(f64::INFINITY);
        let mut cache = cache();
        if cache.len() >= MAX_CACHED {
            cache.clear();
        }
        cache.insert(key, share);
        share
    }

    fn search_share(self, schedule: &PrivacyLedger) -> Option<f64> {
        let negligible = 0.1 * MIN_SHARE * self.delta;
        let last = rdp::epsilon(schedule, negligible, 1).ok().filter(|last| last.epsilon.is_finite())?;
        // The points are closest near 0, where the comparison is most sensitive to their spacing.
        let point = |index| last.epsilon * (f64::from(index) / f64::from(INTERVALS)).powi(2);
        let epsilons: Vec<f64> = (0..=INTERVALS).map(point).collect();
        let mut deltas = rdp::profile(schedule, &epsilons, last.order).ok()?;
        for (delta, tight) in
            deltas.iter_mut().zip(pld::profile(schedule, &epsilons, negligible).unwrap_or_default())
        {
            *delta = delta.min(tight);
        }
        // Both profiles decrease, so comparing the schedule's left end with the bound's right end covers a whole interval.
        // Beyond the last point, the tail of the smallest share already exceeds `negligible`.
        let dominates = |ln_share: f64| {
            self.allowance(ln_share.exp()).is_some_and(|(mu, tail)| {
                deltas.iter().zip(&epsilons[1..]).all(|(delta, right)| {
                    *delta <= tail || *delta <= tail + (1.0 - tail) * mu.delta(*right) * (1.0 - MARGIN)
                })
            })
        };
        let (_, ln_share) = bisect(MIN_SHARE.ln(), MAX_SHARE.ln(), 20, |ln_share| !dominates(ln_share));
        dominates(ln_share).then(|| ln_share.exp())
    }
}
