//! The weighted form of each algorithm that corrects client drift reaches the optimum of the pooled examples.

use crate::common::{Federation, Problem, golden, norm};
use algorithms::{axpy, rules::RULES};
use serde_json::json;

const SIZES: [f64; 4] = [6_000.0, 150.0, 150.0, 900.0];
const CORRECTED: [&str; 12] = [
    "afedpd",
    "afedpdsam",
    "fedadmm",
    "feddyn",
    "fedgamma",
    "fedlesam-d",
    "fedlesam-s",
    "fedpd",
    "fedslr",
    "fedsmoo",
    "fedspeed",
    "scaffold",
];

fn federation(kind: &str, weighting: &str) -> Federation<f64> {
    let keys = (RULES.iter().find(|rule| rule.name == kind).unwrap().defaults)();
    // Sharpness-aware steps have another limit.
    let mut params = json!({ "rho": 0.0, "prox": 1.0, "weighting": weighting });
    params.as_object_mut().unwrap().retain(|key, _| keys.contains_key(key));
    Federation::plain(&Problem { sizes: SIZES.to_vec(), ..golden().problem }, kind, &params)
}

/// Returns the norm of the gradient of the mean loss over all examples. The loss is strictly convex.
fn pooled_gradient(federation: &Federation<f64>) -> f64 {
    let (w, all) = (federation.w(), SIZES.iter().sum::<f64>());
    let mut total = vec![0.0; w.len()];
    for (client, size) in SIZES.iter().enumerate() {
        axpy(&mut total, size / all, &federation.problem.gradient(client, &w));
    }
    norm(&total)
}

#[test]
fn only_the_weighted_form_reaches_the_pooled_optimum() {
    for kind in CORRECTED {
        let [weighted, uniform] = ["examples", "uniform"].map(|weighting| {
            let mut federation = federation(kind, weighting);
            federation.run(&[vec![0, 1, 2, 3]], 2_000);
            pooled_gradient(&federation)
        });
        assert!(weighted < 1e-9 && uniform > 0.05, "{kind}: {weighted:e}, {uniform:e}");
    }
}

#[test]
fn control_variates_and_duals_reach_it_with_sampled_and_late_workers() {
    let schedule = [vec![0, 1], vec![2, 3], vec![1, 3], vec![0, 2], vec![1, 2], vec![0, 3], vec![1]];
    for kind in
        CORRECTED.into_iter().filter(|kind| !federation(kind, "examples").algorithm.mirrored().is_empty())
    {
        let mut federation = federation(kind, "examples");
        // The largest worker joins after the others have converged.
        for round in 0..200 {
            federation.round_of(round, &[1, 2, 3], 3, 3);
        }
        federation.round_of(200, &[0, 1], 4, 3);
        federation.run(&schedule, 4_000);
        assert!(pooled_gradient(&federation) < 1e-9, "{kind}: {:e}", pooled_gradient(&federation));
    }
}
