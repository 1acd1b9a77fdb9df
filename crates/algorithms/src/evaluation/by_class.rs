//! One-versus-rest metrics for each class: sensitivity, specificity, precision, F1 and AUC.

use super::ConfusionMatrix;
use serde::{Deserialize, Serialize};

/// The one-versus-rest metrics of one class. A rate is `None` if its denominator is zero.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct ClassMetrics {
    /// Number of examples of the class.
    pub examples: u64,
    /// Fraction of the class's examples that were predicted correctly (recall).
    pub sensitivity: Option<f64>,
    /// Fraction of the other examples that were not predicted as this class.
    pub specificity: Option<f64>,
    /// Fraction of the predictions of this class that were correct.
    pub precision: Option<f64>,
    /// Harmonic mean of sensitivity and precision.
    pub f1: Option<f64>,
}

impl ConfusionMatrix {
    /// Returns the metrics of each class.
    pub fn by_class(&self) -> Vec<ClassMetrics> {
        let all: u64 = self.counts.iter().sum();
        let share = |part: u64, of: u64| (of > 0).then(|| part as f64 / of as f64);
        let rates = |class: usize| {
            let right = self.row(class)[class];
            let examples: u64 = self.row(class).iter().sum();
            let predicted: u64 = (0..self.classes).map(|label| self.row(label)[class]).sum();
            ClassMetrics {
                examples,
                sensitivity: share(right, examples),
                specificity: share(all + right - examples - predicted, all - examples),
                precision: share(right, predicted),
                f1: share(2 * right, examples + predicted),
            }
        };
        (0..self.classes).map(rates).collect()
    }
}

/// Returns the area under the ROC curve: the probability that a positive example scores higher than a
/// negative one, with ties counting half. Returns `None` unless there are both positive and negative
/// examples.
///
/// `scored` holds each example's score and whether it is positive. It is sorted in place.
pub fn auc(scored: &mut [(f64, bool)]) -> Option<f64> {
    scored.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
    auc_from_counts(scored.chunk_by(|a, b| a.0 == b.0).map(|equals| {
        let positive = equals.iter().filter(|(_, is_positive)| *is_positive).count() as u64;
        [positive, equals.len() as u64 - positive]
    }))
}

/// Returns the area under the ROC curve from `[positive, negative]` counts of groups with equal scores, in
/// ascending score order.
fn auc_from_counts(groups: impl Iterator<Item = [u64; 2]>) -> Option<f64> {
    let mut above = 0.0;
    let mut below = 0.0;
    let mut pairs = 0.0;
    for [positive, negative] in groups.map(|counts| counts.map(|count| count as f64)) {
        pairs += positive * (below + negative / 2.0);
        above += positive;
        below += negative;
    }
    (above > 0.0 && below > 0.0).then(|| pairs / (above * below))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_match_their_definitions() {
        // Of 8 sick patients, 6 are detected. Of 92 healthy patients, 4 are false positives.
        let confusion = ConfusionMatrix { classes: 2, counts: vec![88, 4, 2, 6] };
        let [healthy, sick] = confusion.by_class()[..] else { panic!("two classes") };
        assert_eq!((sick.examples, sick.sensitivity, sick.specificity), (8, Some(0.75), Some(88.0 / 92.0)));
        assert_eq!((sick.precision, sick.f1), (Some(0.6), Some(12.0 / 18.0)));
        assert_eq!((healthy.sensitivity, healthy.specificity), (sick.specificity, sick.sensitivity));
        let none = ConfusionMatrix::new(1).by_class()[0];
        assert_eq!((none.sensitivity, none.specificity, none.precision, none.f1), (None, None, None, None));
    }

    #[test]
    fn auc_is_the_fraction_of_correctly_ranked_pairs() {
        let area = |scored: &[(f64, bool)]| auc(&mut scored.to_vec());
        assert_eq!(area(&[(0.1, false), (0.4, true), (0.35, false), (0.8, true)]), Some(1.0));
        assert_eq!(area(&[(0.1, false), (0.35, true), (0.4, false), (0.8, true)]), Some(0.75));
        assert_eq!(area(&[(0.5, false), (0.5, true)]), Some(0.5));
        assert_eq!((area(&[(0.5, true)]), area(&[])), (None, None));
    }
}
