//! Centred clipping. After each step, `v` is a weighted mean of the updates and the centre, so the iteration
//! tracks those weights instead of vectors.

use super::{CombinePlan, PairwiseDistances};

/// Iterates `v ← v + mean of (x_i − v) · min(1, radius / ‖x_i − v‖)`, starting from the centre.
pub(super) fn centred(distances: &PairwiseDistances, radius: f64, iterations: u32) -> CombinePlan {
    let k = distances.updates();
    let mut weights = vec![0.0; k + 1];
    weights[k] = 1.0;
    for _ in 0..iterations {
        let pulls: Vec<f64> = (0..k)
            .map(|i| {
                let distance = distances.to_mean(i, &weights);
                if distance > radius { radius / distance } else { 1.0 }
            })
            .map(|factor| factor / k as f64)
            .collect();
        let kept = 1.0 - pulls.iter().sum::<f64>();
        for (i, weight) in weights.iter_mut().enumerate() {
            *weight = *weight * kept + pulls.get(i).copied().unwrap_or(0.0);
        }
    }
    let centre = weights.pop().unwrap_or(0.0);
    CombinePlan::Weighted { weights, centre }
}
