//! The steps of an admitted job that apply the site's policy to its data.

use super::{JobError, description::Contents, gateway::JobPermit, scores};
use analyses::disclosure::Figure;
use data::Split;
use privacy::Sampling;
use proto::v1::DeclineReason;
use spec::{RunSpec, names::RunId};
use training::{Train, TrainError};

const TRAINING_RECORDS: &str = "training records";
/// A custom model states its own number, and Flower clients often count batches instead.
const REPORTED_RECORDS: &str =
    "training records by its model's `examples` or `num-examples`, which must count rows";

/// Announces a job to the trainer. A pretrained model is also opened, which reads no data. Every site can therefore
/// report a missing or different base model, even if it hides the causes of failures.
pub fn begin_job(trainer: &mut dyn Train, run: &RunId, spec: &RunSpec) -> Result<(), JobError> {
    match trainer.begin_job(run.as_str(), spec) {
        // Delivered code has not started yet, so a failure to install or confine it cannot depend on records.
        Err(TrainError::Model(text)) if spec::code::digest(spec).is_some() => {
            return Err(JobError::declined(DeclineReason::Model, text));
        }
        other => other?,
    }
    if !spec::pretrained::is_pretrained(spec) {
        return Ok(());
    }
    match trainer.prepare(spec) {
        Err(TrainError::Model(text)) => Err(JobError::declined(DeclineReason::Model, text)),
        other => Ok(other.map(drop)?),
    }
}

/// Loads a job's data, checks that `split` has enough records, and returns the model's length.
pub fn load_data(trainer: &mut dyn Train, permit: &JobPermit, split: Split) -> Result<usize, JobError> {
    let spec = permit.plan.spec();
    begin_job(trainer, &permit.run, spec)?;
    permit.check_selection()?;
    let length = read_data(trainer, |trainer| trainer.prepare(spec))?;
    if permit.has_minimum()
        && let Some(people) = read_data(trainer, |trainer| trainer.count_records(spec, split))?
    {
        match split {
            Split::Train if super::facts::has_own_code(spec) && !is_dp_sgd(spec) => {
                permit.check(&[Figure::total(REPORTED_RECORDS, people)])?;
            }
            Split::Train => permit.check(&training_figures(spec, people))?,
            Split::Test if permit.pooled_minimum().is_some() => {}
            Split::Test => drop(scores::check_held_out(permit, people)?),
        }
    }
    Ok(length)
}

/// Calls a method that may read the site's data, and keeps the type of a failure that [`TrainError`] holds only as text.
fn read_data<T>(
    trainer: &mut dyn Train,
    read: impl FnOnce(&mut dyn Train) -> Result<T, TrainError>,
) -> Result<T, JobError> {
    // An earlier failure may have been ignored.
    trainer.take_data_failure();
    read(trainer).map_err(|error| JobError::from(error).with_message(trainer.take_data_failure()))
}

fn is_dp_sgd(spec: &RunSpec) -> bool {
    spec.pipeline().noise() == Some(spec::plan::Noise::Records)
}

/// Returns the counts behind an update that are known before training.
fn training_figures(spec: &RunSpec, people: u64) -> Vec<Figure> {
    let mut figures = vec![Figure::total(TRAINING_RECORDS, people)];
    if let Some(privacy) = spec.privacy.as_ref().filter(|_| is_dp_sgd(spec))
        && let Sampling::Poisson { rate } | Sampling::TruncatedPoisson { rate, .. } = privacy.sampling()
    {
        let share = 1.0 - (1.0 - rate.get()).powf(spec.local.steps.unwrap_or(1).into());
        figures.push(Figure::total(
            "records in an average round's samples",
            (share * people as f64).round() as u64,
        ));
    }
    figures
}

/// Describes an update and checks it, before it is stored or charged. `examples` is the size of the training data as the
/// local run reported it, and `used` is its [`Train::records_used`].
pub fn describe_update(
    trainer: &mut dyn Train,
    permit: &JobPermit,
    examples: u64,
    used: Option<u64>,
) -> Result<Contents, JobError> {
    let spec = permit.plan.spec();
    // A failure to count must not decide whether a noised update is sent.
    let people = trainer.count_records(spec, Split::Train).ok().flatten().unwrap_or(examples);
    let mut contents = Contents::new(training_figures(spec, people));
    contents.columns = trainer.columns_used(spec);
    if is_dp_sgd(spec) || spec::Cohort::has_secret_size(spec) {
        // The sample and the rows that expressions select are secret, so their sizes may not decide anything.
    } else if examples == 0 && spec.charges_workers() {
        return Ok(Contents::without_figures("training failed, so the update is noise alone"));
    } else if let Some(used) = used {
        contents.figures.push(Figure::total("records in this update", used.min(people)));
    } else {
        contents.notes.push("the model does not report how many of its records it used".to_owned());
    }
    permit.check(&contents.figures)?;
    Ok(contents)
}

/// Returns whether a failed local run is sent as an update of zero, which noise on the whole update then covers.
pub fn is_covered_by_noise(spec: &RunSpec, error: &TrainError) -> bool {
    let is_covered = spec.charges_workers()
        && !is_dp_sgd(spec)
        && matches!(error, TrainError::Data(_) | TrainError::Source { .. } | TrainError::Training(_));
    if is_covered {
        tracing::warn!(%error, "training failed, so this round's update is noise alone");
    }
    is_covered
}
