//! Best-round selection and early stopping.
//!
//! Each round's result is recorded once, in order, and the best round is the one with the best value. Early
//! stopping compares against a separate reference: the value that last reset the patience counter. Small
//! gains therefore add up until they count as an improvement.
//!
//! Scores of different sites cannot be compared, and scoring one model on two sets of sites would reveal the difference.
//! If the sites change after the best round, their new values therefore continue the curve from its latest value.

use super::{MetricGoal, SitePanel, metric_names::without_split_prefix};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The metric that selects the best model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BestMetric {
    /// Name of the metric.
    pub metric: String,
    /// Whether to minimise (`min`) or maximise (`max`) the metric. Default: `min` for names of losses
    /// and errors, such as `val_loss`, `rmse` and `hd95`, otherwise `max`. An unknown name gives a warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub goal: Option<MetricGoal>,
}

impl BestMetric {
    /// Returns the direction in which the metric improves.
    pub fn goal(&self) -> MetricGoal {
        self.goal.unwrap_or_else(|| MetricGoal::for_metric(&self.metric))
    }

    /// Returns a warning if neither `goal` nor the name gives the direction.
    pub fn direction_warning(&self) -> Option<String> {
        let Self { metric, goal } = self;
        goal.or_else(|| MetricGoal::from_name(metric)).is_none().then(|| {
            format!(
                "evaluation.best: the name `{metric}` does not show whether larger or smaller is better, so it is maximised; \
                 write `best = {{ metric = \"{metric}\", goal = \"min\" }}` or `goal = \"max\"`"
            )
        })
    }

    /// Looks the metric up by its name, or else without a prefix such as `val_`, which the adapters of trainers remove.
    pub fn find<T>(&self, get: impl Fn(&str) -> Option<T>) -> Option<T> {
        get(&self.metric).or_else(|| get(without_split_prefix(&self.metric)))
    }
}

/// Early stopping: ends the run once the metric stops improving.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EarlyStopping {
    /// Number of consecutive evaluated rounds without improvement after which the run stops (the patience).
    pub after: u64,
    /// Smallest change of the metric that counts as an improvement. Default: 0.
    #[serde(default)]
    pub by: f64,
}

/// A run's settings for best-round selection and early stopping.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SelectionCriteria {
    /// The metric that selects the best model.
    pub best: BestMetric,
    /// Early stopping condition. If absent, the run never stops early.
    pub stop: Option<EarlyStopping>,
    /// Evaluation interval in rounds. The last round is also evaluated. 0 disables evaluation.
    pub every: u64,
}

/// Returns whether `round` is evaluated, which holds for every `every`-th round and the last of `rounds`.
pub fn is_due(every: u64, round: u64, rounds: u64) -> bool {
    every > 0 && ((round + 1).is_multiple_of(every) || round + 1 == rounds)
}

/// A round and its metric value.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct RoundScore {
    /// Zero-based round number.
    pub round: u64,
    /// Value of the metric.
    pub value: f64,
}

/// The best round so far and the early stopping counter. Persisted with the run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelSelection {
    /// The best round.
    best: Option<RoundScore>,
    /// The reference value against which the next improvement is measured.
    mark: Option<f64>,
    /// Number of consecutive evaluated rounds without improvement.
    idle: u64,
    /// The first round whose result has not been recorded.
    next: u64,
    /// The sites behind `best` and `mark`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    panel: Option<SitePanel>,
    /// The latest value, on the scale of `best`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    latest: Option<f64>,
    /// The present sites if they are not those of `panel`, and what puts their values on the scale of `best`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    offset: Option<(SitePanel, f64)>,
    /// The round at which the selection last started again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restarted_at: Option<u64>,
}

impl ModelSelection {
    /// Creates the state for a run that starts at `round`. Earlier rounds are ignored.
    pub fn from_round(round: u64) -> Self {
        Self { next: round, ..Self::default() }
    }

    /// Returns the best round, or `None` before the first evaluation.
    pub fn best(&self) -> Option<RoundScore> {
        self.best
    }

    /// Returns the first round whose result has not been recorded.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Returns whether a round's model must be kept, because it is the best or its result is still pending.
    pub fn needs(&self, round: u64) -> bool {
        round >= self.next || self.best.is_some_and(|best| best.round == round)
    }

    /// Returns the round at which the selection last started again, because the sites had changed.
    pub fn restarted_at(&self) -> Option<u64> {
        self.restarted_at
    }

    /// Takes a round's value and the sites behind it. Returns the value to [record](Self::record), and an explanation if
    /// the sites have just changed.
    ///
    /// The selection starts again if there are more sites than in the best round, or if the metric was still improving.
    /// Otherwise the best round stays, until the present sites have regained what the metric had lost since then.
    pub fn admit(
        &mut self,
        RoundScore { round, value }: RoundScore,
        panel: SitePanel,
        goal: MetricGoal,
    ) -> (Option<f64>, Option<String>) {
        if round < self.next || !value.is_finite() {
            return (None, None);
        }
        let known = *self.panel.get_or_insert(panel);
        if known.is_comparable(&panel) {
            self.offset = None;
            return (Some(value), None);
        }
        let (before, now) = (known.sites(), panel.sites());
        let sites =
            if now == before { "other sites".to_owned() } else { format!("{now} sites instead of {before}") };
        let past_peak =
            self.best.zip(self.latest).filter(|(best, latest)| goal.gain(best.value, *latest) > 0.0);
        let Some((best, latest)) = past_peak.filter(|_| now <= before) else {
            let restarted_at = self.best.map(|_| round);
            *self = Self { panel: Some(panel), restarted_at, ..Self::from_round(self.next) };
            let note = format!(
                "the selection of the best model and early stopping start again at round {round}, because its metric covers {sites}"
            );
            return (Some(value), Some(note));
        };
        let Some((_, offset)) = self.offset.filter(|(present, _)| present.is_comparable(&panel)) else {
            self.offset = Some((panel, latest - value));
            let note = format!(
                "the metric of round {round} covers {sites}, so round {} stays the best until the metric has regained what it lost since then",
                best.round
            );
            return (None, Some(note));
        };
        if goal.gain(value + offset, best.value) <= 0.0 {
            return (Some(value + offset), None);
        }
        *self = Self { panel: Some(panel), restarted_at: Some(round), ..Self::from_round(self.next) };
        (Some(value), None)
    }

    /// Records the next round's result. A round without a value was not evaluated and affects neither the
    /// best round nor the patience.
    pub fn record(&mut self, round: u64, value: Option<f64>, criteria: &SelectionCriteria) {
        if round < self.next {
            return;
        }
        self.next = round + 1;
        let Some(value) = value.filter(|value| value.is_finite()) else { return };
        self.latest = Some(value);
        let goal = criteria.best.goal();
        if self.best.is_none_or(|best| goal.gain(value, best.value) > 0.0) {
            self.best = Some(RoundScore { round, value });
        }
        let least = criteria.stop.map_or(0.0, |early_stopping| early_stopping.by);
        let improves = |mark| goal.gain(value, mark) > 0.0 && goal.gain(value, mark) >= least;
        if self.mark.is_none_or(improves) {
            (self.mark, self.idle) = (Some(value), 0);
        } else {
            self.idle += 1;
        }
    }

    /// Returns whether the run should stop early.
    pub fn should_stop(&self, criteria: &SelectionCriteria) -> bool {
        criteria.stop.is_some_and(|early_stopping| self.idle >= early_stopping.after)
    }

    /// Returns whether the run would stop early if none of the pending rounds before `committed` improved the
    /// metric. `rounds` is the run's total number of rounds.
    pub fn may_stop(&self, criteria: &SelectionCriteria, committed: u64, rounds: u64) -> bool {
        let awaited =
            (self.next..committed).filter(|round| is_due(criteria.every, *round, rounds)).count() as u64;
        awaited > 0 && criteria.stop.is_some_and(|early_stopping| self.idle + awaited >= early_stopping.after)
    }

    /// Resets the patience counter when the run ends, so that a resumed run gets its full patience.
    pub fn reset_patience(&mut self) {
        self.idle = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn criteria(metric: &str, after: u64, by: f64) -> SelectionCriteria {
        let best = BestMetric { metric: metric.to_owned(), goal: None };
        SelectionCriteria { best, stop: Some(EarlyStopping { after, by }), every: 1 }
    }

    /// Returns the state after `values`, and the index of the value at which the run stops early.
    fn judged(criteria: &SelectionCriteria, values: &[Option<f64>]) -> (ModelSelection, Option<usize>) {
        let mut selection = ModelSelection::default();
        let over = values.iter().zip(0..).position(|(value, round)| {
            selection.record(round, *value, criteria);
            selection.should_stop(criteria)
        });
        (selection, over)
    }

    /// Records each round's loss over a range of sites. Returns the best round after each, and the final state.
    fn select(
        criteria: &SelectionCriteria,
        rounds: &[(std::ops::Range<u32>, f64)],
    ) -> (Vec<u64>, ModelSelection) {
        let mut selection = ModelSelection::default();
        let best = (0..).zip(rounds).map(|(round, (sites, value))| {
            let names: Vec<String> = sites.clone().map(|site| site.to_string()).collect();
            let sites: Vec<_> = names.iter().map(|name| (name.as_str(), 10)).collect();
            let score = RoundScore { round, value: *value };
            let (value, _) = selection.admit(score, SitePanel::new(&sites), criteria.best.goal());
            selection.record(round, value, criteria);
            selection = serde_json::from_value(serde_json::to_value(&selection).unwrap()).unwrap();
            selection.best().unwrap().round
        });
        (best.collect(), selection)
    }

    #[test]
    fn the_selection_continues_on_the_remaining_sites_while_the_model_improves() {
        let rounds = [(0..3, 4.0), (0..3, 3.0), (0..2, 9.0), (0..2, 8.0), (0..2, 8.5), (0..2, 8.5)];
        let criteria = criteria("loss", 2, 0.0);
        let (best, selection) = select(&criteria, &rounds);
        assert_eq!((best, selection.restarted_at()), (vec![0, 1, 2, 3, 3, 3], Some(2)));
        assert!(selection.should_stop(&criteria));
    }

    #[test]
    fn an_overfitted_model_does_not_win_because_a_difficult_site_is_absent() {
        let criteria = criteria("loss", 3, 0.0);
        for last in [(0..2, 1.5), (0..3, 6.0)] {
            let (best, selection) =
                select(&criteria, &[(0..3, 3.0), (0..3, 4.0), (0..2, 1.0), (0..2, 1.25), last]);
            assert_eq!((best, selection.restarted_at()), (vec![0; 5], None));
            assert!(selection.should_stop(&criteria));
        }
    }

    #[test]
    fn the_remaining_sites_take_over_once_they_have_regained_the_loss_since_the_best_round() {
        let rounds = [(0..3, 3.0), (0..3, 4.0), (0..2, 9.0), (0..2, 8.25), (0..2, 7.5)];
        let (best, selection) = select(&criteria("loss", 9, 0.0), &rounds);
        assert_eq!((best, selection.best().unwrap().value), (vec![0, 0, 0, 0, 4], 7.5));
    }

    #[test]
    fn more_sites_restart_the_selection_and_large_samples_are_comparable() {
        let rounds = [(0..1, 0.1), (0..1, 0.2), (0..50, 0.6), (20..60, 0.7), (20..60, 0.5)];
        assert_eq!(select(&criteria("loss", 9, 0.0), &rounds).0, [0, 0, 2, 2, 4]);
    }

    #[test]
    fn small_steps_add_up_to_an_improvement() {
        let criteria = criteria("loss", 2, 0.25);
        let slow = [1.0, 0.875, 0.75, 0.625, 0.5, 0.5, 0.25].map(Some);
        let (selection, over) = judged(&criteria, &slow);
        assert_eq!((selection.best(), over), (Some(RoundScore { round: 6, value: 0.25 }), None));
        let (selection, over) = judged(&criteria, &[1.0, 0.875, 0.9375, 0.0].map(Some));
        assert_eq!(over, Some(2), "neither is better by a quarter");
        assert_eq!(selection.best(), Some(RoundScore { round: 1, value: 0.875 }), "though one is better");
    }

    #[test]
    fn rounds_without_a_value_are_ignored() {
        let values = [Some(0.5), None, Some(0.5), None, Some(f64::NAN), Some(0.25), Some(0.75)];
        let (selection, over) = judged(&criteria("accuracy", 2, 0.0), &values);
        assert_eq!(
            (over, selection.best().map(|best| best.round)),
            (Some(5), Some(0)),
            "an equal one is no better"
        );
    }

    #[test]
    fn a_round_is_evaluated_once_and_its_model_kept_while_it_may_be_the_best() {
        let mut criteria = criteria("loss", 3, 0.0);
        criteria.best.goal = Some(MetricGoal::Max);
        let mut selection = ModelSelection::default();
        for (round, value) in [(0, 1.0), (1, 2.0), (1, 9.0), (2, 0.5)] {
            selection.record(round, Some(value), &criteria);
        }
        assert_eq!(selection.best(), Some(RoundScore { round: 1, value: 2.0 }));
        assert_eq!([0, 1, 2, 3, 4].map(|round| selection.needs(round)), [false, true, false, true, true]);
        let may_be_over = |committed| selection.may_stop(&criteria, committed, 9);
        assert_eq!([3, 4, 5].map(may_be_over), [false, false, true]);
        criteria.every = 3;
        assert!(!selection.may_stop(&criteria, 8, 9), "round 5 alone is evaluated");
    }
}
