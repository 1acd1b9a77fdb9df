//! The final step of a run: the members average their last models, agree on the result, and pool its metrics.
//!
//! `agreement` has the rules, `voting` performs them, and `reduction` computes the mean. The step runs next to the
//! gossip node, which keeps the membership up to date. In a run with exact sums, the members have agreed already.

mod agreement;
mod evaluation;
mod model_file;
mod reduction;
mod result;
mod round_scores;
mod storage;
mod verdict;
mod voting;

pub(crate) use agreement::Vote;
pub(crate) use evaluation::round_scores;
pub(crate) use gossip::sum::ReductionTree;
pub(crate) use model_file::restore;
pub(crate) use reduction::reduce;
pub(crate) use result::{Contribution, PooledMetrics, RunResult, SiteScores, SumOutcome};
pub(crate) use round_scores::{RoundScores, ScoreSharing, exchange_round_scores};
pub(crate) use storage::{load, load_final, load_header, store};

use super::{
    host::{ActiveRun, PeerHost, listed},
    notices::{TICK, Verdict},
    reachability::SILENCE_TIMEOUT,
    schema_negotiation::AgreedSchema,
    site_trainer::SiteJobs,
};
use causes::{Code, Note};
use platform::sync::lock;
use proto::model_file::ModelValues;
use serde::{Deserialize, Serialize};
use site::{WorkerError, results::SiteResults};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use training::Train;
use verdict::{Observations, released_warnings};

const RECORD: &str = "vote.json";
/// Time for the last notice to reach the other members.
const LINGER: Duration = Duration::from_secs(1);

/// The durable state of the final step.
#[derive(Debug, Default, Serialize, Deserialize)]
struct VoteRecord {
    vote: Vote,
    /// The members that have not confirmed that they have the result.
    awaited: BTreeSet<String>,
    /// Whether the final model's loss on this site's rows is not finite.
    #[serde(default)]
    has_diverged: bool,
}

/// One peer's final step.
pub(crate) struct FinalStep<'a> {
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
    pub(crate) fn open(
        host: &'a PeerHost,
        active: &'a ActiveRun,
        site: Arc<SiteJobs>,
        last_step: u64,
    ) -> Result<Self, WorkerError> {
        let record: VoteRecord = active.run.read(RECORD)?.unwrap_or_default();
        host.notices.publish(|notice| notice.progress.vote = record.vote.clone());
        Ok(Self { host, active, site, last_step, record, finished_apart: BTreeSet::new() })
    }

    /// Performs the step and closes the run. It completes only for a peer with `until_done`.
    pub(crate) async fn finish(
        mut self,
        evaluator: Box<dyn Train>,
        stop: &CancellationToken,
    ) -> Result<(), WorkerError> {
        self.run(evaluator, stop).await?;
        self.site.release_budget();
        self.active.shared.view().is_closed = true;
        if !self.host.settings.until_done {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    /// Completes when this peer has stored the result and the others no longer need it.
    async fn run(&mut self, evaluator: Box<dyn Train>, stop: &CancellationToken) -> Result<(), WorkerError> {
        let (host, run) = (self.host, &self.active.run);
        let (stored, had_header) = (run.read(RunResult::FILE)?, load_header(run).is_some());
        if !had_header {
            storage::store_header(run, self.active.header.get().expect("the model is open"))?;
        }
        let mut result = match stored {
            Some(result) if had_header => result,
            Some(result) => restore(host, run).map(|()| result)?,
            None => {
                let agreed = self.agree().await?;
                self.keep(agreed)?
            }
        };
        self.active.shared.view().is_decided = true;
        // A notice with the final scores must also have those of the last round.
        exchange_round_scores(host, self.active);
        if self.record.vote.scores.is_none() {
            let weights = load(run, result.model.digest)?;
            let (site, round) = (Arc::clone(&self.site), result.round(&run.spec));
            let scores;
            (scores, self.record.has_diverged) =
                evaluation::evaluate(site, self.active, evaluator, round, weights, stop.clone()).await;
            self.update_vote(|vote| vote.scores = Some(scores))?;
        }
        // A member that has disappeared may return until then, and still find the others.
        let deadline = Instant::now() + SILENCE_TIMEOUT.max(Duration::from_secs(run.spec.cohort.rejoin_s));
        if result.pooled.is_none() {
            let pooled = self.pool_scores(&result, deadline).await?;
            let metrics: Vec<String> =
                pooled.metrics.iter().map(|(name, value)| format!("{name} {value:.4}")).collect();
            exchange_round_scores(host, self.active);
            result.pooled_rounds = round_scores::pool(&self.active.shared.view().round_scores, &pooled.sites);
            result.pooled = Some(pooled);
            self.annotate(&result)?;
            tracing::info!(run = %run.id, digest = %result.model.digest, round = result.round(&run.spec), members = listed(result.model.members.keys()), pooled = metrics.join(", "), "the run has finished; `starling worker export` writes its final model");
        }
        self.update_vote(|vote| vote.is_done = true)?;
        self.wait_for_members(deadline).await;
        self.active.shared.view().waits.clear();
        run.write(RECORD, &self.record)?;
        if !self.record.awaited.is_empty() && host.settings.until_done {
            tracing::warn!(
                "the final model has not reached {}; start this peer again when they return",
                listed(&self.record.awaited)
            );
        }
        sleep(LINGER).await;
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

    /// Writes the final model to the site's results and to `final_model`, and then the result, which finishes the run. The
    /// file is the same at every member.
    fn keep(&self, mut result: RunResult) -> Result<RunResult, WorkerError> {
        let (run, spec) = (&self.active.run, &self.site.spec);
        result.stuck.extend(self.active.shared.view().stuck_members(&self.host.name).cloned());
        let open = self.active.header.get().expect("the model is open");
        let header = &proto::v1::ExportHeader { round: Some(result.round(spec)), ..open.clone() };
        if header != open {
            storage::store_header(run, header)?;
        }
        let weights = load(run, result.model.digest)?;
        let values = ModelValues { weights: &weights, ..ModelValues::default() };
        let kept = lock(&self.site.results).keep_agreed(
            &run.id,
            spec,
            header,
            values,
            &model_file::notes(spec, &result),
        );
        kept.map_err(|error| super::runs::unusable(&run.site.state_dir, error))?;
        model_file::write(self.host, run, &result)?;
        self.annotate(&result)?;
        storage::remove_others(run, result.model.digest);
        Ok(result)
    }

    /// Stores the result, and adds to the site's own results what only its owner may see.
    fn annotate(&self, result: &RunResult) -> Result<(), WorkerError> {
        let (run, spec) = (&self.active.run, &self.site.spec);
        let notices = self.host.notices.in_run(&run.id);
        let mut observed = {
            let mut view = self.active.shared.view();
            view.receive_facts(&notices);
            let mut notes: Vec<Note> = view.schema.iter().flat_map(AgreedSchema::notes).collect();
            notes.extend(view.own_notes.iter().cloned());
            Observations {
                sites: view.site_facts.clone(),
                notes,
                is_schema_negotiated: view.schema.as_ref().is_some_and(|schema| schema.is_compared),
                compared: view.schema.iter().flat_map(|schema| schema.founders.clone()).collect(),
            }
        };
        if self.record.has_diverged {
            let text = "training has diverged: the final model's loss on this site's held-out records is not finite; lower `local.lr`";
            observed.notes.push(Note::warning(Code::Diverged, text));
        }
        let shared = result.summary(spec, &self.host.name, summary::Reader::Peer(&self.host.name), observed);
        let results = SiteResults::new(&run.site.state_dir);
        results.keep_summary(&run.id, &shared);
        let summary = results.summary_by_id(&run.id).unwrap_or(shared);
        if let Some(pooled) = &result.pooled {
            results.keep_evaluation(&run.id, &pooled.evaluation_with_curves());
            for warning in &summary.warnings {
                tracing::warn!(run = %run.id, code = warning.cause.name(), "{warning}");
            }
        }
        let metrics = result.pooled.as_ref().map_or_default(|pooled| pooled.metrics.clone());
        lock(&self.site.results).annotate(&run.id, released_warnings(&summary), metrics);
        run.write(RunResult::FILE, result)
    }

    /// Collects the scores of the model's members. One that cannot be reached is waited for until `deadline`.
    async fn pool_scores(&self, result: &RunResult, deadline: Instant) -> Result<PooledMetrics, WorkerError> {
        let withheld = |reason: &str| SiteScores::Withheld(reason.to_owned());
        let mut scores = BTreeMap::new();
        while scores.len() < result.model.members.len() {
            sleep(TICK).await;
            let notices = self.host.notices.in_run(&self.active.run.id);
            for name in result.model.members.keys() {
                let found = match notices.get(name) {
                    _ if *name == self.host.name => self.record.vote.scores.clone(),
                    Some(notice) => notice.progress.vote.scores.clone(),
                    None => (Instant::now() > deadline).then(|| withheld("it could not be reached")),
                };
                if let Some(found) = found {
                    scores.entry(name.clone()).or_insert(found);
                }
            }
            let awaited = result.model.members.keys().filter(|name| !scores.contains_key(*name));
            self.active.shared.view().set_wait("final model", "the evaluation of the final model", awaited);
        }
        if let Some(noised) = result.sum.as_ref().and_then(|sum| sum.noised_scores.clone()) {
            return Ok(noised);
        }
        Ok(PooledMetrics::for_run(
            &scores,
            self.site.noised_totals(self.active.shared.parameters())?.as_ref(),
        ))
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
            let is_working =
                |name: &String| together.get(name).is_some_and(|notice| notice.progress.has_started);
            self.active.shared.view().set_wait("final model", "the end of the run", &self.record.awaited);
            if self.record.awaited.iter().all(|name| !is_working(name) && Instant::now() > deadline) {
                return;
            }
            sleep(TICK).await;
        }
    }
}
