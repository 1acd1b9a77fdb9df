//! Describes a site's held-out scores, and removes each part that the policy withholds.

use super::{JobError, description::Contents, gateway::JobPermit};
use algorithms::evaluation::{
    ACCURACY, EvaluationDetails, HeldOutPeople, LOSS, MAIN_SCORES, Omission, ScorePolicy, class_sums,
};
use analyses::disclosure::Figure;
use causes::{Code, Message};
use data::Split;
use proto::{
    score_sums::{PooledSums, SiteSums},
    v1::DeclineReason,
};
use std::collections::BTreeMap;
use training::{
    EvaluateJob, EvaluationResult, EvaluationScores, ProgressCallback, Train, TrainError, WorkerEvaluation,
};

/// Reduces an evaluation to what may leave the site.
pub type ApplyPolicy<T> = fn(&mut dyn Train, &JobPermit, WorkerEvaluation) -> Result<T, JobError>;

/// Evaluates a model, with details if the run asks for them.
pub fn measure(
    trainer: &mut dyn Train,
    job: &EvaluateJob,
    report: ProgressCallback<'_>,
) -> Result<(EvaluationResult, Option<EvaluationDetails>), TrainError> {
    if !job.spec.evaluation.details {
        return Ok((trainer.measure(job, report)?, None));
    }
    let (result, details) = trainer.measure_in_detail(job, report)?;
    Ok((result, Some(details).filter(|details| *details != EvaluationDetails::default())))
}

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
        Message::from_text(Code::TooFewRecords, "its site's policy withholds them (`policy.min_records`)"),
    ))
}

fn held_out_people(
    trainer: &mut dyn Train,
    permit: &JobPermit,
    WorkerEvaluation { shared, details, .. }: &WorkerEvaluation,
) -> Result<HeldOutPeople, JobError> {
    let spec = permit.plan.spec();
    // A count may be of tokens or of repeated rows, so the number of held-out people also bounds it.
    let counts = shared.metrics.iter().map(|(_, metric)| metric.weight.ceil() as u64);
    let counts = counts.chain(shared.metrics.scores().map(|(_, counts)| counts.rows() as u64));
    let largest = counts.fold(shared.scores.predictions, u64::max);
    let total = trainer.count_records(spec, Split::Test)?.unwrap_or(largest).min(largest);
    let has_classes = details.is_some() || shared.metrics.scores().next().is_some();
    let by_class =
        if has_classes { trainer.held_out_per_class(spec)?.unwrap_or_default() } else { Vec::new() };
    Ok(HeldOutPeople::new(total, by_class))
}

/// Returns what may enter a masked sum as it is, and what may enter it after a sum of counts.
pub fn maskable(
    trainer: &mut dyn Train,
    permit: &JobPermit,
    evaluation: WorkerEvaluation,
) -> Result<(SiteSums, PooledSums, Contents), JobError> {
    let to_sums = |WorkerEvaluation { shared, personal, .. }: WorkerEvaluation| {
        let totals = |scores: EvaluationScores| (scores.predictions, scores.correct, scores.loss_sum);
        SiteSums::from_totals(shared.metrics, totals(shared.scores), personal.map(totals))
    };
    let (people, minimum) = (held_out_people(trainer, permit, &evaluation)?, permit.pooled_minimum());
    let whole = minimum.map(|_| to_sums(evaluation.clone()));
    let total = Figure::total("held-out records", people.total);
    let (allowed, mut contents) = if whole.is_some() && !permit.allows(&total) {
        let contents = Contents { exempt: vec![total], ..Contents::new(Vec::new()) };
        (
            WorkerEvaluation::default(),
            Contents { columns: trainer.columns_used(permit.plan.spec()), ..contents },
        )
    } else {
        disclosable(trainer, permit, evaluation)?
    };
    if whole.is_some() {
        let note =
            "counts and scores in a few bins, with `policy.min_records` applied to the total of all sites";
        contents.notes = vec![note.to_owned()];
    }
    let allowed = to_sums(allowed);
    Ok((allowed.clone(), PooledSums::new(whole.unwrap_or(allowed), people, minimum), contents))
}

/// Returns the part of an evaluation that may leave, with its description. The notes name the rest.
pub fn disclosable(
    trainer: &mut dyn Train,
    permit: &JobPermit,
    evaluation: WorkerEvaluation,
) -> Result<(WorkerEvaluation, Contents), JobError> {
    let HeldOutPeople { total: people, by_class, .. } = held_out_people(trainer, permit, &evaluation)?;
    let WorkerEvaluation { mut shared, personal, details } = evaluation;
    let spec = permit.plan.spec();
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
    let rarest = by_class.into_iter().filter(|count| *count > 0).min().unwrap_or(u64::MAX);
    let allows_histograms = permit.score_policy() == ScorePolicy::Histograms;
    let mut sums_by_class = None;
    let mut withheld = Vec::new();
    for (name, metric) in shared.metrics.iter() {
        // The weight of the built-in R² is a sum of squares over all rows. A custom metric may cover only some rows.
        let is_built_in_r2 = name == "r2" && spec.external().is_none();
        let rows = if is_built_in_r2 {
            shared.scores.predictions
        } else {
            metric.rows(shared.metrics.records().unwrap_or(0))
        };
        withheld.extend((!keep(&format!("metric `{name}`"), rows)).then_some(name));
    }
    let mut lacks_histograms = details.is_some() && !allows_histograms;
    for (name, counts) in shared.metrics.scores() {
        let has_bins = !counts.calibration.is_empty();
        let part = if has_bins { "score histograms and confusion matrix" } else { "confusion matrix" };
        let is_refused = has_bins && !allows_histograms;
        lacks_histograms |= is_refused;
        if name == MAIN_SCORES && permit.score_policy() == ScorePolicy::Pooled {
            sums_by_class =
                class_sums(counts).filter(|_| keep("sums by class", counts.smallest_class().min(rarest)));
        }
        withheld.extend(
            (is_refused || !keep(&format!("{part} of `{name}`"), counts.smallest_class().min(rarest)))
                .then_some(name),
        );
    }
    let mut metrics = shared.metrics.clone();
    metrics.retain(|name| !withheld.contains(&name));
    metrics.retain_omitted(|name, rows| keep(&format!("name of metric `{name}`"), rows));
    let replaced = usize::from(sums_by_class.is_some());
    if let Some(sums) = sums_by_class {
        metrics.retain(|name| sums.value(name).is_none());
        metrics.add(&sums);
    }
    if withheld.len() > replaced || metrics.omitted().count() < shared.metrics.omitted().count() {
        metrics.omit("", Omission::Policy);
    }
    // The scores repeat a named loss and accuracy.
    if withheld.contains(&LOSS)
        || withheld.contains(&ACCURACY)
        || !keep("loss and accuracy", shared.scores.predictions)
    {
        shared = EvaluationResult::from(metrics);
    } else {
        shared.metrics = metrics;
    }
    let personal = personal.filter(|scores| keep("scores of the personal model", scores.predictions));
    let details = details.filter(|details| {
        allows_histograms && keep("per-class results", smallest_class(details).min(rarest))
    });
    contents.notes.extend(
        lacks_histograms.then(|| "withheld: score histograms (`policy.score_histograms`)".to_owned()),
    );
    let smallest = smallest_bin(&shared, details.as_ref());
    contents.exempt.extend(smallest.map(|rows| Figure::part("smallest bin of the scores", rows.min(people))));
    Ok((WorkerEvaluation { shared, personal, details }, contents))
}

/// Returns the size of the smallest class that occurs.
fn smallest_class(details: &EvaluationDetails) -> u64 {
    let mut by_class: BTreeMap<u32, u64> = BTreeMap::new();
    for cell in &details.confusion {
        *by_class.entry(cell.label).or_default() += cell.count;
    }
    by_class.into_values().filter(|&count| count > 0).min().unwrap_or(0)
}

/// Returns the fewest rows in a cell of a confusion matrix or a bin of a histogram that is not empty.
fn smallest_bin(result: &EvaluationResult, details: Option<&EvaluationDetails>) -> Option<u64> {
    let of_scores = result.metrics.scores().flat_map(|(_, counts)| {
        let bins = counts.histograms.iter().flat_map(BTreeMap::values).flatten();
        bins.chain(&counts.confusion).map(|rows| rows.ceil() as u64)
    });
    let of_details = details.into_iter().flat_map(|details| {
        details.confusion.iter().map(|cell| cell.count).chain(details.parts.iter().map(|bin| bin.count))
    });
    of_scores.chain(of_details).filter(|rows| *rows > 0).min()
}
