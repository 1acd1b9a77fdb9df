//! The effective number of local steps under momentum.
//!
//! With momentum, a gradient keeps moving the weights after its own step, so K steps travel as far as a
//! larger number of plain SGD steps. An algorithm that converts a weight change into a mean gradient must
//! divide by that number. SCAFFOLD diverges if it divides by K.

use super::LocalUpdateRule;
use crate::Scalar;

/// The settings of SGD momentum that starts from zero velocity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Momentum {
    /// The bit pattern of `θ`, stored as an integer so that the type can implement `Eq`.
    theta: u32,
    nesterov: bool,
}

impl Momentum {
    /// Creates the settings for [`LocalUpdateRule::HeavyBall`], or for [`LocalUpdateRule::Nesterov`] if `nesterov` is set.
    pub fn new(theta: f32, nesterov: bool) -> Self {
        Self { theta: theta.to_bits(), nesterov }
    }

    /// Returns the effective number of steps: the total weight of all gradients after `steps` steps.
    pub fn effective_steps(self, steps: u32) -> f64 {
        reach(f64::from(f32::from_bits(self.theta)), self.nesterov, steps)
    }

    /// Returns the learning rate at which `steps` plain SGD steps travel as far as `steps` momentum steps at
    /// `lr`.
    pub fn plain_lr(self, steps: u32, lr: f32) -> f32 {
        let steps = steps.max(1);
        (f64::from(lr) * self.effective_steps(steps) / f64::from(steps)) as f32
    }
}

/// Returns `Σ_m (1 − θ^m) / (1 − θ)` for m from 1 to K, or from 2 to K + 1 with Nesterov momentum.
fn reach(theta: f64, nesterov: bool, steps: u32) -> f64 {
    let k = f64::from(steps);
    let rest = 1.0 - theta;
    let first = if nesterov { theta * theta } else { theta };
    (k - first * (1.0 - libm::pow(theta, k)) / rest) / rest
}

impl<S: Scalar> LocalUpdateRule<S> {
    /// Returns the number of plain SGD steps equivalent to `steps` steps. It is `steps` except for heavy-ball
    /// and Nesterov momentum.
    pub fn effective_steps(&self, steps: u32) -> f64 {
        match self {
            Self::HeavyBall { momentum } => reach(momentum.wide(), false, steps),
            Self::Nesterov { momentum } => reach(momentum.wide(), true, steps),
            _ => f64::from(steps),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::{LocalPlan, LocalSteps, StepSettings};
    use std::{convert::Infallible, sync::Arc};

    #[test]
    fn a_constant_gradient_moves_the_weights_by_the_effective_step_count() {
        let updates = [
            LocalUpdateRule::Sgd,
            LocalUpdateRule::HeavyBall { momentum: 0.9 },
            LocalUpdateRule::Nesterov { momentum: 0.9 },
            LocalUpdateRule::Nesterov { momentum: 0.5 },
        ];
        for update in updates {
            for steps in [1, 2, 5, 300] {
                let plan = LocalPlan { update: update.clone(), ..LocalPlan::default() };
                let size = StepSettings { lr: 0.25, weight_decay: 0.0, clip: None, compat: false };
                let mut run = LocalSteps::new(&Arc::new(vec![0.0_f64]), &plan, size);
                for _ in 0..steps {
                    let Ok(()) = run.step(|_, gradient| {
                        gradient[0] = -1.0;
                        Ok::<_, Infallible>(())
                    });
                }
                let run = run.finish();
                assert!((run.end[0] / 0.25 / run.reach - 1.0).abs() < 1e-12, "{update:?} {steps}: {run:?}");
            }
        }
        assert!((Momentum::new(0.5, false).effective_steps(2) - 2.5).abs() < 1e-12);
    }
}
