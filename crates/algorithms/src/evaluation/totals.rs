//! The evaluation statistics that clients report in addition to accuracy and loss, and their sum on the
//! coordinator.
//!
//! Clients report confusion counts, sums per confidence bin and score histograms. The bin sums give the same
//! top-1 calibration error as the predictions themselves, and the histograms give the AUC.
//!
//! All sums are integers, so their order does not matter. Memory is bounded whatever clients send:
//! [`CLASSES`]² counts and [`PARTS`] confidence bins.

use super::{
    CalibrationEstimate, ConfusionMatrix, PredictionSummary, bins_for,
    calibration::{CubeSums, bin_index},
};
use std::collections::BTreeMap;

/// Number of confidence bins that clients report. It has many divisors, so bins can be merged when there are
/// few predictions.
pub const PARTS: usize = 60;
/// Maximum number of classes for which a confusion matrix is reported.
pub const CLASSES: u32 = 256;
/// Maximum number of predictions from one client.
const PREDICTIONS: u64 = 1 << 32;
/// The fixed-point representation of 1.0 in the sums.
const ONE: f64 = (1_u64 << 30) as f64;

/// One non-zero cell of a confusion matrix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConfusionCell {
    /// The true class, below [`CLASSES`].
    pub label: u32,
    /// The predicted class, below [`CLASSES`].
    pub prediction: u32,
    /// Number of examples with this label and prediction, at least 1.
    pub count: u64,
}

/// Sums over the predictions whose confidence `Z` falls in one bin.
///
/// `Y` is 1 for a correct prediction and 0 otherwise, `U = Y − Z` and `S = Z(1 − Z)`. Each term is rounded to
/// a multiple of 2⁻³⁰, the unit of the sums.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConfidenceBin {
    /// Bin index, below [`PARTS`].
    pub part: u32,
    /// Number of predictions in the bin.
    pub count: u64,
    /// Σ U.
    pub residual: i64,
    /// Σ U².
    pub squares: i64,
    /// Σ S.
    pub spread: i64,
    /// Σ S².
    pub spread_squares: i64,
}

/// The evaluation statistics that one client reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EvaluationDetails {
    /// Non-zero cells of the confusion matrix. Empty for more than [`CLASSES`] classes.
    pub confusion: Vec<ConfusionCell>,
    /// Non-empty confidence bins.
    pub parts: Vec<ConfidenceBin>,
}

impl EvaluationDetails {
    /// Extracts the statistics to report from a client's prediction summary.
    pub fn from_summary(seen: &PredictionSummary) -> Self {
        let classes = seen.confusion.classes;
        let cell = |(at, count): (usize, &u64)| {
            let place = |n: usize| u32::try_from(n).ok().filter(|n| *n < CLASSES);
            let label = place(at / classes)?;
            let prediction = place(at % classes)?;
            (*count > 0).then_some(ConfusionCell { label, prediction, count: *count })
        };
        let reported = classes <= CLASSES as usize;
        let cells = seen.confusion.counts.iter().enumerate().filter(|_| reported).filter_map(cell);
        let mut parts = vec![ConfidenceBin::default(); PARTS];
        for (z, right) in seen.sample.first() {
            let at = bin_index(z, PARTS);
            let z = f64::from(z);
            let u = f64::from(u8::from(right)) - z;
            let s = z * (1.0 - z);
            let unit = |value: f64| (value * ONE).round() as i64;
            let part = &mut parts[at];
            part.part = at as u32;
            part.count += 1;
            part.residual += unit(u);
            part.squares += unit(u * u);
            part.spread += unit(s);
            part.spread_squares += unit(s * s);
        }
        let parts = parts.into_iter().filter(|part| part.count > 0).collect();
        Self { confusion: cells.collect(), parts }
    }

    /// Returns whether these statistics are consistent with a client that made `predictions` predictions,
    /// `correct` of them correct.
    pub fn is_consistent(&self, predictions: u64, correct: u64) -> bool {
        let all = sum(self.confusion.iter().map(|cell| cell.count));
        let hits = self.confusion.iter().filter(|cell| cell.label == cell.prediction).map(|cell| cell.count);
        let cells = self.confusion.iter().all(|cell| cell.label < CLASSES && cell.prediction < CLASSES);
        let parts = self.parts.iter().all(ConfidenceBin::is_valid);
        let counted = sum(self.parts.iter().map(|part| part.count));
        let fits = |count: Option<u64>, most: u64| count.is_some_and(|count| count <= most);
        // The totals are only upper bounds, because non-finite predictions are left out of the counts.
        predictions <= PREDICTIONS
            && cells
            && parts
            && fits(all, predictions)
            && fits(sum(hits), correct)
            && fits(counted, predictions)
    }
}

/// Returns the sum of the counts, or `None` on overflow.
fn sum(mut counts: impl Iterator<Item = u64>) -> Option<u64> {
    counts.try_fold(0, u64::checked_add)
}

impl ConfidenceBin {
    fn is_valid(&self) -> bool {
        let most = self.count.min(PREDICTIONS) as i64 * ONE as i64;
        let within = |value: i64| (0..=most).contains(&value);
        self.part < PARTS as u32
            && self.count <= PREDICTIONS
            && self.residual.unsigned_abs() <= most.unsigned_abs()
            && within(self.squares)
            && within(self.spread)
            && within(self.spread_squares)
    }
}

/// The sum of the evaluation statistics of all clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PooledEvaluation {
    cells: BTreeMap<(u32, u32), u64>,
    /// For each confidence bin, the count and the four sums of `ConfidenceBin`.
    parts: BTreeMap<u32, (u64, [i128; 4])>,
}

impl PooledEvaluation {
    /// Adds a client's statistics, which must already be validated.
    pub fn add(&mut self, reported: &EvaluationDetails) {
        for ConfusionCell { label, prediction, count } in &reported.confusion {
            let sum = self.cells.entry((*label, *prediction)).or_default();
            *sum = sum.saturating_add(*count);
        }
        for part in &reported.parts {
            let (count, sums) = self.parts.entry(part.part).or_default();
            *count = count.saturating_add(part.count);
            let more = [part.residual, part.squares, part.spread, part.spread_squares];
            sums.iter_mut().zip(more).for_each(|(sum, more)| *sum += i128::from(more));
        }
    }

    /// Returns the confusion matrix over all clients, or `None` if no client reported one.
    pub fn confusion(&self) -> Option<ConfusionMatrix> {
        let classes = self.cells.keys().map(|(label, prediction)| label.max(prediction) + 1).max()? as usize;
        let mut confusion = ConfusionMatrix::new(classes);
        for ((label, prediction), count) in &self.cells {
            confusion.counts[*label as usize * classes + *prediction as usize] = *count;
        }
        Some(confusion)
    }

    /// Returns the top-1 calibration error, with a bin count suited to the number of predictions (at most
    /// [`PARTS`]). Returns `None` for fewer than two predictions.
    pub fn calibration(&self) -> Option<CalibrationEstimate> {
        let predictions = self.parts.values().fold(0_u64, |sum, (count, _)| sum.saturating_add(*count));
        let wanted = bins_for(predictions as usize, 1);
        let bins = (1..PARTS).find(|bins| PARTS.is_multiple_of(*bins) && *bins >= wanted).unwrap_or(PARTS);
        self.calibration_with(bins)
    }

    fn calibration_with(&self, bins: usize) -> Option<CalibrationEstimate> {
        let mut cubes: BTreeMap<usize, CubeSums> = BTreeMap::new();
        for (part, (count, sums)) in &self.parts {
            let cube = cubes.entry(*part as usize * bins / PARTS).or_insert_with(|| CubeSums::new(1));
            let [residual, squares, spread, spread_squares] = sums.map(|sum| sum as f64 / ONE);
            cube.count += *count as f64;
            cube.sum[0] += residual;
            cube.products[0] += squares;
            cube.spread[0] += spread;
            cube.spread_squares += spread_squares;
        }
        CalibrationEstimate::from_cubes(cubes.values(), 1, bins)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        evaluation::assess_logits,
        seed::{mix, unit_interval},
    };

    fn seen(seed: u64, n: u64) -> PredictionSummary {
        let draw = |at: u64| unit_interval(mix(mix(seed) ^ at));
        let logits: Vec<f32> = (0..n * 3).map(|at| (draw(at) * 4.0) as f32).collect();
        let labels: Vec<u32> = (0..n).map(|at| (draw(at + (1 << 40)) * 3.0) as u32).collect();
        assess_logits(&logits, &labels, 3, 1)
    }

    #[test]
    fn pooled_client_summaries_match_the_pooled_predictions() {
        let (mut whole, mut tally) = (PredictionSummary::new(3, 1), PooledEvaluation::default());
        let clients: Vec<PredictionSummary> = (0..5).map(|client| seen(client, 100 + client)).collect();
        for client in &clients {
            whole.add(client);
            let reported = EvaluationDetails::from_summary(client);
            assert!(reported.is_consistent(client.predictions, client.correct));
            tally.add(&reported);
        }
        assert_eq!(tally.confusion().unwrap(), whole.confusion);
        for bins in [1, 4, 12, 60] {
            let (want, got) =
                (whole.sample.calibration(bins).unwrap(), tally.calibration_with(bins).unwrap());
            for (want, got) in [(want.squared, got.squared), (want.low, got.low), (want.high, got.high)] {
                assert!((want - got).abs() < 1e-7, "{bins}: {want} {got}");
            }
            assert_eq!((want.calibrated, want.predictions), (got.calibrated, got.predictions));
        }
        let mut backwards = PooledEvaluation::default();
        clients.iter().rev().for_each(|client| backwards.add(&EvaluationDetails::from_summary(client)));
        assert_eq!(backwards, tally, "in any order");
        // 510 predictions need 13 bins, and 15 is the next divisor of 60.
        assert_eq!(tally.calibration().unwrap().bins, 15);
        assert_eq!(
            (PooledEvaluation::default().calibration(), PooledEvaluation::default().confusion()),
            (None, None)
        );
    }

    #[test]
    fn inconsistent_evaluation_details_are_detected() {
        let good = EvaluationDetails::from_summary(&seen(1, 50));
        let (all, right) = (50, seen(1, 50).correct);
        assert!(good.is_consistent(all, right));
        assert!(!good.is_consistent(all - 1, right) && !good.is_consistent(all, right - 1));
        let changed = |change: &dyn Fn(&mut EvaluationDetails)| {
            let mut bad = good.clone();
            change(&mut bad);
            bad.is_consistent(all, right)
        };
        assert!(!changed(&|bad| bad.confusion[0].label = CLASSES));
        assert!(!changed(&|bad| bad.confusion[0].count = u64::MAX));
        assert!(!changed(&|bad| bad.parts[0].part = PARTS as u32));
        assert!(!changed(&|bad| bad.parts[0].count = u64::MAX));
        assert!(!changed(&|bad| bad.parts[0].residual = i64::MIN));
        assert!(!changed(&|bad| bad.parts[0].squares = -1));
        assert!(!changed(&|bad| bad.parts[0].spread = i64::MAX));
        assert!(!EvaluationDetails::default().is_consistent(u64::MAX, 0));
    }
}
