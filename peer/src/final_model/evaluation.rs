//! Evaluates the final model, or a round's, at this site.

use super::result::SiteScores;
use crate::{
    host::ActiveRun,
    notices::TICK,
    site_trainer::{SiteJobs, SiteTrainer},
    stall_watch::StallWatch,
};
use proto::v1::DeclineReason;
use site::{
    JobError,
    admission::JobKind,
    gateway::{Checked, JobPermit, PendingDisclosure},
    message,
};
use spec::private_evaluation::PrivateEvaluation;
use std::{ops::ControlFlow, sync::Arc, time::Duration};
use tokio::{
    runtime::Handle,
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use training::{EvaluateJob, EvaluationResult, ProgressCallback, Train};

fn failed(why: &str) -> JobError {
    JobError::failed(DeclineReason::Data, why.to_owned())
}

/// Evaluates the final model for the site's own results. Returns what the policy lets the other members see, and whether
/// the loss is not finite.
pub(super) async fn evaluate(
    site: Arc<SiteJobs>,
    active: &ActiveRun,
    evaluator: Box<dyn Train>,
    round: u64,
    model: Arc<Vec<f32>>,
    stop: CancellationToken,
) -> (SiteScores, bool) {
    let trainer = active.shared.view().trainer;
    if PrivateEvaluation::from_spec(&site.spec).is_some() {
        let is_possible = site.spec.pipeline().is_gossip() && !trainer.is_stuck && !trainer.is_quarantined;
        let job = EvaluateJob { spec: Arc::clone(&site.spec), model, buffers: None };
        let noised = move || {
            let report =
                &mut |_| if stop.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
            // A run with exact sums has spent its evaluations during the rounds.
            is_possible.then(|| round_scores(&site, round, &job, report).ok())?
        };
        let scores = spawn_blocking(noised).await.ok().flatten();
        return (
            scores.unwrap_or_else(|| SiteScores::Withheld("it has not evaluated this model".to_owned())),
            false,
        );
    }
    let permit = site.permit(round, JobKind::Evaluation);
    let measured = if trainer.is_stuck {
        Err(failed("its trainer is stuck"))
    } else {
        measure(&site, evaluator, model, stop).await
    };
    let has_diverged = measured.as_ref().is_ok_and(|scores| !scores.scores.loss_sum.is_finite());
    let disclosable = move || {
        let scores = measured?;
        if has_diverged {
            return Err(failed("its held-out loss is not finite, so training has probably diverged"));
        }
        site.record_scores(round, &scores);
        // As at a coordinator, the scores of a site with suspect data do not count.
        if trainer.is_quarantined {
            return Err(failed("it is quarantined"));
        }
        site.disclosable_scores(scores)
    };
    let sent = match (permit, spawn_blocking(disclosable).await.unwrap_or(Err(JobError::Cancelled))) {
        (Err(refusal), _) => Err(refusal),
        (Ok(permit), Err(failure)) => Err(permit.disclose(failure).await),
        (Ok(permit), Ok((scores, contents))) => {
            let sums = SiteScores::from(&scores.shared);
            let report = message::report(&active.run.id, round, scores, false);
            permit.release(sums, PendingDisclosure::scores(&report), contents).await.map(Checked::into_inner)
        }
    };
    (sent.unwrap_or_else(|reason| SiteScores::Withheld(reason.to_string())), has_diverged)
}

/// Evaluates the model of `round`, and returns what the other members may see. In a private run, that is noised and charged.
///
/// # Errors
/// Fails only if it is cancelled.
pub(crate) fn round_scores(
    site: &Arc<SiteJobs>,
    round: u64,
    job: &EvaluateJob,
    report: ProgressCallback<'_>,
) -> Result<SiteScores, JobError> {
    let permit = match site.permit(round, JobKind::Evaluation) {
        Ok(permit) => permit,
        Err(refusal) => return Ok(SiteScores::Withheld(refusal.to_string())),
    };
    let released = if let Some(settings) = permit.plan.private_evaluation() {
        site.noised_scores(&permit, round, job, settings, report).map(SiteScores::Noised)
    } else {
        exact_scores(site, &permit, round, job, report)
    };
    match released {
        Err(JobError::Cancelled) => Err(JobError::Cancelled),
        Err(failure) => {
            Ok(SiteScores::Withheld(Handle::current().block_on(permit.disclose(failure)).to_string()))
        }
        scores => scores,
    }
}

fn exact_scores(
    site: &Arc<SiteJobs>,
    permit: &JobPermit,
    round: u64,
    job: &EvaluateJob,
    report: ProgressCallback<'_>,
) -> Result<SiteScores, JobError> {
    let (scores, _) = site::scores::measure(&mut SiteTrainer(Arc::clone(site)), job, report)?;
    if scores == EvaluationResult::default() {
        return Err(failed("it has no held-out scores"));
    }
    if !scores.scores.loss_sum.is_finite() {
        return Err(failed("its held-out loss is not finite, so training has probably diverged"));
    }
    site.record_scores(round, &scores);
    let (scores, contents) = site.disclosable_scores(scores)?;
    // JSON has no NaN, and another member could not read the sums.
    let sums = serde_json::from_value(serde_json::json!(SiteScores::from(&scores.shared)));
    let sums = sums.map_err(|_| failed("its metrics are not finite"))?;
    let report = message::report(&permit.run, round, scores, false);
    permit.release_blocking(sums, PendingDisclosure::scores(&report), contents).map(Checked::into_inner)
}

/// Evaluates the model, and gives up if that makes no progress for `cohort.timeout_s`.
async fn measure(
    site: &SiteJobs,
    mut evaluator: Box<dyn Train>,
    model: Arc<Vec<f32>>,
    stop: CancellationToken,
) -> Result<EvaluationResult, JobError> {
    let absent = || failed("it has no held-out scores");
    if site.spec.evaluation.every == 0 {
        return Err(absent());
    }
    let mut watch = StallWatch::new(Duration::from_secs(site.spec.cohort.wait_s()), None);
    let (heartbeat, job) =
        (watch.begin(Instant::now()), EvaluateJob { spec: Arc::clone(&site.spec), model, buffers: None });
    watch.note_awaited(Instant::now());
    let mut measuring = spawn_blocking(move || {
        let report = &mut |_| {
            heartbeat.beat();
            if stop.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        site::scores::measure(evaluator.as_mut(), &job, report)
    });
    while !watch.is_stuck(Instant::now()) {
        if let Ok(measured) = timeout(TICK, &mut measuring).await {
            let (scores, _) = measured.map_err(|_| JobError::Cancelled)??;
            return Some(scores).filter(|scores| *scores != EvaluationResult::default()).ok_or_else(absent);
        }
    }
    Err(failed("its evaluation made no progress for `cohort.timeout_s`"))
}
