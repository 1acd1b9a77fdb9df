//! The final step of a run: the members average their last models, agree on the result, and pool its metrics.
//!
//! `agreement` has the rules, `voting` performs them, and `reduction` computes the mean. The step runs next to the
//! gossip node, which keeps the membership up to date.

mod agreement;
mod reduction;
mod result;
mod storage;
mod voting;

pub(super) use agreement::Vote;
pub(super) use reduction::{ReductionTree, reduce};
pub(super) use result::{Contribution, RunResult};
pub(super) use storage::load;

use super::{
    host::{ActiveRun, PeerHost, listed},
    notices::{TICK, Verdict},
    site_trainer::SiteJobs,
};
use crate::{
    WorkerError,
    admission::JobKind,
    message,
    results::write_model,
    site::{
        JobError,
        gateway::{Checked, PendingDisclosure},
    },
};
use platform::internal::lock;
use proto::{
    model_file::{ModelValues, RUN_FILE},
    v1::DeclineReason,
};
use result::{PooledMetrics, SiteScores};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use training::{EvaluateJob, EvaluationResult, Train};

const RECORD: &str = "vote.json";
/// Time for which a member that disappeared during the final step may return and still find the others.
const RETURN_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the last notice to reach the other members. A member of an older release polls, and gets three times this.
const LINGER: Duration = Duration::from_secs(1);

/// The durable state of the final step.
#[derive(Debug, Default, Serialize, Deserialize)]
struct VoteRecord {
    vote: Vote,
    /// The members that have not confirmed that they have the result.
    awaited: BTreeSet<String>,
}

/// One peer's final step.
pub(super) struct FinalStep<'a> {
    host: &'a PeerHost,
    active: &'a ActiveRun,
    site: Arc<SiteJobs>,
    /// The number of mixing steps in the run.
    last_step: u64,
    record: VoteRecord,
    /// Members that have finished with another model during a partition.
    finished_apart: BTreeSet<String>,
}

impl<'a> FinalStep<'a> {
    pub(super) fn open(
        host: &'a PeerHost,
        active: &'a ActiveRun,
        site: Arc<SiteJobs>,
        last_step: u64,
    ) -> Result<Self, WorkerError> {
        let record: VoteRecord = active.run.read(RECORD)?.unwrap_or_default();
        host.notices.publish(|notice| notice.progress.vote = record.vote.clone());
        Ok(Self { host, active, site, last_step, record, finished_apart: BTreeSet::new() })
    }

    /// Completes when this peer has stored the result and the others no longer need it.
    pub(super) async fn run(
        mut self,
        evaluator: Box<dyn Train>,
        stop: &CancellationToken,
    ) -> Result<(), WorkerError> {
        let (host, run) = (self.host, &self.active.run);
        let mut result = match run.read(RunResult::FILE)? {
            Some(result) => result,
            None => self.agree().await?,
        };
        self.active.shared.view().is_decided = true;
        let weights = load(run, result.model.digest)?;
        self.keep(&result, &weights)?;
        if self.record.vote.scores.is_none() {
            let scores =
                evaluate(Arc::clone(&self.site), self.active, evaluator, weights, stop.clone()).await;
            self.update_vote(|vote| vote.scores = Some(scores))?;
        }
        let deadline = Instant::now() + RETURN_TIMEOUT;
        if result.pooled.is_none() {
            result.pooled = Some(self.pool_scores(&result, deadline).await);
            self.annotate(&result)?;
        }
        self.update_vote(|vote| vote.is_done = true)?;
        let metrics = result
            .pooled
            .iter()
            .flat_map(|pooled| &pooled.metrics)
            .map(|(name, value)| format!("{name} {value:.4}"));
        tracing::info!(run = %run.id, digest = %result.model.digest, members = listed(result.model.members.keys()),
            pooled = metrics.collect::<Vec<_>>().join(", "), "the run has finished; `starling worker export` writes its final model");
        self.wait_for_members(deadline).await;
        run.write(RECORD, &self.record)?;
        if !self.record.awaited.is_empty() && host.settings.until_done {
            tracing::warn!(
                "the final model has not reached {}; start this peer again when they return",
                listed(&self.record.awaited)
            );
        }
        sleep(if result.model.older.is_empty() { LINGER } else { 3 * LINGER }).await;
        Ok(())
    }

    /// Stores and then publishes a change of this peer's vote.
    fn update_vote(&mut self, edit: impl FnOnce(&mut Vote)) -> Result<(), WorkerError> {
        let before = self.record.vote.clone();
        edit(&mut self.record.vote);
        if self.record.vote.promised != before.promised {
            self.record_receipt()?;
        }
        if self.record.vote != before {
            self.active.run.write(RECORD, &self.record)?;
            self.host.notices.publish(|notice| notice.progress.vote = self.record.vote.clone());
        }
        Ok(())
    }

    /// Writes the final model to the site's results and to `final_model`. The file is the same at every member.
    fn keep(&self, result: &RunResult, weights: &[f32]) -> Result<(), WorkerError> {
        let (run, spec) = (&self.active.run, &self.site.spec);
        let header = self.active.header.get().expect("the model is open");
        let values = ModelValues { weights, ..ModelValues::default() };
        let members: Vec<&String> = result.model.members.keys().collect();
        let mut notes = vec![
            ("members", serde_json::json!(members).to_string()),
            ("missing_members", serde_json::json!(result.model.missing).to_string()),
        ];
        notes.extend(spec.external().is_none().then(|| (RUN_FILE, spec.to_json())));
        let kept = lock(&self.site.results).keep_agreed(&run.id, spec, header, values, &notes);
        kept.map_err(|error| super::runs::unusable(&run.site.state_dir, error))?;
        if let Some(file) = &self.host.settings.final_model {
            write_model(file, files::SHARED, header, values, &notes)
                .map_err(|error| WorkerError::Model(format!("`final_model`: {error}")))?;
        }
        self.annotate(result)?;
        storage::remove_others(run, result.model.digest);
        Ok(())
    }

    fn annotate(&self, result: &RunResult) -> Result<(), WorkerError> {
        let run = &self.active.run;
        let metrics = result.pooled.as_ref().map(|pooled| pooled.metrics.clone()).unwrap_or_default();
        let own = result.seen_by(&self.host.name);
        let summary = own.summary(&self.site.spec);
        if result.pooled.is_some() {
            for warning in &summary.warnings {
                tracing::warn!(run = %run.id, code = warning.cause.name(), "{warning}");
            }
        }
        crate::results::SiteResults::new(&run.site.state_dir).keep_summary(&run.id, &summary);
        lock(&self.site.results).annotate(&run.id, own.warnings(&self.site.spec), metrics);
        run.write(RunResult::FILE, result)
    }

    /// Collects the scores of the model's members. One that cannot be reached is waited for until `deadline`.
    async fn pool_scores(&self, result: &RunResult, deadline: Instant) -> PooledMetrics {
        let withheld = |reason: &str| SiteScores::Withheld(reason.to_owned());
        let mut scores = BTreeMap::new();
        while scores.len() < result.model.members.len() {
            sleep(TICK).await;
            let notices = self.host.notices.in_run(&self.active.run.id);
            for name in result.model.members.keys() {
                let found = match notices.get(name) {
                    _ if *name == self.host.name => self.record.vote.scores.clone(),
                    _ if result.model.older.contains(name) => Some(withheld("it runs an older release")),
                    Some(notice) => notice.progress.vote.scores.clone(),
                    None => (Instant::now() > deadline).then(|| withheld("it could not be reached")),
                };
                if let Some(found) = found {
                    scores.entry(name.clone()).or_insert(found);
                }
            }
        }
        PooledMetrics::new(&scores)
    }

    /// Waits until the other members have the result. One that cannot be reached is waited for until `deadline`.
    async fn wait_for_members(&mut self, deadline: Instant) {
        let (notices, id) = (&self.host.notices, &self.active.run.id);
        loop {
            let together = notices.in_run(id);
            self.record.awaited.extend(
                together
                    .iter()
                    .filter(|(name, _)| self.active.shared.view().has_been_member(name))
                    .map(|(name, _)| name.clone()),
            );
            for (name, notice) in notices.others() {
                if if notice.current == *id {
                    notice.progress.vote.is_done
                } else {
                    notice.verdict(id) == Some(&Verdict::Finished)
                } {
                    self.record.awaited.remove(&name);
                }
            }
            self.record.awaited.retain(|name| {
                // A member is listed under its id until its name is known.
                let view = self.active.shared.view();
                !view.has_started() || view.has_been_member(name)
            });
            self.record.awaited.retain(|name| !notices.is_older(name));
            let is_working = |name| together.get(name).is_some_and(|notice| notice.progress.has_started);
            if self.record.awaited.iter().all(|name| !is_working(name) && Instant::now() > deadline) {
                return;
            }
            sleep(TICK).await;
        }
    }
}

/// Evaluates the final model for the site's own results, and returns what the policy lets the other members see.
async fn evaluate(
    site: Arc<SiteJobs>,
    active: &ActiveRun,
    mut evaluator: Box<dyn Train>,
    model: Arc<Vec<f32>>,
    stop: CancellationToken,
) -> SiteScores {
    let round = site.spec.rounds - 1;
    let permit = site.permit(round, JobKind::Evaluation);
    let measure = move || {
        let job = EvaluateJob { spec: Arc::clone(&site.spec), model, buffers: None };
        let report =
            &mut |_| if stop.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
        let scores = (site.spec.evaluation.every > 0)
            .then(|| crate::site::scores::measure(evaluator.as_mut(), &job, report))
            .transpose()?
            .map(|(scores, _)| scores);
        let failed = |why: &str| JobError::failed(DeclineReason::Data, why.to_owned());
        let scores = scores
            .filter(|scores| *scores != EvaluationResult::default())
            .ok_or_else(|| failed("it has no held-out scores"))?;
        if !scores.scores.loss_sum.is_finite() {
            return Err(failed("its held-out loss is not finite, so training has probably diverged"));
        }
        site.record_scores(round, &scores);
        site.disclosable_scores(scores)
    };
    let measured = spawn_blocking(measure).await.unwrap_or(Err(JobError::Cancelled));
    let sent = match (permit, measured) {
        (Err(refusal), _) => Err(refusal),
        (Ok(permit), Err(failure)) => Err(permit.disclose(failure).await),
        (Ok(permit), Ok((scores, contents))) => {
            let sums = SiteScores::from(&scores.shared);
            let report = message::current_report(&active.run.id, round, scores, false);
            permit.release(sums, PendingDisclosure::scores(&report), contents).await.map(Checked::into_inner)
        }
    };
    sent.unwrap_or_else(|reason| SiteScores::Withheld(reason.to_string()))
}
