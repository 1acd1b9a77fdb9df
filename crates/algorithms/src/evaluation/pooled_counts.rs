//! Applies minimum counts to the total of a masked evaluation, instead of to each site.
//!
//! The sites first add up how many people are behind each metric and class, and how many rows each bin has, without their
//! classes. The coordinator and every site derive the same layout from these totals. It lacks the metrics of too few
//! people, and merges neighbouring bins until each is large enough.

use super::{
    Metrics, ScoreCounts, ScoreTask, SumLayout,
    score_counts::add_each,
    sum_layout::{RESOLUTION_MIN, Shape},
};
use std::collections::BTreeMap;

/// The most bins of a merged histogram.
const BINS_MAX: u64 = 32;

/// The people behind a site's held-out rows. Without a person column, each row is one person.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldOutPeople {
    /// All of them.
    pub total: u64,
    /// Those of each class, or nothing if that is unknown.
    pub by_class: Vec<u64>,
}

impl HeldOutPeople {
    /// Combines the two counts.
    pub fn new(total: u64, by_class: Vec<u64>) -> Self {
        Self { total, by_class }
    }

    /// Returns the people of each class or outcome in the confusion matrix, or a lower bound.
    pub fn in_classes(&self, counts: &ScoreCounts) -> Vec<u64> {
        let rarest = self.by_class.iter().copied().filter(|people| *people > 0).min().unwrap_or(u64::MAX);
        let rows = counts.confusion.chunks(class_width(counts));
        let is_known = counts.task != ScoreTask::Multilabel && rows.len() == self.by_class.len();
        let people = |(class, row): (usize, &[f64])| {
            let known = if is_known { self.by_class[class].max(1) } else { rarest };
            (row.iter().sum::<f64>().ceil() as u64).min(known).min(self.total)
        };
        rows.enumerate().map(people).collect()
    }
}

fn class_width(counts: &ScoreCounts) -> usize {
    if counts.task == ScoreTask::Multiclass { counts.columns } else { 2 }
}

/// For each bin, the first bin of the group into which it is merged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BinGroups {
    histograms: Vec<Vec<usize>>,
    calibration: Vec<usize>,
}

impl BinGroups {
    pub(super) fn apply(&self, counts: &mut ScoreCounts) {
        for (histogram, groups) in counts.histograms.iter_mut().zip(&self.histograms) {
            for (bin, pair) in std::mem::take(histogram) {
                add_each(histogram.entry(groups[bin as usize] as u32).or_default(), &pair);
            }
        }
        let mut merged = vec![[0.0; 3]; counts.calibration.len()];
        counts
            .calibration
            .iter()
            .zip(&self.calibration)
            .for_each(|(sums, at)| add_each(&mut merged[*at], sums));
        counts.calibration = merged;
    }
}

/// Groups neighbouring bins so that each group has the rows of `minimum` of the `people`, on average.
fn group_bins(rows: &[u64], people: u64, minimum: u64) -> Vec<usize> {
    let mut left = rows.iter().fold(0_u64, |sum, rows| sum.saturating_add(*rows));
    let least = minimum.saturating_mul(left.div_ceil(people.max(1))).max(left.div_ceil(BINS_MAX));
    let (mut first, mut filled) = (rows.iter().position(|rows| *rows > 0).unwrap_or(0), 0_u64);
    let group = |(bin, &rows): (usize, &u64)| {
        if rows > 0 && filled >= least && left >= least {
            (first, filled) = (bin, 0);
        }
        (filled, left) = (filled.saturating_add(rows), left.saturating_sub(rows));
        first
    };
    rows.iter().enumerate().map(group).collect()
}

impl SumLayout {
    /// Like [`Self::from_metrics`], with the resolution at which bins are counted.
    pub fn for_pooled_counts(metrics: &Metrics) -> Self {
        let mut layout = Self::from_metrics(metrics);
        layout.resolution = layout.resolution.min(RESOLUTION_MIN);
        layout
    }

    /// Returns the number of integers in a vector of counts.
    pub fn count_length(&self) -> usize {
        let length = |shape: &Shape| {
            shape.empty_scores().map_or(1, |counts| {
                let classes = counts.confusion.len() / class_width(&counts);
                classes + (counts.histograms.len() << self.resolution) + counts.calibration.len()
            })
        };
        1 + self.shapes.values().map(length).sum::<usize>()
    }

    /// Encodes a site's counts. Returns `None` unless the site has every metric of the layout.
    pub fn encode_counts(&self, metrics: &Metrics, people: &HeldOutPeople) -> Option<Vec<i64>> {
        if !self.is_part_of(&Self::for_pooled_counts(metrics)) {
            return None;
        }
        let mut vector = vec![people.total];
        for name in self.names() {
            // The weight of the built-in R² is a sum of squares over the rows of `rmse`.
            let counted = metrics.get("rmse").filter(|_| name == "r2").or_else(|| metrics.get(name));
            if let Some(metric) = counted {
                vector.push(metric.rows(metrics.records().unwrap_or(0)).min(people.total));
                continue;
            }
            let mut counts = metrics.scores().find(|(known, _)| known == name)?.1.clone();
            counts.coarsen(self.resolution);
            vector.extend(people.in_classes(&counts));
            for histogram in &counts.histograms {
                let rows = |bin| histogram.get(&bin).map_or(0, |[cases, others]| (cases + others) as u64);
                vector.extend((0..1 << self.resolution).map(rows));
            }
            vector.extend(counts.calibration.iter().map(|[rows, ..]| *rows as u64));
        }
        Some(vector.into_iter().map(u64::cast_signed).collect())
    }

    /// Returns the part of the layout whose `totals` reach `minimum`, with merged bins. Returns `None` if nothing does.
    pub fn restrict(&self, totals: &[i64], minimum: u64) -> Option<Self> {
        let totals: Vec<u64> =
            totals.iter().map(|total| u64::try_from(*total).ok()).collect::<Option<_>>()?;
        let (&people, mut rest) = totals.split_first().filter(|_| totals.len() == self.count_length())?;
        let mut take = |length: usize| rest.split_off(..length).unwrap_or_default();
        let (mut shapes, mut groups) = (BTreeMap::new(), BTreeMap::new());
        for (name, shape) in &self.shapes {
            let scores = shape.empty_scores();
            let sizes =
                take(scores.as_ref().map_or(1, |counts| counts.confusion.len() / class_width(counts)));
            if sizes.iter().all(|size| *size == 0 || *size >= minimum) && sizes.iter().any(|size| *size > 0) {
                shapes.insert(name.clone(), *shape);
            }
            if let Some(counts) = scores {
                let mut grouped = |bins: usize| group_bins(take(bins), people, minimum);
                let histograms = counts.histograms.iter().map(|_| grouped(1 << self.resolution)).collect();
                groups.insert(
                    name.clone(),
                    BinGroups { histograms, calibration: grouped(counts.calibration.len()) },
                );
            }
        }
        let mut layout = Self { shapes, groups, ..self.clone() };
        layout.formulas.retain(|name, _| layout.shapes.contains_key(name));
        (people >= minimum && !layout.shapes.is_empty()).then_some(layout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        evaluation::MAIN_SCORES,
        seed::{mix, unit_interval},
    };

    fn site(number: u64, rows: u64, cases: u64) -> (Metrics, HeldOutPeople) {
        let mut counts = ScoreCounts::for_classes(2).unwrap();
        for row in 0..rows {
            let noise = unit_interval(mix(1_000_000 * number + row)) as f32;
            counts.push_logits(&[0.0, 4.0 * noise - 4.0 + f32::from(row < cases)], &[(row < cases).into()]);
        }
        let mut metrics = Metrics::default().with_totals(rows, rows - cases, 1.0);
        metrics.insert_scores(MAIN_SCORES, counts);
        (metrics, HeldOutPeople::new(rows, vec![rows - cases, cases]))
    }

    fn sum(vectors: impl Iterator<Item = Option<Vec<i64>>>) -> Vec<i64> {
        vectors.map(Option::unwrap).reduce(|a, b| a.iter().zip(b).map(|(a, b)| a + b).collect()).unwrap()
    }

    fn pool(sites: &[(Metrics, HeldOutPeople)]) -> Option<Metrics> {
        let offered = SumLayout::for_pooled_counts(&sites[0].0);
        let totals = sum(sites.iter().map(|(metrics, people)| offered.encode_counts(metrics, people)));
        assert_eq!(totals.len(), offered.count_length());
        let layout = offered.restrict(&totals, 5)?;
        Some(layout.decode(&sum(sites.iter().map(|(metrics, _)| layout.encode(1, metrics)))).1)
    }

    #[test]
    fn a_site_with_two_cases_takes_part_and_no_bin_is_small() {
        for scale in [1, 20] {
            let sites = [site(1, 60 * scale, 9 * scale), site(2, 30 * scale, 4 * scale), site(3, 3, 2)];
            let (pooled, mut exact) = (pool(&sites).unwrap(), Metrics::default());
            for (metrics, _) in &sites {
                exact.add(metrics);
            }
            let (_, counts) = pooled.scores().next().unwrap();
            let bins = &counts.histograms[0];
            assert!(bins.len() <= 32 && bins.values().all(|[cases, others]| cases + others >= 5.0));
            assert!(counts.calibration.iter().all(|[rows, ..]| *rows == 0.0 || *rows >= 5.0));
            assert_eq!(pooled.value("brier"), exact.value("brier"));
            let error = pooled.value("auroc").unwrap() - exact.value("auroc").unwrap();
            assert!(error.abs() < if scale == 1 { 0.02 } else { 0.003 }, "{error}");
        }
    }

    #[test]
    fn what_is_small_in_the_total_is_left_out() {
        let without_classes = pool(&[site(1, 60, 2), site(2, 30, 1), site(3, 9, 1)]).unwrap();
        assert!(without_classes.scores().next().is_none() && without_classes.value("accuracy").is_some());
        assert_eq!(pool(&[site(1, 2, 1), site(2, 1, 0), site(3, 1, 0)]), None);
        let layout = SumLayout::for_pooled_counts(&site(1, 9, 3).0);
        assert_eq!(
            [layout.restrict(&[9], 5), layout.restrict(&vec![-1; layout.count_length()], 5)],
            [None, None]
        );
    }
}
