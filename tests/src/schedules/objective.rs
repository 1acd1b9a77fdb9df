//! A toy objective: each client minimises a quadratic with its own optimum and curvature.

use algorithms::{
    LocalRun, Vector,
    local::{LocalPlan, LocalSteps, StepSettings},
    seed,
};
use std::convert::Infallible;

/// `f_i(w) = ½ Σ_k a_k (w_k − b_k)²`; clients differ in `a` and `b`, so that their optima disagree.
#[derive(Debug, Clone)]
pub(crate) struct Quadratic {
    a: Vec<f32>,
    b: Vec<f32>,
    /// Number of examples, which is the client's weight in a mean.
    pub(crate) examples: u64,
}

impl Quadratic {
    /// Generates a client's objective deterministically from the seed and its name.
    pub(crate) fn new(seed: u64, name: &str, dimension: usize) -> Self {
        let key = seed::derive(seed, "objective", &[seed::hash_name(name)]);
        let draw = |purpose, k| seed::unit_interval(seed::derive(key, purpose, &[k]));
        let all = 0..dimension as u64;
        Self {
            a: all.clone().map(|k| 0.5 + draw("a", k) as f32).collect(),
            b: all.map(|k| 4.0 * draw("b", k) as f32 - 2.0).collect(),
            examples: 50 + (draw("examples", 0) * 200.0) as u64,
        }
    }

    /// Runs local training. `noise` shifts the optimum, because real training is not bit-reproducible.
    pub(crate) fn train(
        &self,
        model: &Vector,
        plan: &LocalPlan,
        steps: u32,
        lr: f32,
        noise: f32,
    ) -> LocalRun {
        let size = StepSettings { lr, weight_decay: 0.001, clip: Some(10.0), compat: false };
        let mut local_steps = LocalSteps::new(model, plan, size);
        let residual = |w: &[f32], k: usize| w[k] - self.b[k] - noise;
        let loss = |w: &[f32]| {
            (0..w.len()).map(|k| 0.5 * f64::from(self.a[k] * residual(w, k) * residual(w, k))).sum()
        };
        let start_loss = plan.start_loss.then(|| loss(local_steps.weights()));
        for _ in 0..steps {
            let Ok(()) = local_steps.step(|w, gradient| {
                for (k, g) in gradient.iter_mut().enumerate() {
                    *g = self.a[k] * residual(w, k);
                }
                Ok::<(), Infallible>(())
            });
        }
        LocalRun { start_loss, ..local_steps.finish() }
    }
}
