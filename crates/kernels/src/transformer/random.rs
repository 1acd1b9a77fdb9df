//! Seeded values for initial weights and dropout masks. They are equal on every machine and device.

use crate::seed::{derive, mix, unit_interval};

/// Returns the stream of numbers in `[0, 1)` that belongs to `seed` and a tensor's `name`.
fn stream(seed: u64, name: &str) -> impl Iterator<Item = f64> {
    let key = derive(seed, name, &[]);
    (0..u64::MAX).map(move |index| unit_interval(mix(key.wrapping_add(mix(index)))))
}

/// Samples `count` values uniformly from `[-bound, bound)`.
pub fn uniform(seed: u64, name: &str, count: usize, bound: f64) -> Vec<f32> {
    stream(seed, name).take(count).map(|unit| ((2.0 * unit - 1.0) * bound) as f32).collect()
}

/// Samples `count` factors that are 0 with `probability`, and otherwise scale a value to keep its
/// expectation.
pub fn dropout_mask(seed: u64, name: &str, count: usize, probability: f32) -> Vec<f32> {
    let kept = 1.0 / (1.0 - probability);
    stream(seed, name)
        .take(count)
        .map(|unit| if unit < f64::from(probability) { 0.0 } else { kept })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropout_has_its_probability_and_keeps_the_mean() {
        let mask = dropout_mask(3, "layer", 40_000, 0.25);
        let dropped = mask.iter().filter(|factor| **factor == 0.0).count();
        assert!((9_700..10_300).contains(&dropped), "{dropped}");
        assert!((mask.iter().sum::<f32>() / 40_000.0 - 1.0).abs() < 0.01);
    }
}
