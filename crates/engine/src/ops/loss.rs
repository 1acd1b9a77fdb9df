//! The training losses: softmax cross-entropy for classification and squared error for regression. One pass
//! computes the loss, the accuracy and the gradient of the network's output.
//!
//! The loss is not recorded on the tape. The backward pass starts from the gradient computed here, which lets
//! the loss be summed in f64 and the correct predictions as integers.

use super::math;
use data::decode_target;
use kernels::simd::vectorised;

/// The loss function that training minimises.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    /// Softmax cross-entropy of the label's class.
    CrossEntropy,
    /// The squared difference from the regression target.
    SquaredError,
}

impl Loss {
    /// Sums the loss over the rows of `outputs`, one per label. If `gradient` is given, writes `scale` times
    /// the gradient of that sum to it. `weights` are the class weights, and an empty slice means all 1.
    pub(crate) fn tally(
        self,
        outputs: &[f32],
        labels: &[u32],
        weights: &[f32],
        gradient: Option<(&mut [f32], f32)>,
    ) -> LossTotals {
        match self {
            Self::CrossEntropy => cross_entropy(outputs, labels, weights, gradient),
            Self::SquaredError => squared_error(outputs, labels, gradient),
        }
    }
}

/// The loss and accuracy totals of one shard.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct LossTotals {
    /// The sum of the rows' losses. Cross-entropy is in nats.
    pub(crate) loss: f64,
    /// Number of rows whose largest logit is at the label. Ties go to the first logit.
    pub(crate) correct: u64,
}

fn squared_error(outputs: &[f32], labels: &[u32], gradient: Option<(&mut [f32], f32)>) -> LossTotals {
    let errors = || outputs.iter().zip(labels).map(|(output, label)| output - decode_target(*label));
    if let Some((slope, scale)) = gradient {
        slope.iter_mut().zip(errors()).for_each(|(slope, error)| *slope = 2.0 * scale * error);
    }
    LossTotals { loss: errors().map(|error| f64::from(error) * f64::from(error)).sum(), correct: 0 }
}

/// `logits` has one row of `classes` per label, each label below `classes`.
fn cross_entropy(
    logits: &[f32],
    labels: &[u32],
    weights: &[f32],
    gradient: Option<(&mut [f32], f32)>,
) -> LossTotals {
    let classes = logits.len() / labels.len().max(1);
    let mut tally = LossTotals::default();
    let mut row = vec![0.0; classes];
    let (mut out, scale) = gradient.map_or((None, 0.0), |(g, scale)| (Some(g), scale));
    for (i, (logits, &label)) in logits.chunks_exact(classes.max(1)).zip(labels).enumerate() {
        let label = label as usize;
        let mut best = 0;
        for (j, v) in logits.iter().enumerate() {
            if *v > logits[best] {
                best = j;
            }
        }
        let largest = logits[best];
        let sum = vectorised(
            #[inline(always)]
            || {
                for (e, v) in row.iter_mut().zip(logits) {
                    *e = math::exp(v - largest);
                }
                math::sum(&row)
            },
        );
        let weight = weights.get(label).copied().unwrap_or(1.0);
        let loss = libm::log(f64::from(sum)) + f64::from(largest) - f64::from(logits[label]);
        tally.loss += f64::from(weight) * loss;
        tally.correct += u64::from(best == label && !largest.is_nan());
        if let Some(out) = out.as_deref_mut() {
            let out = &mut out[i * classes..(i + 1) * classes];
            let scale = scale * weight;
            let factor = scale / sum;
            for (o, e) in out.iter_mut().zip(&row) {
                *o = e * factor;
            }
            out[label] -= scale;
        }
    }
    tally
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{assert_close, numbers, shapes};

    fn check(rows: usize, classes: usize, spread: f32) {
        let logits: Vec<f32> = numbers(rows * classes, 5).iter().map(|v| v * spread).collect();
        let labels: Vec<u32> = (0..rows).map(|r| (r * 7 % classes) as u32).collect();
        let reference = |x: &[f64]| -> f64 {
            let row = |r: usize| &x[r * classes..(r + 1) * classes];
            (0..rows)
                .map(|r| row(r).iter().map(|v| v.exp()).sum::<f64>().ln() - row(r)[labels[r] as usize])
                .sum()
        };
        let mut x: Vec<f64> = logits.iter().map(|&v| f64::from(v)).collect();
        let mut gradient = vec![f32::NAN; logits.len()];
        let tally = cross_entropy(&logits, &labels, &[], Some((&mut gradient, 0.5)));
        assert!((tally.loss - reference(&x)).abs() < 1e-5 * reference(&x).abs().max(1.0));
        let want: Vec<f64> = (0..x.len())
            .map(|i| {
                let centre = x[i];
                x[i] = centre + 1e-6;
                let above = reference(&x);
                x[i] = centre - 1e-6;
                let below = reference(&x);
                x[i] = centre;
                0.5 * (above - below) / 2e-6
            })
            .collect();
        assert_close(&gradient, &want, 1e-6);
    }

    #[test]
    fn matches_naive_loops_and_finite_differences() {
        for (rows, classes) in [(1, 2), (4, 10), (3, 33)] {
            check(rows, classes, 6.0);
        }
    }

    #[test]
    fn random_shapes_match_naive_loops_and_finite_differences() {
        shapes(24, &(1..=6_usize, 1..=40_usize, 1..=20_u8), |(rows, classes, spread)| {
            check(rows, classes, f32::from(spread));
        });
    }

    #[test]
    fn squared_error_uses_the_numeric_label() {
        let labels = [1.5_f32, -2.0].map(data::encode_target);
        let mut slope = [f32::NAN; 2];
        let tally = Loss::SquaredError.tally(&[1.0, 1.0], &labels, &[], Some((&mut slope, 0.5)));
        assert_eq!((tally.loss, tally.correct, slope), (9.25, 0, [-0.5, 3.0]));
    }

    #[test]
    fn an_example_of_weight_three_counts_as_three() {
        let (logits, weights) = ([0.5, -1.0, 2.0, 0.0], [1.0, 3.0]);
        let mut weighted = [f32::NAN; 4];
        let tally = cross_entropy(&logits, &[0, 1], &weights, Some((&mut weighted, 1.0)));
        let alone = |row: usize, label| {
            let mut slope = [f32::NAN; 2];
            let tally = cross_entropy(&logits[2 * row..][..2], &[label], &[], Some((&mut slope, 1.0)));
            (tally.loss, slope)
        };
        let ((first, one), (second, other)) = (alone(0, 0), alone(1, 1));
        assert!((tally.loss - (first + 3.0 * second)).abs() < 1e-12);
        let want = [one[0], one[1], 3.0 * other[0], 3.0 * other[1]].map(f64::from);
        assert_close(&weighted, &want, 1e-6);
    }

    #[test]
    fn accuracy_breaks_ties_by_the_first_class() {
        let tally = cross_entropy(&[1.0, 3.0, 2.0, 5.0, 5.0, 0.0, 1.0, 1.0, 9.0], &[1, 1, 2], &[], None);
        assert_eq!(tally.correct, 2);
        assert!(cross_entropy(&[f32::NAN, 1.0], &[0], &[], None).loss.is_nan());
        assert_eq!(cross_entropy(&[f32::NAN, 1.0], &[0], &[], None).correct, 0);
    }
}
