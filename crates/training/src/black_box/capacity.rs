//! Computes how many of a run's remaining updates a worker's query budget covers. Sends no query.

use crate::TrainError;
use engine::{Model, ScoreProvider};
use spec::RunSpec;
use std::ops::RangeInclusive;

/// The part of a black-box run that a worker's query budget covers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueryCapacity {
    /// The number of updates that the budget covers in addition to all evaluations. It is a range if batches grow,
    /// because later rounds then cost more.
    pub updates: RangeInclusive<u64>,
    /// Why the budget does not cover every round. It contains no number of records.
    pub cause: String,
}

impl QueryCapacity {
    /// Adds updates that are already computed, and so need no further query.
    #[must_use]
    pub fn with_paid_updates(self, count: u64) -> Self {
        Self { updates: self.updates.start() + count..=self.updates.end() + count, ..self }
    }
}

/// The numbers of rows that determine a worker's costs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RowCounts {
    pub(crate) training: u64,
    /// 0 if the worker does not evaluate.
    pub(crate) held_out: u64,
}

/// Computes the capacity for the rounds from `first` on. Returns `None` if the run has no black-box model.
pub(crate) fn query_capacity(
    model: &Model,
    spec: &RunSpec,
    first: u64,
    rows: RowCounts,
) -> Result<Option<QueryCapacity>, TrainError> {
    let (Some(provider), Some(update), Ok(algorithm)) =
        (model.provider(), spec.queries_of_update(), spec.make_algorithm())
    else {
        return Ok(None);
    };
    provider.admit(0).map_err(|error| TrainError::Data(error.to_string()))?;
    // In a private run, the result must not depend on the number of records.
    let training = (!spec.pipeline().is_private()).then_some(rows.training);
    let first_loss = training.filter(|_| spec.queries_all_examples()).unwrap_or(0);
    let repeated = if provider.is_untried() { spec.batch(first) as u64 } else { 0 };
    let passes = 1 + u64::from(spec.evaluation.details) + u64::from(algorithm.effort().is_some());
    let evaluation = evaluations_from(spec, first).saturating_mul(passes * rows.held_out);
    let budget = remaining_budget(provider).saturating_sub(evaluation.saturating_add(repeated));
    let has_one_phase = spec.personal_phase().is_none() && algorithm.effort().is_none();
    // A worker needs the cost of full batches before it trains, but pays only for the rows in them.
    let costs = |round: u64| {
        let full = update(round).unwrap_or(0);
        let paid = match (training.filter(|_| has_one_phase), spec.local.steps) {
            (Some(rows), Some(steps)) => cost_of_rows(full, steps.into(), spec.batch(round) as u64, rows),
            _ => full,
        };
        (full.saturating_add(first_loss), paid.saturating_add(first_loss))
    };
    let rounds = first..spec.rounds;
    let mut most = count_affordable(budget, rounds.clone().map(costs));
    let due_at_start = spec.queries_due(first, 1, first_loss).unwrap_or(0);
    if provider.admit(due_at_start.saturating_add(repeated)).is_err() {
        // The worker declines the first of these rounds.
        most = most.min(spec.rounds.saturating_sub(first + 1));
    }
    let is_complete = first + most >= spec.rounds;
    let least = if is_complete { most } else { count_affordable(budget, rounds.clone().rev().map(costs)) };
    let announced = rounds.filter_map(&update).fold(repeated, u64::saturating_add);
    let cause = match provider.admit(announced) {
        Ok(()) => "the budget must also cover evaluations and passes over all examples".to_owned(),
        Err(error) => error.to_string(),
    };
    Ok(Some(QueryCapacity { updates: least.min(most)..=most, cause }))
}

/// Returns the number of rounds from `first` on that are evaluated, if the run evaluates at all.
pub fn evaluations_from(spec: &RunSpec, first: u64) -> u64 {
    let every = spec.evaluation.every;
    if every == 0 || first >= spec.rounds { 0 } else { spec.rounds.div_ceil(every) - first / every }
}

/// Scales the cost of `steps` full batches to the rows that they hold. The last batch of an epoch may be smaller.
fn cost_of_rows(full: u64, steps: u64, batch: u64, rows: u64) -> u64 {
    let per_epoch = rows.div_ceil(batch).max(1);
    let used = (steps / per_epoch).saturating_mul(rows).saturating_add((steps % per_epoch) * batch);
    (full / steps.saturating_mul(batch).max(1)).saturating_mul(used)
}

/// Counts the leading updates that fit `budget`. Each has the budget that it needs and the amount that it uses.
fn count_affordable(mut budget: u64, updates: impl Iterator<Item = (u64, u64)>) -> u64 {
    let fits = |(needed, used): &(u64, u64)| {
        let is_covered = *needed <= budget;
        budget = budget.saturating_sub(*used);
        is_covered
    };
    updates.take_while(fits).count() as u64
}

/// Finds the largest number of queries that the provider admits, by bisection.
fn remaining_budget(provider: &dyn ScoreProvider) -> u64 {
    let raise = |known: u64, bit: u32| {
        let larger = known | (1 << bit);
        if provider.admit(larger).is_ok() { larger } else { known }
    };
    (0..u64::BITS).rev().fold(0, raise)
}

/// Rejects an evaluation that would exhaust the budget before it has a result.
pub(crate) fn check_evaluation_budget(model: &Model, spec: &RunSpec, rows: usize) -> Result<(), TrainError> {
    // In a private run, a failure must not depend on the number of records.
    let Some(provider) = model.provider().filter(|_| !spec.pipeline().is_private()) else { return Ok(()) };
    let passes = 1 + u64::from(spec.pipeline().is_evaluation() && spec.evaluation.details);
    provider.admit(passes * rows as u64).map_err(|error| TrainError::Data(error.to_string()))
}
