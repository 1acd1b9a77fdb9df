//! The held-out errors of a numeric outcome.

use super::{
    model::HeldOut,
    report::{MetricRow, Metrics, Scores, add_parts},
};
use crate::exact_sum::{SumReader, WideSum};

/// A fold's rows, those whose outcome is not 0, those whose outcome is not 1, and five sums.
const FOLD_WORDS: usize = 3 + 5 * WideSum::WORDS;

pub(super) struct NumericMetrics {
    pub(super) folds: usize,
}

fn errors(words: &[i64]) -> MetricRow {
    let mut reader = SumReader(words);
    let rows = reader.tallies(3)[0].rows() as f64;
    let [observed, square, predicted, absolute_error, squared_error] = [(); 5].map(|()| reader.wide() / rows);
    let variance = square - observed * observed;
    vec![
        ("rmse", libm::sqrt(squared_error)),
        ("mae", absolute_error),
        ("r_squared", if variance > 1e-14 * square { 1.0 - squared_error / variance } else { f64::NAN }),
        ("observed", observed),
        ("predicted", predicted),
    ]
}

impl Metrics for NumericMetrics {
    fn words(&self) -> usize {
        self.folds * FOLD_WORDS
    }

    fn answer(&self, folds: &[HeldOut]) -> Vec<i64> {
        let mut words = Vec::new();
        for HeldOut { rows, observed, outputs } in folds {
            words.push(rows.count(|_| true).word());
            words.extend([0.0, 1.0].map(|usual| rows.count(|row| observed[row] != usual).word()));
            let terms =
                observed.iter().zip(outputs).map(|(&y, &p)| [y, y * y, p, (y - p).abs(), (y - p) * (y - p)]);
            WideSum::write_totals(terms, &mut words);
        }
        words
    }

    fn read(&self, sum: &[i64], min_count: u64) -> Scores {
        let mut counts = sum.chunks(FOLD_WORDS).flat_map(|fold| SumReader(fold).tallies(3));
        Scores {
            pooled: errors(&add_parts(sum, FOLD_WORDS)),
            by_fold: sum.chunks(FOLD_WORDS).map(errors).collect(),
            has_rare_outcome: counts.any(|count| count.is_small(min_count)),
            ..Scores::default()
        }
    }
}
