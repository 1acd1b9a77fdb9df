//! The steps of an admitted job that apply the site's policy to its data.

use super::{JobError, limits};
use data::Split;
use proto::{names::RunId, spec::RunSpec, v1::DeclineReason};
use training::{EvaluationResult, Train, TrainError};

/// Returns the minimum record count for a run's results. Noise added at this site replaces the policy's minimum.
pub(crate) fn min_records_for(spec: &RunSpec, minimum: u64) -> u64 {
    if spec.charges_workers() { 1 } else { minimum }
}

/// Announces a job to the trainer. A pretrained model is also opened, which reads no data. Every site can therefore
/// report a missing or different base model, even if it hides the causes of failures.
pub(crate) fn begin_job(trainer: &mut dyn Train, run: &RunId, spec: &RunSpec) -> Result<(), JobError> {
    trainer.begin_job(run.as_str(), spec)?;
    if !spec::pretrained::is_pretrained(spec) {
        return Ok(());
    }
    match trainer.prepare(spec) {
        Err(TrainError::Model(text)) => Err(JobError::Declined(DeclineReason::Model, text)),
        other => Ok(other.map(drop)?),
    }
}

/// Loads a job's data, checks that `split` has enough records, and returns the model's length.
pub(crate) fn load_data(
    trainer: &mut dyn Train,
    run: &RunId,
    spec: &RunSpec,
    split: Split,
    minimum: u64,
) -> Result<usize, JobError> {
    begin_job(trainer, run, spec)?;
    let length = trainer.prepare(spec)?;
    let minimum = min_records_for(spec, minimum);
    if minimum > 1
        && let Some(records) = trainer.count_records(spec, split)?
    {
        match split {
            Split::Train => limits::check_records(records, minimum, "training")?,
            Split::Test => limits::check_held_out_records(records, minimum)?,
        }
    }
    Ok(length)
}

/// Checks that scores are based on enough records. Predictions count as records if the trainer cannot count those.
pub(crate) fn check_scores(
    trainer: &mut dyn Train,
    spec: &RunSpec,
    result: &EvaluationResult,
    minimum: u64,
) -> Result<(), JobError> {
    if minimum <= 1 {
        return Ok(());
    }
    let records = trainer.count_records(spec, Split::Test)?.unwrap_or(result.scores.predictions);
    limits::check_held_out_records(records, minimum)
}

/// Returns whether a failed local run is sent as an update of zero, which noise on the whole update then covers.
pub(crate) fn is_covered_by_noise(spec: &RunSpec, error: &TrainError) -> bool {
    let is_covered = spec.charges_workers()
        && spec.pipeline().noise() != Some(spec::plan::Noise::Records)
        && matches!(error, TrainError::Data(_) | TrainError::Source { .. } | TrainError::Training(_));
    if is_covered {
        tracing::warn!(%error, "training failed, so this round's update is noise alone");
    }
    is_covered
}
