//! The formulas of theorems 3 and 4 in "Convergent Differential Privacy Analysis for General Federated
//! Learning: the f-DP Perspective" (arXiv 2408.15621), for comparison only.
//!
//! Never use them for accounting. Theorems 3(a), 3(b) and 4 understate what a run can leak.

use super::{LocalTraining, StepSizeSchedule};
use crate::Positive;

/// Returns the μ of theorem 3 for a schedule. Returns `None` for the continuous schedule, because the
/// theorem's constant z is not actually constant.
///
/// Cases (a) and (b), the constant and cyclic schedules, are false as stated. Case (c), the stage schedule,
/// holds because it exceeds the composition bound.
pub fn fed_avg(
    local: LocalTraining,
    schedule: StepSizeSchedule,
    noise: Positive,
    rounds: u32,
) -> Option<f64> {
    let steps = f64::from(local.steps);
    let clients = f64::from(local.clients);
    let t = f64::from(rounds);
    let scale = 2.0 * local.clip.get() / (clients.sqrt() * noise.get());
    let smooth = local.learning_rate.get() * local.smoothness.get();
    match schedule {
        StepSizeSchedule::Constant => {
            let ln_growth = steps * smooth.ln_1p();
            Some(scale * local.learning_rate.get() * steps * saturating(ln_growth, t))
        }
        StepSizeSchedule::Cyclic => {
            let harmonic: f64 = (1..=local.steps).map(|k| 1.0 / f64::from(k)).sum();
            Some(scale * local.learning_rate.get() * harmonic * saturating(harmonic * smooth, t))
        }
        StepSizeSchedule::Stage => Some(scale * local.learning_rate.get() * steps * (2.0 - 1.0 / t).sqrt()),
        StepSizeSchedule::Continuous => None,
    }
}

/// `√((R + 1)/(R − 1)·(R^T − 1)/(R^T + 1))` for `R = e^{ln_growth}`.
fn saturating(ln_growth: f64, rounds: f64) -> f64 {
    ((0.5 * ln_growth * rounds).tanh() / (0.5 * ln_growth).tanh()).sqrt()
}

/// Returns the μ of theorem 4 for FedProx with proximal weight `alpha`. The theorem is false as stated.
pub fn fed_prox(local: LocalTraining, alpha: Positive, noise: Positive, rounds: u32) -> f64 {
    let alpha = alpha.get();
    let smoothness = local.smoothness.get();
    let scale = 2.0 * local.clip.get() / (f64::from(local.clients).sqrt() * alpha * noise.get());
    let ln_growth = (alpha / (alpha - smoothness)).ln();
    let limit = (2.0 * alpha - smoothness) / smoothness;
    scale * (limit * (0.5 * ln_growth * f64::from(rounds)).tanh()).sqrt()
}
