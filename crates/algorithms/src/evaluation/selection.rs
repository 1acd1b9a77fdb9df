//! The best round of a run, and early stopping.
//!
//! Rounds are judged in their order, each once. The best one is that of the best value. Patience is counted apart from
//! it, as "early stopping" usually is: from the value that reset it last, so that progress in small steps adds up
//! until it is large enough.

use super::Goal;
use serde::{Deserialize, Serialize};

/// Metric by which models are compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Criterion {
    /// Name of the metric.
    pub metric: String,
    /// Direction of improvement; absent: the usual one for that name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub goal: Option<Goal>,
}

impl Criterion {
    /// Direction in which the metric improves.
    pub fn goal(&self) -> Goal {
        self.goal.unwrap_or_else(|| Goal::of(&self.metric))
    }
}

/// Condition on which a run stops before its last round.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Patience {
    /// Evaluated rounds in a row without an improvement after which the run stops.
    pub after: u64,
    /// Least change of the metric that is an improvement.
    #[serde(default)]
    pub by: f64,
}

/// How the rounds of a run are judged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Criteria {
    /// Metric by which models are compared.
    pub best: Criterion,
    /// Condition on which the run stops before its last round; absent: never.
    pub stop: Option<Patience>,
    /// Rounds are evaluated after every so many, and after the last; 0: never.
    pub every: u64,
}

/// Tells whether a round is evaluated: each `every`-th one, and the last of `rounds`.
pub fn is_due(every: u64, round: u64, rounds: u64) -> bool {
    every > 0 && ((round + 1).is_multiple_of(every) || round + 1 == rounds)
}

/// A round and what its model reached.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Scored {
    /// The round, from 0.
    pub round: u64,
    /// Value of the metric.
    pub value: f64,
}

/// Best round and patience after the rounds that were evaluated. Durable with the run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Selection {
    /// The best round.
    best: Option<Scored>,
    /// The value from which the next improvement is counted.
    mark: Option<f64>,
    /// Evaluated rounds in a row without an improvement.
    idle: u64,
    /// The first round that was not judged.
    next: u64,
}

impl Selection {
    /// The selection of a run that begins with a later round: those before it are not judged.
    pub fn from_round(round: u64) -> Self {
        Self { next: round, ..Self::default() }
    }

    /// The best round, once one was evaluated.
    pub fn best(&self) -> Option<Scored> {
        self.best
    }

    /// The first round whose evaluation is not known.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Tells whether a round's model must be kept: it is the best, or was not judged yet.
    pub fn needs(&self, round: u64) -> bool {
        round >= self.next || self.best.is_some_and(|best| best.round == round)
    }

    /// Takes the next round; without a value it was not evaluated, and counts for nothing.
    pub fn judge(&mut self, round: u64, value: Option<f64>, criteria: &Criteria) {
        if round < self.next {
            return;
        }
        self.next = round + 1;
        let Some(value) = value.filter(|value| value.is_finite()) else { return };
        let goal = criteria.best.goal();
        if self.best.is_none_or(|best| goal.gain(value, best.value) > 0.0) {
            self.best = Some(Scored { round, value });
        }
        let least = criteria.stop.map_or(0.0, |patience| patience.by);
        let improves = |mark| goal.gain(value, mark) > 0.0 && goal.gain(value, mark) >= least;
        if self.mark.is_none_or(improves) {
            (self.mark, self.idle) = (Some(value), 0);
        } else {
            self.idle += 1;
        }
    }

    /// Tells whether the patience is used up.
    pub fn is_over(&self, criteria: &Criteria) -> bool {
        criteria.stop.is_some_and(|patience| self.idle >= patience.after)
    }

    /// Tells whether the patience would be used up if no round between the last judged one and `committed` were an
    /// improvement. The run has `rounds` in all.
    pub fn may_be_over(&self, criteria: &Criteria, committed: u64, rounds: u64) -> bool {
        let awaited =
            (self.next..committed).filter(|round| is_due(criteria.every, *round, rounds)).count() as u64;
        awaited > 0 && criteria.stop.is_some_and(|patience| self.idle + awaited >= patience.after)
    }

    /// The run ends: one that is continued has its whole patience.
    pub fn rest(&mut self) {
        self.idle = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn criteria(metric: &str, after: u64, by: f64) -> Criteria {
        let best = Criterion { metric: metric.to_owned(), goal: None };
        Criteria { best, stop: Some(Patience { after, by }), every: 1 }
    }

    /// The selection after these values, and the place of the value after which the run is over.
    fn judged(criteria: &Criteria, values: &[Option<f64>]) -> (Selection, Option<usize>) {
        let mut selection = Selection::default();
        let over = values.iter().zip(0..).position(|(value, round)| {
            selection.judge(round, *value, criteria);
            selection.is_over(criteria)
        });
        (selection, over)
    }

    #[test]
    fn small_steps_add_up_to_an_improvement() {
        let criteria = criteria("loss", 2, 0.25);
        let slow = [1.0, 0.875, 0.75, 0.625, 0.5, 0.5, 0.25].map(Some);
        let (selection, over) = judged(&criteria, &slow);
        assert_eq!((selection.best(), over), (Some(Scored { round: 6, value: 0.25 }), None));
        let (selection, over) = judged(&criteria, &[1.0, 0.875, 0.9375, 0.0].map(Some));
        assert_eq!(over, Some(2), "neither is better by a quarter");
        assert_eq!(selection.best(), Some(Scored { round: 1, value: 0.875 }), "though one is better");
    }

    #[test]
    fn rounds_without_a_value_count_for_nothing() {
        let values = [Some(0.5), None, Some(0.5), None, Some(f64::NAN), Some(0.25), Some(0.75)];
        let (selection, over) = judged(&criteria("accuracy", 2, 0.0), &values);
        assert_eq!(
            (over, selection.best().map(|best| best.round)),
            (Some(5), Some(0)),
            "an equal one is no better"
        );
    }

    #[test]
    fn a_round_is_judged_once_and_its_model_kept_while_it_may_be_the_best() {
        let mut criteria = criteria("loss", 3, 0.0);
        criteria.best.goal = Some(Goal::Max);
        let mut selection = Selection::default();
        for (round, value) in [(0, 1.0), (1, 2.0), (1, 9.0), (2, 0.5)] {
            selection.judge(round, Some(value), &criteria);
        }
        assert_eq!(selection.best(), Some(Scored { round: 1, value: 2.0 }));
        assert_eq!([0, 1, 2, 3, 4].map(|round| selection.needs(round)), [false, true, false, true, true]);
        let may_be_over = |committed| selection.may_be_over(&criteria, committed, 9);
        assert_eq!([3, 4, 5].map(may_be_over), [false, false, true]);
        criteria.every = 3;
        assert!(!selection.may_be_over(&criteria, 8, 9), "round 5 alone is evaluated");
    }
}
