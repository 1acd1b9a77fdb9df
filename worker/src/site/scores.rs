//! Describes a site's held-out scores, and removes each part that the policy withholds.

use super::{JobError, description::Contents, gateway::JobPermit};
use algorithms::evaluation::{EvaluationDetails, Metrics};
use analyses::disclosure::Figure;
use data::Split;
use proto::v1::DeclineReason;
use std::collections::BTreeMap;
use training::{EvaluationResult, Train, WorkerEvaluation};

/// Fails if a site has too few held-out records. The message has no number, because even the minimum would bound the
/// count.
pub(crate) fn check_held_out(permit: &JobPermit, people: u64) -> Result<Figure, JobError> {
    let figure = Figure::total("held-out records", people);
    if permit.allows(&figure) {
        return Ok(figure);
    }
    tracing::warn!(
        "scores stay at this site: it has {people} held-out records or people, fewer than `policy.min_records`"
    );
    Err(JobError::Failed(
        DeclineReason::Data,
        "its site's policy withholds them (`policy.min_records`)".to_owned(),
    ))
}

/// Returns the part of an evaluation that may leave, with its description. The notes name the rest.
pub(crate) fn disclosable(
    trainer: &mut dyn Train,
    permit: &JobPermit,
    evaluation: WorkerEvaluation,
) -> Result<(WorkerEvaluation, Contents), JobError> {
    let WorkerEvaluation { mut shared, personal, details } = evaluation;
    let spec = permit.plan.spec();
    // A count may be of tokens or of repeated rows, so the number of held-out people also bounds it.
    let counts = shared.metrics.iter().map(|(_, metric)| metric.weight.ceil() as u64);
    let largest = counts.fold(shared.scores.predictions, u64::max);
    let people = trainer.count_records(spec, Split::Test)?.unwrap_or(largest).min(largest);
    let mut contents = Contents::new(vec![check_held_out(permit, people)?]);
    contents.columns = trainer.columns_used(spec);
    let mut keep = |name: &str, count: u64| {
        let figure = Figure::part(name, count.min(people));
        let is_allowed = permit.allows(&figure);
        if is_allowed {
            contents.figures.push(figure);
        } else {
            tracing::info!(
                "{name}: withheld, because it has fewer held-out records than `policy.min_records`"
            );
            contents.notes.push(format!("withheld: {name}"));
        }
        is_allowed
    };
    let mut metrics = Metrics::default();
    for (name, metric) in shared.metrics.iter() {
        if keep(&format!("metric `{name}`"), metric.weight.ceil() as u64) {
            metrics
                .insert(name, *metric)
                .map_err(|error| JobError::Failed(DeclineReason::Training, error.to_string()))?;
        }
    }
    // The scores repeat a named loss and accuracy.
    if (shared.metrics.has_scores() && metrics != shared.metrics)
        || !keep("loss and accuracy", shared.scores.predictions)
    {
        shared = EvaluationResult::from(metrics);
    } else {
        shared.metrics = metrics;
    }
    let personal = personal.filter(|scores| keep("scores of the personal model", scores.predictions));
    let per_class = if details.is_some() { trainer.held_out_per_class(spec)? } else { None };
    let details = details
        .filter(|details| keep("per-class results", smallest_class(details, per_class.unwrap_or_default())));
    Ok((WorkerEvaluation { shared, personal, details }, contents))
}

/// Returns the size of the smallest class that occurs.
fn smallest_class(details: &EvaluationDetails, people_per_class: Vec<u64>) -> u64 {
    let mut by_class: BTreeMap<u32, u64> = BTreeMap::new();
    for cell in &details.confusion {
        *by_class.entry(cell.label).or_default() += cell.count;
    }
    by_class.into_values().chain(people_per_class).filter(|&count| count > 0).min().unwrap_or(0)
}
