//! Tests algorithms that derive mean gradients from weight changes when clients use momentum. They are exact
//! with the effective step count, and far off with the actual step count.

use crate::common::{Federation, golden, norm};
use algorithms::{
    Algorithm, Finished, LocalRun, RoundMetadata, Vectors,
    fold::Fold,
    local::{LocalPlan, LocalUpdateRule},
};
use serde_json::{Value, json};

const THETA: f32 = 0.9;

/// Wraps an algorithm so that clients use momentum, as `local.optimizer` in a run file does.
#[derive(Debug)]
struct Heavy {
    base: Box<dyn Algorithm<f64>>,
    /// Whether to use the actual step count, as if the steps were plain SGD.
    is_naive: bool,
}

impl Algorithm<f64> for Heavy {
    fn base(&self) -> Option<&dyn Algorithm<f64>> {
        Some(self.base.as_ref())
    }

    fn folds(&self) -> Vec<Fold> {
        self.base.folds()
    }

    fn plan(&self, down: &Vectors<f64>, state: &Vectors<f64>) -> LocalPlan<f64> {
        LocalPlan {
            update: LocalUpdateRule::HeavyBall { momentum: f64::from(THETA) },
            ..self.base.plan(down, state)
        }
    }

    fn finish(&self, run: LocalRun<f64>, down: &Vectors<f64>, state: &Vectors<f64>) -> Finished<f64> {
        let reach = if self.is_naive { f64::from(run.steps) } else { run.reach };
        self.base.finish(LocalRun { reach, ..run }, down, state)
    }

    fn apply(&self, server: &mut Vectors<f64>, mean: &Vectors<f64>, metadata: &RoundMetadata) {
        self.base.apply(server, mean, metadata);
    }
}

/// Returns `‖∇F‖` at convergence for clients with these step counts and this learning rate.
fn limit(kind: &str, lr: f64, steps: &[u32], is_naive: bool) -> f64 {
    limit_with(kind, &json!({}), lr, steps, is_naive)
}

fn limit_with(kind: &str, params: &Value, lr: f64, steps: &[u32], is_naive: bool) -> f64 {
    let mut federation = Federation::<f64>::plain(&golden().problem, kind, params);
    federation.lr = lr;
    federation.steps = steps.to_vec();
    let base = std::mem::replace(
        &mut federation.algorithm,
        algorithms::make_as("fedavg", &algorithms::Params::new()).unwrap(),
    );
    federation.algorithm = Box::new(Heavy { base, is_naive });
    for _ in 0..4_000 {
        federation.round(0, &[0, 1, 2, 3]);
    }
    norm(&federation.global_gradient())
}

#[test]
fn fednova_does_not_lean_towards_clients_that_take_more_steps_with_momentum() {
    let params = json!({ "weighting": "uniform" });
    let limit = |is_naive| limit_with("fednova", &params, 0.002, &[2, 5, 9, 14], is_naive);
    let (right, naive) = (limit(false), limit(true));
    assert!(right < 0.1 * naive, "{right} by the reach of steps, {naive} by their number");
}

#[test]
fn scaffold_finds_the_optimum_with_momentum() {
    for steps in [[5; 4], [2, 5, 9, 14]] {
        let (right, naive) = (limit("scaffold", 0.02, &steps, false), limit("scaffold", 0.02, &steps, true));
        assert!(right < 1e-12, "{steps:?}: {right}");
        assert!(naive.is_nan() || naive > 1.0, "{steps:?}: with the number of steps it diverges: {naive}");
    }
}

#[test]
fn custom_scaffold_finds_the_optimum_with_momentum_using_effective_steps() {
    let programs: Value = serde_json::from_str(include_str!("../fixtures/own.json")).unwrap();
    let own = json!({ "program": programs["Scaffold"] });
    let off = limit_with("own", &own, 0.02, &[2, 5, 9, 14], false);
    assert!(off < 1e-12, "{off}");
}
