//! The calibration table and slope, from narrow bins of the predicted log-odds.

use algorithms::evaluation::CalibrationPoint;

use crate::{
    count::Count,
    exact_sum::{NarrowSum, SumReader},
    report::{Cell, Table},
};

/// The bins cover log-odds within ±16. The outer two are open-ended.
const BINS: usize = 1024;
const BINS_PER_UNIT: f64 = 32.0;
/// The table has at most this many groups of similar size.
const GROUPS: u64 = 10;
pub(super) const WORDS: usize = NarrowSum::WORDS + BINS * (2 + 2 * NarrowSum::WORDS);

/// A predicted probability and what happened.
#[derive(Debug, Clone, Copy)]
pub(super) struct Forecast {
    pub(super) probability: f64,
    pub(super) is_positive: bool,
}

fn logistic(log_odds: f64) -> f64 {
    1.0 / (1.0 + libm::exp(-log_odds))
}

/// Returns a site's words. Each forecast comes with whether another row represents its person.
pub(super) fn answer(forecasts: &[(Forecast, bool)]) -> Vec<i64> {
    let mut positive_log_odds = NarrowSum::ZERO;
    let mut bins = vec![([Count::default(); 2], NarrowSum::ZERO, NarrowSum::ZERO); BINS];
    for &(Forecast { probability, is_positive }, is_repeat) in forecasts {
        let clamped = probability.clamp(f64::EPSILON, 1.0 - f64::EPSILON);
        let log_odds = libm::log(clamped / (1.0 - clamped));
        let index = (log_odds * BINS_PER_UNIT + BINS as f64 / 2.0) as usize;
        let (outcomes, probabilities, all_log_odds) = &mut bins[index.min(BINS - 1)];
        outcomes[usize::from(is_positive)] += Count::one(is_repeat);
        probabilities.add(probability);
        all_log_odds.add(log_odds);
        positive_log_odds.add(f64::from(is_positive) * log_odds);
    }
    let mut words = Vec::with_capacity(WORDS);
    positive_log_odds.write(&mut words);
    for (outcomes, probabilities, log_odds) in bins {
        words.extend(outcomes.map(Count::word));
        probabilities.write(&mut words);
        log_odds.write(&mut words);
    }
    words
}

/// The sums over one bin or several adjacent ones.
#[derive(Debug, Clone, Copy, Default)]
struct RiskGroup {
    negative: Count,
    positive: Count,
    probabilities: f64,
    log_odds: f64,
}

impl RiskGroup {
    fn rows(&self) -> u64 {
        self.negative.rows() + self.positive.rows()
    }

    fn is_small(&self, min_count: u64) -> bool {
        self.negative.is_small(min_count) || self.positive.is_small(min_count)
    }

    fn merge(&mut self, other: &Self) {
        self.negative += other.negative;
        self.positive += other.positive;
        self.probabilities += other.probabilities;
        self.log_odds += other.log_odds;
    }
}

#[derive(Debug)]
pub(super) struct Calibration {
    positive_log_odds: f64,
    /// The bins that have rows, in ascending order.
    bins: Vec<RiskGroup>,
}

impl Calibration {
    pub(super) fn read(words: &[i64]) -> Self {
        let mut reader = SumReader(words);
        let positive_log_odds = reader.narrow();
        let bins = (0..BINS).map(|_| RiskGroup {
            negative: reader.tally(),
            positive: reader.tally(),
            probabilities: reader.narrow(),
            log_odds: reader.narrow(),
        });
        Self { positive_log_odds, bins: bins.filter(|bin| bin.rows() > 0).collect() }
    }

    /// Returns the deciles of risk. A group with a small count of either outcome is extended.
    pub(super) fn table(&self, min_count: u64) -> Table {
        let total: u64 = self.bins.iter().map(RiskGroup::rows).sum();
        let mut groups: Vec<RiskGroup> = Vec::new();
        let (mut below, mut previous_decile) = (0, 0);
        for bin in &self.bins {
            let decile = GROUPS * (below + bin.rows() / 2) / total;
            match groups.last_mut() {
                Some(last) if decile == previous_decile || last.is_small(min_count) => last.merge(bin),
                _ => groups.push(*bin),
            }
            (below, previous_decile) = (below + bin.rows(), decile);
        }
        while let Some(small) = groups.pop_if(|last| last.is_small(min_count))
            && let Some(previous) = groups.last_mut()
        {
            previous.merge(&small);
        }
        let columns = ["rows", "predicted", "observed", "observed_lower", "observed_upper"];
        let row = |group: &RiskGroup| {
            let point = CalibrationPoint::from_sums([
                group.rows() as f64,
                group.positive.rows() as f64,
                group.probabilities,
            ])?;
            let numbers = [point.predicted, point.observed].into_iter().chain(point.interval);
            Some([Cell::Count(group.rows())].into_iter().chain(numbers.map(Cell::from)).collect())
        };
        Table {
            rows: groups.iter().filter_map(row).collect(),
            ..Table::new("calibration", "Calibration", &columns)
        }
    }

    /// Returns the slope of a logistic regression of the outcome on the log-odds, or NaN if there is none.
    ///
    /// The sufficient statistics are exact. Only their expectations use the mean log-odds of each bin.
    pub(super) fn slope(&self) -> f64 {
        let (mut intercept, mut slope) = (0.0, 0.0);
        for _ in 0..50 {
            let mut score = [0.0, self.positive_log_odds];
            let [mut weight, mut first, mut second] = [0.0; 3];
            for bin in &self.bins {
                let rows = bin.rows() as f64;
                let x = bin.log_odds / rows;
                let p = logistic(intercept + slope * x);
                score = [score[0] + bin.positive.rows() as f64 - rows * p, score[1] - rows * p * x];
                let variance = rows * p * (1.0 - p);
                [weight, first, second] =
                    [weight + variance, first + variance * x, second + variance * x * x];
            }
            let spread = second - first * first / weight;
            // The bins cannot resolve predictions whose standard deviation is below two bins.
            if spread / weight < 4.0 / (BINS_PER_UNIT * BINS_PER_UNIT) {
                break;
            }
            let slope_step = (score[1] - score[0] * first / weight) / spread;
            let intercept_step = (score[0] - first * slope_step) / weight;
            (intercept, slope) = (intercept + intercept_step, slope + slope_step);
            if slope_step.abs() + intercept_step.abs() < 1e-9 {
                return slope;
            }
        }
        f64::NAN
    }
}
