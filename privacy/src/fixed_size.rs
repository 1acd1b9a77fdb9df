//! Rényi divergences of a Gaussian mechanism with fixed-size sampling under replace-one adjacency (Wang,
//! Balle and Kasiviswanathan 2019, theorem 27).
//!
//! The theorem's forward differences equal the central moments `E_Q[(dP/dQ − 1)^l]`. Summing the differences
//! would cancel catastrophically, so the moments are integrated instead. Only even `l` is needed, for which
//! the integrand is positive.

use crate::{
    Adjacency, Mechanism, NoiseMultiplier, PrivacyEvent, Sampling,
    loss::PrivacyLoss,
    numeric::special::{ln_binomial, ln_sum_exp},
};

/// Orders above this use only the simpler bound for each term.
const MOST_EXACT: u32 = 256;

/// Returns `ln A_α` as a function of α. `noise` is the standard deviation divided by the replace-one
/// sensitivity.
pub(crate) fn ln_moments(rate: f64, noise: f64) -> Box<dyn Fn(u32) -> f64> {
    let central = central_moments(noise);
    Box::new(move |order| {
        let alpha = f64::from(order);
        let divergence = |order: f64| 0.5 * order / (noise * noise);
        if rate >= 1.0 {
            return (alpha - 1.0) * divergence(alpha);
        }
        let mut terms = vec![0.0];
        for j in 2..=order {
            let k = f64::from(j);
            let simple = 2.0_f64.ln() + (k - 1.0) * divergence(k);
            let size = if j == 2 {
                simple.min(4.0_f64.ln() + ln_exp_m1(divergence(2.0)))
            } else if order <= MOST_EXACT {
                let low = central[(j / 2) as usize];
                let high = central[j.div_ceil(2) as usize];
                simple.min(4.0_f64.ln() + f64::midpoint(low, high))
            } else {
                simple
            };
            terms.push(k * rate.ln() + ln_binomial(alpha, k) + size);
        }
        ln_sum_exp(&terms).min((alpha - 1.0) * divergence(alpha))
    })
}

fn ln_exp_m1(x: f64) -> f64 {
    if x > 30.0 { x } else { x.exp_m1().ln() }
}

/// Returns a vector whose element `k` is `ln E_Q[(dP/dQ − 1)^{2k}]`.
fn central_moments(noise: f64) -> Vec<f64> {
    // If `noise` is not a valid multiplier, infinite moments make the caller use the simpler bound.
    let Ok(noise_multiplier) = NoiseMultiplier::new(noise) else {
        return vec![f64::INFINITY; MOST_EXACT as usize + 1];
    };
    let event = PrivacyEvent {
        mechanism: Mechanism::Gaussian { noise_multiplier },
        sampling: Sampling::Everyone,
        count: std::num::NonZeroU64::MIN,
    };
    let loss = PrivacyLoss::from_event(&event, Adjacency::AddRemove, 1);
    let points = loss.map_or_default(|loss| loss.points(f64::from(MOST_EXACT) + 1.0));
    (0..=MOST_EXACT as i32 / 2 + 1).map(|k| points.ln_central(2 * k)).collect()
}
