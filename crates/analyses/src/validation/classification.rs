//! The held-out metrics of a classifier. Losses are exact sums, and the AUC comes from histograms of the scores.
//!
//! The histogram of a fold within one site would show that site's single rows. Such folds share one histogram, and each
//! site computes the AUC of its own folds.

use std::collections::BTreeMap;

use algorithms::evaluation::{RESOLUTION_MAX, RocCurve, ScoreCounts};

use super::{
    calibration::{self, Calibration, Forecast},
    model::HeldOut,
    report::{MetricRow, Metrics, Scores, add_parts},
};
use crate::{
    exact_sum::{NarrowSum, SumReader},
    rounding::significant,
};

/// The histograms get the highest resolution at which they fit in this many words.
const HISTOGRAM_WORDS: usize = 1 << 18;
const MIN_RESOLUTION: u32 = 8;
/// The report states how much ties affect the AUC if it is more than this.
const NOTABLE_TIE_MARGIN: f64 = 0.001;
/// The number of sites that computed a fold's AUC, and that AUC with its interval.
const LOCAL_AUC_WORDS: usize = 1 + 3 * NarrowSum::WORDS;

/// The positive and negative rows of each bin that has any.
type ScoreHistogram = BTreeMap<u32, [f64; 2]>;

/// An answer has each fold's sums, then the calibration bins, and then the histograms.
pub(super) struct ClassMetrics {
    classes: usize,
    folds: usize,
    by_site: bool,
    resolution: u32,
}

/// Returns the mean one-versus-rest AUC, the two ends of its interval and its tie margin. Undefined values are NaN.
fn auc(histograms: &[ScoreHistogram]) -> [f64; 4] {
    let curves: Vec<RocCurve> = histograms.iter().filter_map(RocCurve::from_histogram).collect();
    let mean = |value: fn(&RocCurve) -> f64| curves.iter().map(value).sum::<f64>() / curves.len() as f64;
    let interval = curves.first().filter(|_| histograms.len() == 1).and_then(|curve| curve.interval);
    let [lower, upper] = interval.unwrap_or([f64::NAN; 2]);
    [mean(|curve| curve.auroc), lower, upper, mean(|curve| curve.tie_margin)]
}

/// Returns a row's forecast, squared error and log loss. With more than two classes, the likeliest class is forecast.
fn score_row(logits: &[f64], label: usize) -> (Forecast, f64, f64) {
    let classes = 0..logits.len();
    let top = classes.clone().fold(0, |top, class| if logits[class] > logits[top] { class } else { top });
    let log_total = libm::log(logits.iter().map(|logit| libm::exp(logit - logits[top])).sum());
    let probability = |class: usize| libm::exp(logits[class] - logits[top] - log_total);
    let is_binary = logits.len() == 2;
    let errors = classes.skip(is_binary.into()).map(|class| probability(class) - f64::from(class == label));
    let class = if is_binary { 1 } else { top };
    (
        Forecast { probability: probability(class), is_positive: class == label },
        errors.map(|error| error * error).sum(),
        -libm::log(probability(label).max(f64::EPSILON)),
    )
}

impl ClassMetrics {
    pub(super) fn new(classes: usize, folds: usize, by_site: bool) -> Self {
        // The resolution ignores `by_site`, so that the pooled AUC does not depend on which site has which rows.
        let coarsest = Self { classes, folds, by_site, resolution: 0 };
        let bins = (HISTOGRAM_WORDS / (folds * coarsest.histogram_words())).max(1);
        Self { resolution: bins.ilog2().clamp(MIN_RESOLUTION, RESOLUTION_MAX), ..coarsest }
    }

    fn fold_words(&self) -> usize {
        self.classes + 4 * NarrowSum::WORDS + LOCAL_AUC_WORDS
    }

    /// Returns the words of one fold's histograms.
    fn histogram_words(&self) -> usize {
        (if self.classes == 2 { 2 } else { 2 * self.classes }) << self.resolution
    }

    fn all_histogram_words(&self) -> usize {
        self.histogram_words() * if self.by_site { 1 } else { self.folds }
    }

    fn histograms(&self, fold: &HeldOut) -> Vec<ScoreHistogram> {
        let mut counts = ScoreCounts::for_classes(self.classes).expect("a model has 2 to 100 classes");
        counts.coarsen(self.resolution);
        let logits: Vec<f32> = fold.outputs.iter().map(|&logit| logit as f32).collect();
        counts.push_logits(&logits, &fold.observed.iter().map(|&label| label as u32).collect::<Vec<_>>());
        counts.histograms
    }

    fn read_auc(&self, words: &[i64]) -> [f64; 4] {
        let histogram = |words: &[i64]| -> ScoreHistogram {
            let bins = (0..).zip(words.chunks(2)).filter(|(_, counts)| counts != &[0, 0]);
            bins.map(|(bin, counts)| (bin, [counts[0], counts[1]].map(|count| count.max(0) as f64))).collect()
        };
        auc(&words.chunks(2 << self.resolution).map(histogram).collect::<Vec<_>>())
    }

    /// Reads a fold's sums. Without an `auc`, that of the fold's only site is used.
    fn read_row(&self, words: &[i64], auc: Option<[f64; 4]>) -> MetricRow {
        let mut reader = SumReader(words);
        let rows: u64 = reader.tallies(self.classes).iter().map(|count| count.rows()).sum();
        let [brier, log_loss, observed, predicted] = [(); 4].map(|()| reader.narrow() / rows as f64);
        let is_one_site = reader.count() == 1;
        let local = [(); 3]
            .map(|()| reader.narrow())
            .map(|value| if is_one_site && value >= 0.0 { value } else { f64::NAN });
        let [auc, lower, upper] = auc.map_or(local, |[auc, lower, upper, _]| [auc, lower, upper]);
        let losses = [("brier", brier), ("log_loss", log_loss)];
        if self.classes > 2 {
            return [&[("auc", auc)], &losses[..], &[("accuracy", observed)]].concat();
        }
        let auc = [("auc", auc), ("auc_lower", lower), ("auc_upper", upper)];
        [&auc[..], &losses, &[("observed", observed), ("predicted", predicted)]].concat()
    }
}

impl Metrics for ClassMetrics {
    fn words(&self) -> usize {
        self.folds * self.fold_words() + calibration::WORDS + self.all_histogram_words()
    }

    fn answer(&self, folds: &[HeldOut]) -> Vec<i64> {
        let (mut words, mut forecasts) = (Vec::new(), Vec::new());
        let mut bins = vec![0; self.all_histogram_words()];
        for (index, fold) in folds.iter().enumerate() {
            let labels = fold.rows.count_classes(self.classes, |row| Some(fold.observed[row] as usize));
            words.extend(labels.iter().map(|count| count.word()));
            // One row represents each person, so that the people in merged calibration bins can be added.
            let repeats = fold.rows.repeats(1, |_| Some(0));
            let terms = fold.outputs.chunks(self.classes).enumerate().map(|(row, logits)| {
                let (forecast, squared_error, loss) = score_row(logits, fold.observed[row] as usize);
                forecasts.push((forecast, repeats[row]));
                [squared_error, loss, forecast.is_positive.into(), forecast.probability]
            });
            NarrowSum::write_totals(terms, &mut words);

            let histograms = self.histograms(fold);
            let local = (self.by_site && !fold.observed.is_empty()).then(|| auc(&histograms));
            words.push(local.is_some().into());
            // An undefined value is sent as -1.
            let local = local.map(|[auc, lower, upper, _]| [auc, lower, upper].map(|value| value.max(-1.0)));
            NarrowSum::write_totals(local.into_iter(), &mut words);
            let start = if self.by_site { 0 } else { index * self.histogram_words() };
            for (histogram, bins) in histograms.iter().zip(bins[start..].chunks_mut(2 << self.resolution)) {
                for (&bin, &[positive, negative]) in histogram {
                    bins[2 * bin as usize] += positive as i64;
                    bins[2 * bin as usize + 1] += negative as i64;
                }
            }
        }
        [words, calibration::answer(&forecasts), bins].concat()
    }

    fn read(&self, sum: &[i64], min_count: u64) -> Scores {
        let (folds, rest) = sum.split_at(self.folds * self.fold_words());
        let (calibration, bins) = rest.split_at(calibration::WORDS);
        let calibration = Calibration::read(calibration);
        let pooled_auc @ [.., tie_margin] = self.read_auc(&add_parts(bins, self.histogram_words()));
        let mut areas =
            bins.chunks(self.histogram_words()).filter(|_| !self.by_site).map(|bins| self.read_auc(bins));
        let mut counts =
            folds.chunks(self.fold_words()).flat_map(|fold| SumReader(fold).tallies(self.classes));
        let mut scores = Scores {
            pooled: self.read_row(&add_parts(folds, self.fold_words()), Some(pooled_auc)),
            by_fold: folds.chunks(self.fold_words()).map(|fold| self.read_row(fold, areas.next())).collect(),
            has_rare_outcome: counts.any(|count| count.is_small(min_count)),
            calibration: Some(calibration.table(min_count)),
            notes: Vec::new(),
        };
        if self.classes == 2 {
            scores.pooled.push(("calibration_slope", calibration.slope()));
        } else {
            let note = "The AUC is the mean of each class against the rest. Calibration is that of the likeliest class.";
            scores.notes.push(note.to_owned());
        }
        if !scores.has_rare_outcome && scores.by_fold.iter().any(|row| row[0].1.is_nan()) {
            let note = "A fold has no AUC if it lacks a second class, or if several sites share its value of `site`.";
            scores.notes.push(note.to_owned());
        }
        if tie_margin > NOTABLE_TIE_MARGIN {
            let margin = significant(tie_margin);
            scores.notes.push(format!(
                "Equal and nearly equal scores count as ties. They contribute {margin} to the AUC."
            ));
        }
        scores
    }
}
