//! Evaluates held-out records one at a time, so that each person's influence on the sums is bounded whatever the model
//! reports. The sums have no noise yet.

use super::{EvaluationResult, ProgressCallback, StepProgress, TrainError, measure, measure_in_detail};
use algorithms::evaluation::{BoundedLayout, Metrics};
use data::{Dataset, group_by_person};
use engine::Model;
use std::ops::ControlFlow;

/// Returns the bounded sums of a built-in model.
///
/// # Errors
/// Fails only if `report` cancels.
pub fn measure_bounded(
    model: &Model,
    examples: &Dataset,
    w: &[f32],
    layout: &BoundedLayout,
    report: ProgressCallback<'_>,
) -> Result<Vec<i64>, TrainError> {
    let mut people = match examples.people() {
        Some(people) => group_by_person(&people),
        None => (0..examples.len()).map(|row| vec![row]).collect(),
    };
    for rows in &mut people {
        rows.retain(|row| !examples.is_blank(*row));
    }
    sum_people(people.iter().map(Vec::as_slice), layout, report, |rows| {
        let (rows, go) = (examples.subset(rows), &mut |_| ControlFlow::Continue(()));
        if layout.has_scores() {
            Ok(measure_in_detail(model, &rows, w, go)?.0)
        } else {
            measure(model, &rows, w, go)
        }
    })
}

/// Adds up the results of `evaluate` for the rows of each person. A failure contributes nothing and is only logged, because
/// it may depend on the person.
pub(crate) fn sum_people<'a>(
    people: impl ExactSizeIterator<Item = &'a [usize]>,
    layout: &BoundedLayout,
    report: ProgressCallback<'_>,
    mut evaluate: impl FnMut(&[usize]) -> Result<EvaluationResult, TrainError>,
) -> Result<Vec<i64>, TrainError> {
    let (mut sums, due) = (vec![0; layout.length()], people.len() as u64);
    let (mut failures, mut last_error) = (0, None);
    for (done, rows) in (1..).zip(people).filter(|(_, rows)| !rows.is_empty()) {
        let metrics = match evaluate(rows) {
            Ok(EvaluationResult { scores, metrics }) => {
                metrics.with_totals(scores.predictions, scores.correct, scores.loss_sum)
            }
            Err(TrainError::Cancelled) => return Err(TrainError::Cancelled),
            Err(error) => {
                (failures, last_error) = (failures + 1, Some(error));
                Metrics::default()
            }
        };
        layout.add_person(&mut sums, &metrics);
        if report(StepProgress { done, due }).is_break() {
            return Err(TrainError::Cancelled);
        }
    }
    if let Some(error) = last_error {
        tracing::warn!(%error, "{failures} of {due} held-out records cannot be evaluated on their own, and are left out");
    }
    Ok(sums)
}
