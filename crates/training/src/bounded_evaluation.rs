//! Evaluates held-out records one at a time, so that each person's influence on the sums is bounded whatever the model
//! reports. The sums have no noise yet.

use super::{EvaluationResult, ProgressCallback, StepProgress, TrainError, measure, measure_in_detail};
use crate::scale_survey::usable_rows_by_person;
use algorithms::evaluation::{BoundedLayout, Metrics, skill_sums::SkillSums};
use data::{Dataset, decode_target};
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
    let people = usable_rows_by_person(examples);
    if let Some(skill) = layout.skill_sums() {
        return sum_skill(model, examples, w, skill, &people, report);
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

/// Adds up the mean of each person's vectors. A row that cannot be evaluated contributes nothing.
fn sum_skill(
    model: &Model,
    examples: &Dataset,
    w: &[f32],
    skill: SkillSums,
    people: &[Vec<usize>],
    report: ProgressCallback<'_>,
) -> Result<Vec<i64>, TrainError> {
    let (mut sums, due) = (vec![0; skill.length()], people.len() as u64);
    for (done, rows) in (1..).zip(people).filter(|(_, rows)| !rows.is_empty()) {
        let batch = examples.batch(rows, None);
        let outputs = model.logits(w, &batch).unwrap_or_default();
        let mut mean = vec![0.0; sums.len()];
        for (outputs, label) in outputs.chunks((outputs.len() / rows.len()).max(1)).zip(&batch.labels) {
            let row = if let SkillSums::Number(_) = skill {
                skill.row(&[outputs[0].into()], decode_target(*label).into())
            } else {
                skill.row(&softmax(outputs), (*label).into())
            };
            mean.iter_mut().zip(row).for_each(|(mean, value)| *mean += value / rows.len() as f64);
        }
        // The cast rounds towards zero, which keeps the bound.
        sums.iter_mut().zip(mean).for_each(|(sum, mean)| *sum += (mean * BoundedLayout::UNIT) as i64);
        if report(StepProgress { done, due }).is_break() {
            return Err(TrainError::Cancelled);
        }
    }
    Ok(sums)
}

fn softmax(logits: &[f32]) -> Vec<f64> {
    let largest = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let powers: Vec<f64> = logits.iter().map(|logit| f64::from(logit - largest).exp()).collect();
    let sum: f64 = powers.iter().sum();
    powers.into_iter().map(|power| power / sum).collect()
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
