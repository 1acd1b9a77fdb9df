//! Everything that a model reports from one evaluation, by name.

use super::formula::Formula;
use super::{
    ACCURACY, LOSS, METRICS_MAX, Metric, MetricError, NAME_MAX, Omission, RESOLUTION_MAX, ScoreCounts,
    is_metric_name, metric_names::is_rank_based,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A validated map of at most [`METRICS_MAX`] entries with valid names. Each is either a finite sum with a weight above 0,
/// or the counts of a classifier's scores.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Metrics {
    sums: BTreeMap<String, Metric>,
    extras: Box<MetricExtras>,
}

/// The serialisable part of [`Metrics`] other than sums and weights. [`Metrics::extend`] validates it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MetricExtras {
    scores: BTreeMap<String, ScoreCounts>,
    site_means: BTreeSet<String>,
    omitted: BTreeMap<String, Omission>,
    /// The exact definitions of some site means.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    formulas: BTreeMap<String, Formula>,
    /// The number of evaluated records, if the weights count something else, such as pixels.
    #[serde(skip_serializing_if = "Option::is_none")]
    records: Option<u64>,
    /// The rows behind omitted metrics. They stay at the site, whose policy decides whether the names may leave.
    #[serde(skip)]
    omitted_rows: BTreeMap<String, u64>,
}

impl Metrics {
    /// Adds a metric, replacing any metric of the same name.
    ///
    /// # Errors
    /// If the name, sum or weight is invalid, or the map is full.
    pub fn insert(&mut self, name: &str, metric: Metric) -> Result<(), MetricError> {
        if !is_metric_name(name) {
            return Err(MetricError::Name(name.chars().take(NAME_MAX).collect()));
        }
        if !metric.is_valid() {
            let Metric { sum, weight, .. } = metric;
            return Err(MetricError::Value { name: name.to_owned(), sum, weight });
        }
        if !self.has_room(name) {
            return Err(MetricError::Many(name.to_owned()));
        }
        self.extras.scores.remove(name);
        self.extras.formulas.remove(name);
        self.sums.insert(name.to_owned(), metric);
        Ok(())
    }

    /// Adds a metric, or records why it is left out.
    pub fn insert_or_omit(&mut self, name: &str, metric: Metric) {
        let reason = match self.insert(name, metric) {
            Ok(()) => return,
            Err(MetricError::Name(_)) => Omission::Name,
            Err(MetricError::Value { .. }) => Omission::Undefined,
            Err(MetricError::Many(_)) => Omission::TooMany,
        };
        self.omit_rows(name, reason, metric.rows(0));
    }

    /// Adds scores in place of any metric of the same name, or records why they are left out.
    pub fn insert_scores(&mut self, name: &str, counts: ScoreCounts) {
        if !counts.is_valid() || counts.rows() <= 0.0 {
            self.omit(name, Omission::Undefined);
        } else if !is_metric_name(name) {
            self.omit_rows(name, Omission::Name, counts.rows() as u64);
        } else if self.has_room(name) {
            self.sums.remove(name);
            self.extras.site_means.remove(name);
            self.extras.formulas.remove(name);
            self.extras.scores.insert(name.to_owned(), counts);
        } else {
            self.omit_rows(name, Omission::TooMany, counts.rows() as u64);
        }
    }

    fn has_room(&self, name: &str) -> bool {
        self.sums.len() + self.extras.scores.len() < METRICS_MAX || self.contains(name)
    }

    fn contains(&self, name: &str) -> bool {
        self.sums.contains_key(name) || self.extras.scores.contains_key(name)
    }

    /// Records that a metric is left out. Its name is shortened and made printable.
    pub fn omit(&mut self, name: &str, reason: Omission) {
        self.omit_rows(name, reason, 0);
    }

    fn omit_rows(&mut self, name: &str, reason: Omission, rows: u64) {
        if self.extras.omitted.len() < METRICS_MAX {
            let printable = |c: char| if c.is_alphanumeric() || c.is_ascii_graphic() { c } else { ' ' };
            let name: String = name.chars().take(NAME_MAX).map(printable).collect();
            self.extras.omitted_rows.extend((rows > 0).then(|| (name.clone(), rows)));
            self.extras.omitted.insert(name, reason);
        }
    }

    /// Forgets the omitted metrics whose name and number of rows `keep` rejects.
    pub fn retain_omitted(&mut self, mut keep: impl FnMut(&str, u64) -> bool) {
        let MetricExtras { omitted, omitted_rows, .. } = &mut *self.extras;
        omitted.retain(|name, _| omitted_rows.remove(name).is_none_or(|rows| keep(name, rows)));
    }

    /// Iterates over the metrics that are left out.
    pub fn omitted(&self) -> impl Iterator<Item = (&str, Omission)> {
        self.extras.omitted.iter().map(|(name, reason)| (name.as_str(), *reason))
    }

    /// Records that adding up a metric gives only a mean over sites.
    pub fn mark_site_mean(&mut self, name: &str) {
        if self.sums.contains_key(name) {
            self.extras.site_means.insert(name.to_owned());
        }
    }

    /// Returns whether adding up a metric gives only a mean over sites, because it is marked or its name says so.
    pub fn is_site_mean(&self, name: &str) -> bool {
        self.extras.site_means.contains(name) || (self.sums.contains_key(name) && is_rank_based(name))
    }

    /// Returns whether the total of a metric is its value on the pooled records.
    pub fn is_pooled_exactly(&self, name: &str) -> bool {
        !self.is_site_mean(name) || self.extras.formulas.contains_key(name)
    }

    pub(super) fn formulas(&self) -> &BTreeMap<String, Formula> {
        &self.extras.formulas
    }

    pub(super) fn insert_formula(&mut self, name: &str, formula: Formula) {
        if self.sums.contains_key(name) && formula.is_valid() {
            self.extras.formulas.insert(name.to_owned(), formula);
        }
    }

    /// Returns the number of evaluated records, if the weights count something else.
    pub fn records(&self) -> Option<u64> {
        self.extras.records
    }

    /// Records the number of evaluated records.
    pub fn set_records(&mut self, records: Option<u64>) {
        self.extras.records = records.filter(|records| *records > 0);
    }

    /// Adds another worker's metrics. Those with another definition, or beyond the limit, are recorded as left out.
    pub fn add(&mut self, other: &Self) {
        let both = self.records().zip(other.records()).map(|(own, more)| own.saturating_add(more));
        self.extras.records = if self.is_empty() { other.records() } else { both };
        for (name, more) in other.iter() {
            let (is_new, has_room) = (!self.contains(name), self.has_room(name));
            match self.sums.get_mut(name) {
                Some(metric) if metric.function == more.function => {
                    metric.sum += more.sum;
                    metric.weight += more.weight;
                    let formulas = self.extras.formulas.get_mut(name).zip(other.extras.formulas.get(name));
                    if !formulas.is_some_and(|(formula, more)| formula.add(more)) {
                        self.extras.formulas.remove(name);
                    }
                }
                None if is_new && has_room => {
                    self.sums.insert(name.to_owned(), *more);
                    self.extras.formulas.extend(
                        other.extras.formulas.get(name).map(|formula| (name.to_owned(), formula.clone())),
                    );
                }
                _ => self.omit(name, if is_new { Omission::TooMany } else { Omission::Mismatch }),
            }
        }
        for (name, more) in other.scores() {
            match self.extras.scores.get_mut(name) {
                Some(counts) if counts.is_compatible(more) => counts.add(more),
                None if !self.sums.contains_key(name) => self.insert_scores(name, more.clone()),
                _ => self.omit(name, Omission::Mismatch),
            }
        }
        other.extras.site_means.iter().for_each(|name| self.mark_site_mean(name));
    }

    /// Returns everything but the sums, with histograms that are coarse enough to have at most `bins` non-empty bins in
    /// all. Returns `None` if there is nothing.
    pub fn extras(&self, bins: usize) -> Option<MetricExtras> {
        let mut extras = (*self.extras).clone();
        for resolution in (0..RESOLUTION_MAX).rev() {
            if extras.scores.values().flat_map(|counts| &counts.histograms).map(BTreeMap::len).sum::<usize>()
                > bins
            {
                extras.scores.values_mut().for_each(|counts| counts.coarsen(resolution));
            }
        }
        (extras != MetricExtras::default()).then_some(extras)
    }

    /// Adds the rest of a report, after its sums.
    pub fn extend(&mut self, extras: MetricExtras) {
        for (name, counts) in extras.scores {
            self.insert_scores(&name, counts);
        }
        extras.site_means.iter().for_each(|name| self.mark_site_mean(name));
        extras.formulas.into_iter().for_each(|(name, formula)| self.insert_formula(&name, formula));
        self.set_records(extras.records.or(self.records()));
        extras.omitted.iter().for_each(|(name, reason)| self.omit(name, *reason));
    }

    /// Removes the sums and scores whose names `keep` rejects.
    pub fn retain(&mut self, mut keep: impl FnMut(&str) -> bool) {
        self.sums.retain(|name, _| keep(name));
        self.extras.scores.retain(|name, _| keep(name));
        self.extras.site_means.retain(|name| self.sums.contains_key(name));
        self.extras.formulas.retain(|name, _| self.sums.contains_key(name));
    }

    /// Removes and returns the scores.
    pub fn take_scores(&mut self) -> BTreeMap<String, ScoreCounts> {
        std::mem::take(&mut self.extras.scores)
    }

    /// Returns the sum and weight called `name`.
    pub fn get(&self, name: &str) -> Option<&Metric> {
        self.sums.get(name)
    }

    /// Returns the value of the figure called `name`, or `None` if it is missing or not finite.
    pub fn value(&self, name: &str) -> Option<f64> {
        match self.get(name) {
            Some(metric) => self.sum_value(name, metric),
            None => self.figures().find_map(|(_, figure, value)| value.filter(|_| figure == name)),
        }
    }

    fn sum_value(&self, name: &str, metric: &Metric) -> Option<f64> {
        self.extras.formulas.get(name).map_or_else(|| metric.value(), Formula::value)
    }

    /// Iterates over the sums and weights in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Metric)> {
        self.sums.iter().map(|(name, metric)| (name.as_str(), metric))
    }

    /// Iterates over the scores in name order.
    pub fn scores(&self) -> impl Iterator<Item = (&str, &ScoreCounts)> {
        self.extras.scores.iter().map(|(name, counts)| (name.as_str(), counts))
    }

    /// Iterates over `(name of the entry, name of the figure, value)`. Of two figures with one name, the first applies:
    /// scores with their own definition come before standard figures, and those come before sums.
    pub fn figures(&self) -> impl Iterator<Item = (&str, String, Option<f64>)> {
        let (defined, standard): (Vec<_>, Vec<_>) =
            self.scores().partition(|(_, counts)| counts.metric.is_some());
        let scored = defined.into_iter().chain(standard).flat_map(|(source, counts)| {
            counts.figures(source).into_iter().map(move |(name, value)| (source, name, value))
        });
        scored.chain(self.iter().map(|(name, metric)| (name, name.to_owned(), self.sum_value(name, metric))))
    }

    /// Returns the values of all figures.
    pub fn values(&self) -> BTreeMap<String, f64> {
        let mut values = BTreeMap::new();
        for (name, value) in self.figures().filter_map(|(_, name, value)| Some((name, value?))) {
            values.entry(name).or_insert(value);
        }
        values
    }

    /// Returns the values of all figures except loss and accuracy.
    pub fn others(&self) -> BTreeMap<String, f64> {
        self.values().into_iter().filter(|(name, _)| ![LOSS, ACCURACY].contains(&name.as_str())).collect()
    }

    /// Returns whether there are neither sums nor scores.
    pub fn is_empty(&self) -> bool {
        self.sums.is_empty() && self.extras.scores.is_empty()
    }

    /// Returns whether loss or accuracy is present. If so, this map is the only source for both.
    pub fn has_scores(&self) -> bool {
        [LOSS, ACCURACY].iter().any(|name| self.contains(name))
    }

    /// Adds the loss and accuracy of a model that reports them as totals, unless the map has its own.
    #[must_use]
    pub fn with_totals(mut self, predictions: u64, correct: u64, loss_sum: f64) -> Self {
        if predictions > 0 && !self.has_scores() {
            self.insert_or_omit(LOSS, Metric::new(loss_sum, predictions as f64));
            self.insert_or_omit(ACCURACY, Metric::new(correct as f64, predictions as f64));
        }
        self
    }
}
