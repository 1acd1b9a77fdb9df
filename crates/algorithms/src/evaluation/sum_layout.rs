//! Encodes metrics as a vector of integers, so that sites can mask them and only the sum is decoded.
//!
//! Sites first list the shapes of their metrics, because a custom model's names are known only there. All metrics of one
//! sum then come from the same sites. If accuracy covered one site more than the confusion matrix, their difference would
//! be that site's accuracy.

use super::{
    BestMetric, MAIN_SCORES, METRICS_MAX, Metric, MetricTransform, Metrics, RESOLUTION_MAX, ScoreCounts,
    ScoreMetric, ScoreTask, is_metric_name,
};
use super::{formula::Formula, pooled_counts::BinGroups};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most integers in a vector, which must fit into one message.
const LENGTH_MAX: usize = 400_000;
/// Scores are left out rather than given fewer than 2 to this power bins.
pub(super) const RESOLUTION_MIN: u32 = 8;
/// A masked histogram has at most 2 to this power bins. Empty bins are sent too, and these take 33 kB.
const RESOLUTION_MASKED: u32 = 11;
/// The units of the three digits of a real number: 2⁵⁰, 1 and 2⁻⁵⁰. The digits of 8,192 sites can be added.
const DIGIT_UNITS: [f64; 3] = [(1_u64 << 50) as f64, 1.0, 1.0 / (1_u64 << 50) as f64];

/// What must be equal for two sites' metrics to be added.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Shape {
    Sum { function: MetricTransform, is_site_mean: bool },
    Scores { task: ScoreTask, columns: usize, metric: Option<ScoreMetric> },
}

impl Shape {
    pub(super) fn empty_scores(self) -> Option<ScoreCounts> {
        let Self::Scores { task, columns, metric } = self else { return None };
        ScoreCounts::new(task, columns, metric).filter(ScoreCounts::is_valid)
    }

    fn length(self, resolution: u32) -> usize {
        self.empty_scores().map_or(2 * DIGIT_UNITS.len(), |counts| {
            let reals = counts.calibration.as_flattened().len() + 1;
            counts.confusion.len() + reals * DIGIT_UNITS.len() + counts.histograms.len() * (2 << resolution)
        })
    }

    fn has_figure(self, name: &str, wanted: &str) -> bool {
        self.empty_scores()
            .map_or(name == wanted, |counts| counts.figures(name).iter().any(|(figure, _)| figure == wanted))
    }
}

/// The names and shapes of the metrics in a vector.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SumLayout {
    pub(super) shapes: BTreeMap<String, Shape>,
    pub(super) resolution: u32,
    /// The formulas that every site has, with sums of zero. Their sums follow all other values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) formulas: BTreeMap<String, Formula>,
    /// The bins that are merged. Each site derives them from pooled counts, so they are not sent.
    #[serde(skip)]
    pub(super) groups: BTreeMap<String, BinGroups>,
}

impl SumLayout {
    /// Lists what a site can contribute.
    pub fn from_metrics(metrics: &Metrics) -> Self {
        let sums = metrics.iter().map(|(name, metric)| {
            (name, Shape::Sum { function: metric.function, is_site_mean: metrics.is_site_mean(name) })
        });
        let scores = metrics.scores().map(|(name, &ScoreCounts { task, columns, metric, .. })| {
            (name, Shape::Scores { task, columns, metric })
        });
        Self {
            shapes: sums.chain(scores).map(|(name, shape)| (name.to_owned(), shape)).collect(),
            formulas: metrics
                .formulas()
                .iter()
                .map(|(name, formula)| (name.clone(), formula.without_values()))
                .collect(),
            resolution: metrics.scores().map(|(_, counts)| counts.resolution).fold(RESOLUTION_MAX, u32::min),
            groups: BTreeMap::new(),
        }
    }

    /// Returns whether a received layout has valid names and shapes.
    pub fn is_valid(&self) -> bool {
        self.shapes.len() <= METRICS_MAX
            && self.resolution <= RESOLUTION_MAX
            && self
                .formulas
                .iter()
                .all(|(name, formula)| self.shapes.contains_key(name) && formula.is_valid())
            && self.shapes.iter().all(|(name, shape)| {
                is_metric_name(name) && (matches!(shape, Shape::Sum { .. }) || shape.empty_scores().is_some())
            })
    }

    /// Chooses the sites of a sum and the metrics that all of them have. The sites are those with the metric `best`, or
    /// else with scores, or else with the most common metric. Returns `None` if no metric has `needed` sites.
    pub fn agree<'a>(
        offers: &BTreeMap<&'a str, &Self>,
        best: Option<&BestMetric>,
        needed: usize,
    ) -> Option<(Vec<&'a str>, Self)> {
        let mut holders: BTreeMap<&str, Vec<(Shape, Vec<&str>)>> = BTreeMap::new();
        for (site, offer) in offers {
            for (name, shape) in &offer.shapes {
                let variants = holders.entry(name).or_default();
                match variants.iter_mut().find(|(known, _)| known == shape) {
                    Some((_, sites)) => sites.push(site),
                    None => variants.push((*shape, vec![site])),
                }
            }
        }
        let all = holders
            .into_iter()
            .flat_map(|(name, variants)| variants.into_iter().map(move |variant| (name, variant)));
        let (first, (_, sites)) =
            all.filter(|(_, (_, sites))| sites.len() >= needed).max_by_key(|(name, (shape, sites))| {
                let selects =
                    best.and_then(|best| best.find(|wanted| shape.has_figure(name, wanted).then_some(())));
                (selects, matches!(shape, Shape::Scores { .. }), sites.len(), *name == MAIN_SCORES)
            })?;
        let mut layout = offers[sites.first()?].clone();
        layout.resolution = layout.resolution.min(RESOLUTION_MASKED);
        for offer in sites.iter().map(|site| offers[site]) {
            layout.shapes.retain(|name, shape| offer.shapes.get(name) == Some(shape));
            layout.formulas.retain(|name, formula| {
                layout.shapes.contains_key(name) && offer.formulas.get(name) == Some(formula)
            });
            layout.resolution = layout.resolution.min(offer.resolution);
        }
        while layout.length() > LENGTH_MAX {
            if layout.resolution > RESOLUTION_MIN {
                layout.resolution -= 1;
            } else {
                let others = layout.shapes.iter().filter(|(name, _)| *name != first);
                let largest = others.max_by_key(|(_, shape)| shape.length(layout.resolution))?.0.clone();
                layout.shapes.remove(&largest);
                layout.formulas.remove(&largest);
            }
        }
        Some((sites, layout))
    }

    /// Returns whether `totals` have histograms with fewer bins than a masked sum normally has.
    pub fn is_coarsened(totals: &Metrics) -> bool {
        totals
            .scores()
            .any(|(_, counts)| !counts.histograms.is_empty() && counts.resolution < RESOLUTION_MASKED)
    }

    /// Returns the layout of a built-in model with this many classes. A regression has 0.
    pub fn for_classes(classes: usize) -> Option<Self> {
        let mut offer = Self::from_metrics(&Metrics::default().with_totals(1, 1, 1.0));
        // `Metrics` drops scores without rows, so the shape is added directly.
        if let Some(ScoreCounts { task, columns, metric, .. }) = ScoreCounts::for_classes(classes) {
            offer.shapes.insert(MAIN_SCORES.to_owned(), Shape::Scores { task, columns, metric });
        }
        Some(Self::agree(&[("", &offer)].into(), None, 1)?.1)
    }

    /// Iterates over the names of the metrics.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.shapes.keys()
    }

    /// Returns the number of integers in a vector.
    pub fn length(&self) -> usize {
        let formulas = self.formulas.values().map(|formula| formula.sums.len() * DIGIT_UNITS.len());
        1 + formulas.sum::<usize>()
            + self.shapes.values().map(|shape| shape.length(self.resolution)).sum::<usize>()
    }

    /// Returns whether a site that has `own` can encode this layout.
    pub(super) fn is_part_of(&self, own: &Self) -> bool {
        let has_all = self.shapes.iter().all(|(name, shape)| own.shapes.get(name) == Some(shape));
        has_all && self.resolution <= own.resolution && self.length() <= LENGTH_MAX
    }

    /// Encodes a site's number of predictions and its metrics. Returns `None` unless the site has every metric of the
    /// layout, because zeros would not hide the other sites' values.
    pub fn encode(&self, predictions: u64, metrics: &Metrics) -> Option<Vec<i64>> {
        let own = Self::from_metrics(metrics);
        if !self.is_part_of(&own) {
            return None;
        }
        let mut vector = vec![predictions.cast_signed()];
        for name in self.names() {
            if let Some(metric) = metrics.get(name) {
                // The sum over all sites of a larger value would overflow.
                if metric.sum.abs().max(metric.weight) >= 2_f64.powi(100) {
                    return None;
                }
                vector.extend([metric.sum, metric.weight].into_iter().flat_map(digits));
                continue;
            }
            let mut counts = metrics.scores().find(|(known, _)| known == name)?.1.clone();
            counts.coarsen(self.resolution);
            self.groups.get(name).inspect(|groups| groups.apply(&mut counts));
            vector.extend(counts.confusion.iter().map(|count| count.round() as i64));
            vector.extend(
                counts.calibration.into_iter().flatten().chain([counts.squared_error]).flat_map(digits),
            );
            for histogram in counts.histograms {
                let mut bins = vec![[0; 2]; 1 << self.resolution];
                for (bin, pair) in histogram {
                    bins[bin as usize] = pair.map(|count| count.round() as i64);
                }
                vector.extend(bins.as_flattened());
            }
        }
        for (name, formula) in &self.formulas {
            let sums =
                &metrics.formulas().get(name).filter(|_| own.formulas.get(name) == Some(formula))?.sums;
            if sums.iter().any(|sum| sum.abs() >= 2_f64.powi(100)) {
                return None;
            }
            vector.extend(sums.iter().copied().flat_map(digits));
        }
        Some(vector)
    }

    /// Decodes a sum of vectors into the number of predictions and the totals.
    pub fn decode(&self, sum: &[i64]) -> (u64, Metrics) {
        let mut values = sum.iter();
        let mut read = |units: &[f64]| {
            units.iter().zip(&mut values).map(|(unit, digit)| unit * *digit as f64).sum::<f64>()
        };
        let (predictions, mut totals) = (read(&[1.0]) as u64, Metrics::default());
        for (name, shape) in &self.shapes {
            if let Shape::Sum { function, is_site_mean } = *shape {
                totals
                    .insert_or_omit(name, Metric::new(read(&DIGIT_UNITS), read(&DIGIT_UNITS)).with(function));
                if is_site_mean {
                    totals.mark_site_mean(name);
                }
            } else if let Some(mut counts) = shape.empty_scores() {
                counts.resolution = self.resolution;
                counts.confusion.fill_with(|| read(&[1.0]));
                counts.calibration.as_flattened_mut().fill_with(|| read(&DIGIT_UNITS));
                counts.squared_error = read(&DIGIT_UNITS);
                for histogram in &mut counts.histograms {
                    let bins = (0..1 << self.resolution).map(|bin| (bin, [read(&[1.0]), read(&[1.0])]));
                    *histogram = bins.filter(|(_, pair)| pair.iter().any(|count| *count != 0.0)).collect();
                }
                totals.insert_scores(name, counts);
            }
        }
        for (name, formula) in &self.formulas {
            let mut formula = formula.clone();
            formula.sums.fill_with(|| read(&DIGIT_UNITS));
            totals.insert_formula(name, formula);
        }
        (predictions, totals)
    }
}

fn digits(mut value: f64) -> [i64; 3] {
    DIGIT_UNITS.map(|unit| {
        let digit = (value / unit).trunc();
        value -= digit * unit;
        digit as i64
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(loss: f64, classes: usize) -> Metrics {
        let mut metrics = Metrics::default();
        metrics.insert("loss", Metric::new(loss, 2.5)).unwrap();
        if let Some(mut counts) = ScoreCounts::for_classes(classes) {
            counts.push_logits(&(0..2 * classes).map(|at| (at as f32).sin()).collect::<Vec<_>>(), &[0, 1]);
            metrics.insert_scores(MAIN_SCORES, counts);
        }
        metrics
    }

    #[test]
    fn the_sum_of_vectors_decodes_to_the_sum_of_metrics() {
        for losses in [[0.375, -7.5], [3e29, 1e20]] {
            let [mut one, two] = losses.map(|loss| site(loss, 2));
            let layout = SumLayout::from_metrics(&one);
            let [a, b] = [&one, &two].map(|metrics| layout.encode(2, metrics).unwrap());
            let sum: Vec<i64> = a.iter().zip(b).map(|(a, b)| a + b).collect();
            one.add(&two);
            assert_eq!((sum.len(), layout.decode(&sum)), (layout.length(), (4, one)));
            assert_eq!(layout.encode(2, &site(1.0, 0)), None);
        }
    }

    #[test]
    fn two_classes_take_under_50_kilobytes_and_a_finer_offer_can_encode_them() {
        let metrics = site(1.0, 2).with_totals(2, 1, 1.0);
        let (_, layout) =
            SumLayout::agree(&[("a", &SumLayout::from_metrics(&metrics))].into(), None, 1).unwrap();
        let vector = layout.encode(2, &metrics).unwrap();
        assert!(8 * vector.len() < 40_000, "{}", vector.len());
        assert!(!SumLayout::is_coarsened(&layout.decode(&vector).1));
        assert!(SumLayout::for_classes(2).unwrap().length().abs_diff(vector.len()) < 10);
    }

    #[test]
    fn all_metrics_of_a_sum_have_the_same_sites() {
        let layouts = [256, 256, 256, 3, 0].map(|classes| SumLayout::from_metrics(&site(1.0, classes)));
        let offers = ["a", "b", "c", "d", "e"].into_iter().zip(&layouts).collect();
        let agreed = |best: &str, needed| {
            let (sites, layout) =
                SumLayout::agree(&offers, Some(&BestMetric { metric: best.into(), goal: None }), needed)?;
            assert!(layout.length() <= LENGTH_MAX);
            Some((sites.len(), layout.names().count()))
        };
        assert_eq!([agreed("val_auroc", 3), agreed("loss", 3)], [Some((3, 2)), Some((5, 1))]);
        assert_eq!([agreed("auroc", 4), agreed("loss", 6)], [Some((5, 1)), None]);
    }
}
