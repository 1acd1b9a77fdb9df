//! Encodes metrics as a vector in which each person's influence is bounded, so that noise can protect it.
//!
//! The layout follows from the run file alone, because even the name of a metric could depend on a record. The vector
//! consists of histograms, over each of which a person spreads a weight of at most 1. A mean is a histogram with one cell
//! at each end of its range. With `k` histograms, a person's vector has an L2 norm of at most `√k`.

use super::{
    CALIBRATION_BINS, MAIN_SCORES, Metric, MetricTransform, Metrics, ScoreCounts, skill_sums::SkillSums,
};
use std::collections::BTreeMap;

/// Score histograms have 2 to this power bins. Every further bin would add noise.
const RESOLUTION: u32 = 5;
/// Number of probability bins for calibration. Each has a mean probability for its positive and for its negative rows.
const PROBABILITY_BINS: usize = 10;
/// A metric is reported only if its number of rows is this many standard deviations of the noise above 0.
const SIGNIFICANCE: f64 = 4.0;

/// The metrics of a private evaluation.
#[derive(Debug, Clone, PartialEq)]
pub struct BoundedLayout {
    ranges: BTreeMap<String, [f64; 2]>,
    /// Empty counts with the shape of the scores.
    scores: Option<ScoreCounts>,
    /// Sums that replace all histograms.
    skill: Option<SkillSums>,
}

impl BoundedLayout {
    /// The integer that stands for the weight of one person.
    pub const UNIT: f64 = 65536.0;

    /// Creates the layout of means within `ranges` and, if `classes` is given, of a classifier's scores.
    pub fn new(ranges: BTreeMap<String, [f64; 2]>, classes: Option<usize>) -> Self {
        let scores = classes
            .and_then(ScoreCounts::for_classes)
            .map(|counts| ScoreCounts { resolution: RESOLUTION, ..counts });
        Self { ranges, scores, skill: None }
    }

    /// Creates the layout that has only these sums. [`Self::add_person`] does not apply to it.
    pub fn from_skill_sums(sums: SkillSums) -> Self {
        Self { ranges: BTreeMap::new(), scores: None, skill: Some(sums) }
    }

    /// Returns the sums of [`Self::from_skill_sums`].
    pub fn skill_sums(&self) -> Option<SkillSums> {
        self.skill
    }

    /// Returns whether the vector includes scores.
    pub fn has_scores(&self) -> bool {
        self.scores.is_some()
    }

    /// Iterates over the names of the means and of the scores.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let of_skill = self.skill.map_or(&[][..], SkillSums::names).iter().copied();
        self.ranges.keys().map(String::as_str).chain(of_skill).chain(self.has_scores().then_some(MAIN_SCORES))
    }

    /// Lists the contents, as in "`loss` (clipped to 0 to 5)".
    pub fn describe(&self) -> String {
        if self.skill.is_some() {
            return "sums of outcomes, predictions and errors".to_owned();
        }
        let means = self
            .ranges
            .iter()
            .map(|(name, [low, high])| format!("`{name}` (clipped to between {low} and {high})"));
        let scores = self.has_scores().then(|| "a confusion matrix and score histograms".to_owned());
        means.chain(scores).collect::<Vec<_>>().join(", ")
    }

    /// Returns the number of integers in a vector.
    pub fn length(&self) -> usize {
        let histograms = || self.histograms(&Metrics::default()).iter().map(Vec::len).sum();
        self.skill.map_or_else(histograms, SkillSums::length)
    }

    /// Returns the largest L2 norm of what [`Self::add_person`] adds.
    pub fn sensitivity(&self) -> f64 {
        let parts = self.histograms(&Metrics::default()).len() + usize::from(self.skill.is_some());
        (parts as f64).sqrt() * Self::UNIT
    }

    /// Adds the metrics of all rows of one person to `sum`. The bound holds whatever they contain.
    pub fn add_person(&self, sum: &mut [i64], metrics: &Metrics) {
        let mut cells = sum.iter_mut();
        for histogram in self.histograms(metrics) {
            let total: f64 = histogram.iter().map(|weight| weight.max(0.0)).sum();
            for (weight, cell) in histogram.iter().zip(&mut cells) {
                // The cast rounds down, and turns the NaN of an empty histogram into 0.
                *cell += (weight.max(0.0) / total * Self::UNIT) as i64;
            }
        }
    }

    /// Returns a person's histograms before they are normalised. Those of missing metrics are empty.
    fn histograms(&self, metrics: &Metrics) -> Vec<Vec<f64>> {
        let mean = |(name, [low, high]): (&String, &[f64; 2])| {
            let metric = metrics
                .get(name)
                .filter(|metric| metric.function == MetricTransform::None && !metrics.is_site_mean(name));
            metric.and_then(Metric::value).map_or(vec![0.0; 2], |value| vec![value - low, high - value])
        };
        let mut histograms: Vec<_> = self.ranges.iter().map(mean).collect();
        let Some(mut counts) = self.scores.clone() else { return histograms };
        if let Some((_, own)) = metrics.scores().find(|(name, _)| *name == MAIN_SCORES)
            && own.is_compatible(&counts)
            && own.resolution >= RESOLUTION
        {
            counts.add(own);
        }
        histograms.push(counts.confusion.clone());
        histograms.push(vec![counts.squared_error, largest_error(&counts) - counts.squared_error]);
        let calibration = counts.calibration_bins(PROBABILITY_BINS).into_iter().enumerate().flat_map(
            |(bin, [rows, positive, sum])| {
                let position = (sum / rows * PROBABILITY_BINS as f64 - bin as f64).clamp(0.0, 1.0);
                [positive, rows - positive].map(|rows| [rows * position, rows * (1.0 - position)])
            },
        );
        histograms.push(calibration.flatten().collect());
        histograms.extend(counts.histograms.iter().map(|bins| {
            (0..2)
                .flat_map(|side| {
                    (0..1 << RESOLUTION).map(move |bin| bins.get(&bin).map_or(0.0, |pair| pair[side]))
                })
                .collect()
        }));
        histograms
    }

    /// Decodes a sum in which each integer has noise with the standard deviation `deviation`. Metrics that cannot be told
    /// from noise are left out.
    ///
    /// # Panics
    /// If `sum` is shorter than [`Self::length`].
    pub fn decode(&self, sum: &[i64], deviation: f64) -> Metrics {
        let mut values = sum.iter().map(|cell| *cell as f64 / Self::UNIT);
        if let Some(skill) = self.skill {
            return skill.decode(&values.collect::<Vec<_>>(), deviation / Self::UNIT);
        }
        let mut read = |cells: usize| values.by_ref().take(cells).collect::<Vec<_>>();
        let mean = |pair: Vec<f64>| {
            let rows = pair[0] + pair[1];
            (rows * Self::UNIT > SIGNIFICANCE * deviation * 2_f64.sqrt())
                .then(|| ((pair[0] / rows).clamp(0.0, 1.0), rows))
        };
        let mut totals = Metrics::default();
        for (name, [low, high]) in &self.ranges {
            if let Some((position, rows)) = mean(read(2)) {
                totals.insert_or_omit(name, Metric::new((low + position * (high - low)) * rows, rows));
            }
        }
        let Some(mut counts) = self.scores.clone() else { return totals };
        let confusion = read(counts.confusion.len());
        let Some((error, rows)) = mean(read(2)) else { return totals };
        counts.confusion = project(confusion, rows);
        counts.squared_error = error * largest_error(&counts);
        for (bin, cells) in project(read(4 * PROBABILITY_BINS), rows).chunks(4).enumerate() {
            let rows: f64 = cells.iter().sum();
            let probabilities = (bin as f64 * rows + cells[0] + cells[2]) / PROBABILITY_BINS as f64;
            counts.calibration[bin * CALIBRATION_BINS / PROBABILITY_BINS] =
                [rows, cells[0] + cells[1], probabilities];
        }
        for column in 0..counts.columns {
            let [tn, fp, fn_, tp] = counts.decisions(column);
            let [positive, negative] = [tp + fn_, tn + fp].map(|rows| {
                project(without_empty_bins(&read(1 << RESOLUTION), deviation / Self::UNIT), rows)
            });
            let bins = (0..).zip(positive.into_iter().zip(negative).map(<[f64; 2]>::from));
            counts.histograms[column] =
                bins.filter(|(_, [positive, negative])| positive + negative > 0.0).collect();
        }
        totals.insert_scores(MAIN_SCORES, counts);
        totals
    }
}

/// Returns the largest possible sum of squared errors.
fn largest_error(counts: &ScoreCounts) -> f64 {
    counts.rows() * counts.columns.min(2) as f64
}

/// Excludes each bin that, together with its neighbours, cannot be told from noise. Spurious rows far from the real scores
/// would pull AUROC towards 0.5.
fn without_empty_bins(counts: &[f64], deviation: f64) -> Vec<f64> {
    let largest = counts.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let keep = |(bin, &count): (usize, &f64)| {
        let nearby: f64 = counts[bin.saturating_sub(1)..counts.len().min(bin + 2)].iter().sum();
        if count >= largest || nearby > 1.5 * 3_f64.sqrt() * deviation { count } else { f64::NEG_INFINITY }
    };
    counts.iter().enumerate().map(keep).collect()
}

/// Returns the nearest non-negative counts that add up to `total`. Merely raising negative counts to 0 would add rows to
/// every empty bin.
fn project(mut counts: Vec<f64>, total: f64) -> Vec<f64> {
    let mut sorted = counts.clone();
    sorted.sort_by(|a, b| b.total_cmp(a));
    let (mut excess, mut threshold) = (-total, f64::NEG_INFINITY);
    for (index, count) in sorted.iter().enumerate() {
        excess += count;
        threshold = threshold.max(excess / (index + 1) as f64);
    }
    for count in &mut counts {
        *count = (*count - threshold).max(0.0);
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_person_exceeds_the_sensitivity_and_one_reaches_it() {
        let layout = BoundedLayout::new([("loss".to_owned(), [0.0, 5.0])].into(), Some(2));
        let norm = |loss: f64, rows: usize, logits: &[f32]| {
            let (mut metrics, mut sum) = (Metrics::default(), vec![0; layout.length()]);
            let mut counts = ScoreCounts::for_classes(logits.len()).unwrap();
            counts.push_logits(&logits.repeat(rows), &vec![0; rows]);
            metrics.insert_scores(MAIN_SCORES, counts);
            metrics.insert_or_omit("loss", Metric::new(loss, rows as f64));
            layout.add_person(&mut sum, &metrics);
            sum.iter().map(|cell| (*cell as f64).powi(2)).sum::<f64>().sqrt() / layout.sensitivity()
        };
        assert!((norm(1e29, 1000, &[0.0, 90.0]) - 1.0).abs() < 1e-12);
        assert!(norm(-1e29, 1, &[0.3, 0.0]) < 1.0);
        assert!(norm(f64::NAN, 3, &[0.0; 3]) <= 0.0, "other shapes contribute nothing");
    }

    #[test]
    fn noise_adds_no_rows() {
        assert_eq!(project(vec![9.0, -2.0, 1.0, 5.0], 10.0), [7.0, 0.0, 0.0, 3.0]);
        assert_eq!(
            project(without_empty_bins(&[2.0, -1.0, 0.0, 9.0, 2.0], 1.0), 11.0),
            [0.0, 0.0, 0.0, 9.0, 2.0]
        );
        let layout = BoundedLayout::new([("loss".to_owned(), [0.0, 5.0])].into(), Some(3));
        assert!(layout.decode(&vec![200; layout.length()], 100.0).is_empty());
    }
}
