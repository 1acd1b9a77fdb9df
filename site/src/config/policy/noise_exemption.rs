//! Decides whether a run's noise is strong enough to replace the minimum number of records.

use super::SitePolicy;
use privacy::{
    Mechanism, NoiseMultiplier, PrivacyBudget, PrivacyEvent, PrivacyLedger, PrivacySpec, Sampling,
    accountants::{gaussian, rdp},
    spec::{MechanismKind, NoiseLevel},
};
use spec::RunSpec;

/// The δ at which `policy.max_exempt_epsilon` is meant. The run's own δ would let its submitter weaken the limit.
const DELTA: f64 = 1e-5;

impl SitePolicy {
    /// Returns whether the noise of a run's evaluations replaces `min_records` for their classes and groups.
    pub(crate) fn is_evaluation_exempt(&self, evaluations: &PrivacyEvent) -> bool {
        matches!(evaluations.mechanism, Mechanism::Gaussian { .. } | Mechanism::GaussianThreshold { .. })
            && self.min_records <= 1
            || self.hides_counts(evaluations)
    }

    /// Returns whether these releases cost at most `max_exempt_epsilon`.
    pub(crate) fn hides_counts(&self, releases: &PrivacyEvent) -> bool {
        let (Mechanism::Gaussian { noise_multiplier }
        | Mechanism::GaussianThreshold { noise_multiplier, .. }) = releases.mechanism
        else {
            return false;
        };
        let thresholds = releases.count.get() as f64 * releases.mechanism.threshold_delta();
        let mu = gaussian::Mu::new((releases.count.get() as f64).sqrt() / noise_multiplier.get());
        mu.is_ok_and(|mu| mu.delta(self.max_exempt_epsilon) + thresholds <= DELTA)
    }

    /// Returns whether the run file itself states a guarantee within `max_exempt_epsilon`.
    pub(crate) fn allows_stated_epsilon(&self, spec: &RunSpec) -> bool {
        spec.privacy.as_ref().is_some_and(|privacy| {
            let is_low = |epsilon| epsilon <= self.max_exempt_epsilon && privacy.delta() <= DELTA;
            matches!(privacy.noise(), NoiseLevel::Epsilon(epsilon) if is_low(epsilon))
        })
    }

    /// Returns whether noise that this site adds replaces `min_records` in a run.
    ///
    /// The limit concerns the whole run. An ε at another δ is converted as that of one Gaussian release.
    pub(crate) fn is_exempt_by_noise(&self, spec: &RunSpec) -> bool {
        let Some(privacy) = spec.privacy.as_ref().filter(|_| spec.charges_workers()) else { return false };
        let limit = self.max_exempt_epsilon;
        let multiplier = match privacy.noise() {
            _ if self.min_records <= 1 || self.allows_stated_epsilon(spec) => return true,
            NoiseLevel::Epsilon(epsilon) => gaussian_multiplier(epsilon, privacy.delta()),
            NoiseLevel::Multiplier(each) => {
                let is_dp_sgd = privacy.mechanism() == MechanismKind::DpSgd;
                let releases =
                    spec.rounds.saturating_mul(spec.local.steps.filter(|_| is_dp_sgd).unwrap_or(1).into());
                // Only the sampling of records is hidden from the coordinator.
                if is_dp_sgd && privacy.sampling() != Sampling::Everyone {
                    return sampled_epsilon(privacy, each, releases).is_some_and(|epsilon| epsilon <= limit);
                }
                each.get() / (releases as f64).sqrt()
            }
        };
        gaussian::Mu::new(1.0 / multiplier).is_ok_and(|mu| mu.delta(limit) <= DELTA)
    }
}

/// Returns the noise that gives one release this guarantee, or 0 if there is none.
fn gaussian_multiplier(epsilon: f64, delta: f64) -> f64 {
    PrivacyBudget::new(epsilon, delta).and_then(gaussian::noise).map_or(0.0, NoiseMultiplier::get)
}

/// Bounds the ε of DP-SGD with the Rényi accountant, which is fast enough for every job.
fn sampled_epsilon(privacy: &PrivacySpec, noise_multiplier: NoiseMultiplier, steps: u64) -> Option<f64> {
    let mut ledger = PrivacyLedger::new(privacy.unit(), privacy.adjacency());
    let mechanism = Mechanism::Gaussian { noise_multiplier };
    ledger
        .record(PrivacyEvent { mechanism, sampling: privacy.sampling(), count: steps.try_into().ok()? })
        .ok()?;
    Some(rdp::epsilon(&ledger, DELTA, 1).ok()?.epsilon)
}
