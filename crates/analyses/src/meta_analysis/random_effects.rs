//! The normal random-effects model for one coefficient. The definitions are those of `rma` in R's metafor.

use super::VarianceEstimator;
use crate::distributions::{NORMAL_975, normal_two_sided, student_975, student_two_sided};

/// One site's estimate with its positive sampling variance.
#[derive(Debug, Clone, Copy)]
pub(super) struct SiteEstimate {
    pub(super) value: f64,
    pub(super) variance: f64,
}

#[derive(Debug)]
pub(super) struct PooledEstimate {
    pub(super) value: f64,
    pub(super) std_error: f64,
    pub(super) interval: [f64; 2],
    pub(super) p_value: f64,
    pub(super) tau_squared: f64,
    /// The percentage of the total variance that lies between sites.
    pub(super) i_squared: f64,
    /// Cochran's Q.
    pub(super) q: f64,
    pub(super) total_weight: f64,
}

/// The inverse-variance weighted mean at one value of τ².
struct WeightedMean {
    tau_squared: f64,
    value: f64,
    total_weight: f64,
    /// The weighted sum of squared residuals.
    squares: f64,
    /// Σw − Σw² / Σw.
    trace: f64,
    /// Twice the restricted log-likelihood, up to a constant.
    likelihood: f64,
    is_likelihood_rising: bool,
}

impl WeightedMean {
    fn new(sites: &[SiteEstimate], tau_squared: f64) -> Self {
        let sum = |term: &dyn Fn(f64, f64) -> f64| -> f64 {
            sites.iter().map(|site| term(1.0 / (site.variance + tau_squared), site.value)).sum()
        };
        let total_weight = sum(&|w, _| w);
        let value = sum(&|w, y| w * y) / total_weight;
        let squares = sum(&|w, y| w * (y - value) * (y - value));
        let trace = total_weight - sum(&|w, _| w * w) / total_weight;
        Self {
            tau_squared,
            value,
            total_weight,
            squares,
            trace,
            likelihood: sum(&|w, _| libm::log(w)) - libm::log(total_weight) - squares,
            is_likelihood_rising: sum(&|w, y| w * w * (y - value) * (y - value)) > trace,
        }
    }
}

/// Maximises the restricted likelihood. It can have several maxima, so each one on a geometric grid is refined.
fn reml(sites: &[SiteEstimate]) -> WeightedMean {
    let at = |tau_squared| WeightedMean::new(sites, tau_squared);
    let mut best = at(0.0);
    let spread = |site: &SiteEstimate| site.variance + (site.value - best.value) * (site.value - best.value);
    let largest = 16.0 * sites.iter().map(spread).sum::<f64>();
    let grid: Vec<f64> =
        (0..400).map(|step| largest * libm::exp2(-f64::from(step) / 4.0)).chain([0.0]).collect();
    for pair in grid.windows(2) {
        let (mut high, mut low) = (at(pair[0]), at(pair[1]));
        if high.is_likelihood_rising || !low.is_likelihood_rising {
            continue;
        }
        for _ in 0..52 {
            let middle = at(f64::midpoint(low.tau_squared, high.tau_squared));
            let end = if middle.is_likelihood_rising { &mut low } else { &mut high };
            *end = middle;
        }
        if low.likelihood > best.likelihood {
            best = low;
        }
    }
    best
}

/// Pools the estimates of at least two sites.
pub(super) fn pool(
    sites: &[SiteEstimate],
    estimator: VarianceEstimator,
    knapp_hartung: bool,
) -> PooledEstimate {
    let (fixed, degrees) = (WeightedMean::new(sites, 0.0), sites.len() as f64 - 1.0);
    let WeightedMean { tau_squared, value, total_weight, squares, .. } = match estimator {
        VarianceEstimator::Reml => reml(sites),
        VarianceEstimator::DersimonianLaird => {
            WeightedMean::new(sites, ((fixed.squares - degrees) / fixed.trace).max(0.0))
        }
    };
    // Without the floor of 1, sites that agree by chance would give a smaller error than the pooled rows do.
    let std_error = libm::sqrt(if knapp_hartung { (squares / degrees).max(1.0) } else { 1.0 } / total_weight);
    let (critical, p_value) = if knapp_hartung {
        (student_975(degrees), student_two_sided(value / std_error, degrees))
    } else {
        (NORMAL_975, normal_two_sided(value / std_error))
    };
    PooledEstimate {
        value,
        std_error,
        interval: [value - critical * std_error, value + critical * std_error],
        p_value,
        tau_squared,
        i_squared: 100.0 * tau_squared / (tau_squared + degrees / fixed.trace),
        q: fixed.squares,
        total_weight,
    }
}
