//! Pools the scores of the members' own models during a gossip run, if the run file has `evaluation.share_scores`.
//!
//! Gossip has no common model before the end, and its members need not be in the same round. Each member therefore publishes
//! its whole series in its notice, and no round waits for a score. A long run shares only some of its evaluations, which
//! bounds the size of a notice.

use super::result::{PooledMetrics, SiteScores};
use crate::{
    host::{ActiveRun, PeerHost},
    runs::KnownRun,
    serve::SharedPeerState,
    site_trainer::SiteJobs,
};
use algorithms::evaluation::{ACCURACY, LOSS, Metric};
use proto::{digest::Digest, event::RoundMetrics};
use serde::{Deserialize, Serialize};
use site::{JobError, WorkerError, admission::JobKind, gateway::PendingDisclosure, message};
use spec::RunSpec;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use summary::OwnModelScores;
use training::{EvaluationResult, EvaluationScores};

const FILE: &str = "round-scores.json";
/// The name under which the training loss is pooled.
const TRAIN_LOSS: &str = "train_loss";
/// The first evaluations are all shared, because the best round of an overfitted model is often among them.
const FIRST_EVALUATIONS: u64 = 8;
/// The number of shared evaluations that are spread over the whole run.
const SPREAD_EVALUATIONS: u64 = 24;

/// One member's released scores, in the order of their rounds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RoundScores(Vec<(u64, SiteScores)>);

impl RoundScores {
    fn last_round(&self) -> Option<u64> {
        self.0.last().map(|(round, _)| *round)
    }
}

/// Returns the last round up to `round` whose scores are due to be shared.
fn last_shared_round(spec: &RunSpec, round: u64) -> Option<u64> {
    if round + 1 >= spec.rounds {
        return Some(round);
    }
    let every = spec.evaluation.every.max(1);
    let (done, stride) = ((round + 1) / every, (spec.rounds / every).div_ceil(SPREAD_EVALUATIONS).max(1));
    (done.min(FIRST_EVALUATIONS).max(done - done % stride) * every).checked_sub(1)
}

/// Releases this site's scores to the members.
pub(crate) struct ScoreSharing {
    name: String,
    run: Arc<KnownRun>,
    site: Arc<SiteJobs>,
    shared: Arc<SharedPeerState>,
}

impl ScoreSharing {
    /// Reads the scores that the peer `name` has released so far. Returns `None` if the run shares none.
    pub(crate) fn open(
        active: &ActiveRun,
        site: &Arc<SiteJobs>,
        name: &str,
    ) -> Result<Option<Self>, WorkerError> {
        if !spec::peer_sum::shares_scores(&site.spec) || site.spec.pipeline().is_private() {
            return Ok(None);
        }
        let (name, run, shared) = (name.to_owned(), Arc::clone(&active.run), Arc::clone(&active.shared));
        let released = run.read(FILE)?.unwrap_or_default();
        shared.view().round_scores.insert(name.clone(), released);
        Ok(Some(Self { name, run, site: Arc::clone(site), shared }))
    }

    /// Releases the scores of this peer's model after `round`, if they are due and the policy allows it. A slow peer skips
    /// rounds, so its next evaluation replaces one that it has missed.
    pub(crate) fn release(&self, round: u64, scores: EvaluationResult, train_loss: Option<f64>) {
        let (mut released, is_quarantined) = {
            let view = self.shared.view();
            (view.round_scores.get(&self.name).cloned().unwrap_or_default(), view.trainer.is_quarantined)
        };
        let is_due = last_shared_round(&self.site.spec, round) > released.last_round();
        if !is_due || is_quarantined || !scores.scores.loss_sum.is_finite() {
            return;
        }
        match self.disclose(round, scores, train_loss) {
            Ok(sums) => released.0.push((round, sums)),
            Err(reason) => return tracing::debug!(round, %reason, "the scores stay at this site"),
        }
        if let Err(error) = self.run.write(FILE, &released) {
            tracing::warn!(%error, "the shared scores were not stored");
        }
        self.shared.view().round_scores.insert(self.name.clone(), released);
    }

    fn disclose(
        &self,
        round: u64,
        result: EvaluationResult,
        train_loss: Option<f64>,
    ) -> Result<SiteScores, JobError> {
        let permit = self.site.permit(round, JobKind::Evaluation)?;
        let EvaluationResult { scores, metrics } = result;
        let EvaluationScores { predictions, correct, loss_sum } = scores;
        let mut metrics = metrics.with_totals(predictions, correct, loss_sum);
        // Only what the checks of progress read is sent.
        metrics.take_scores();
        metrics.retain(|name| [LOSS, ACCURACY, "r2"].contains(&name));
        if let Some(loss) = train_loss.filter(|loss| loss.is_finite() && predictions > 0) {
            metrics.insert_or_omit(TRAIN_LOSS, Metric::new(loss * predictions as f64, predictions as f64));
        }
        let (allowed, contents) = self.site.disclosable_scores(EvaluationResult { scores, metrics })?;
        let sums = SiteScores::from(&allowed.shared);
        let report = message::report(&self.run.id, round, allowed, false);
        Ok(permit.release_blocking(sums, PendingDisclosure::scores(&report), contents)?.into_inner())
    }
}

/// Publishes this peer's scores and keeps those of the other members. Logs a round once all members have reached it.
pub(crate) fn exchange_round_scores(host: &PeerHost, active: &ActiveRun) {
    let Some(own) = active.shared.view().round_scores.get(&host.name).cloned() else { return };
    host.notices.publish(|notice| notice.progress.round_scores = own);
    let notices = host.notices.in_run(&active.run.id);
    let mut view = active.shared.view();
    for (name, notice) in notices {
        let theirs = &notice.progress.round_scores;
        let known = view.round_scores.get(&name).and_then(RoundScores::last_round);
        if view.has_been_member(&name) && theirs.last_round() > known {
            view.round_scores.insert(name, theirs.clone());
        }
    }
    let reached = view.live.iter().map(|name| view.round_scores.get(name)?.last_round()).min().flatten();
    if reached > view.logged_scores {
        view.logged_scores = reached;
        if let Some(PooledRound { round, metrics, .. }) =
            reached.and_then(|round| pool_round(&view.round_scores, view.live.iter(), round))
        {
            let pooled: Vec<String> =
                metrics.iter().map(|(name, value)| format!("{name} {value:.4}")).collect();
            tracing::info!(round, pooled = pooled.join(", "), "scores of the members' own models");
        }
    }
}

/// The scores of each member's own model on its own held-out records, pooled over the members.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct PooledRound {
    round: u64,
    predictions: u64,
    metrics: BTreeMap<String, f64>,
    /// Whether every member was evaluated in this very round.
    is_simultaneous: bool,
}

impl PooledRound {
    /// Returns the record that the checks of a summary read.
    pub(super) fn line(&self) -> RoundMetrics {
        let mut others = self.metrics.clone();
        RoundMetrics {
            train_loss: others.remove(TRAIN_LOSS),
            federated_loss: others.remove(LOSS),
            federated_accuracy: others.remove(ACCURACY),
            eval_metrics: others,
            ..RoundMetrics::new(self.round, Digest([0; 32]))
        }
    }

    /// Pairs this loss with that of the final model, if this is the last round and both cover the same records.
    pub(super) fn compared_with(&self, last: &PooledMetrics, spec: &RunSpec) -> Option<OwnModelScores> {
        let is_comparable =
            self.is_simultaneous && self.round + 1 == spec.rounds && self.predictions == last.predictions;
        let (own_loss, final_loss) = (*self.metrics.get(LOSS)?, *last.metrics.get(LOSS)?);
        is_comparable.then_some(OwnModelScores { own_loss, final_loss, rows: self.predictions })
    }
}

/// Pools each site's latest scores up to `round`. Returns `None` unless every site has some.
fn pool_round<'a>(
    scores: &BTreeMap<String, RoundScores>,
    sites: impl Iterator<Item = &'a String>,
    round: u64,
) -> Option<PooledRound> {
    let (mut sums, mut is_simultaneous) = (BTreeMap::new(), true);
    for site in sites {
        let (evaluated, latest) = scores.get(site)?.0.iter().rfind(|(evaluated, _)| *evaluated <= round)?;
        is_simultaneous &= *evaluated == round;
        sums.insert(site.clone(), latest.clone());
    }
    let PooledMetrics { predictions, mut metrics, .. } = PooledMetrics::new(&sums);
    metrics.retain(|_, value| value.is_finite());
    Some(PooledRound { round, predictions, metrics, is_simultaneous })
}

/// Pools the rounds that all of `sites` cover, so that a change of the scores is never due to a change of the sites.
pub(super) fn pool(scores: &BTreeMap<String, RoundScores>, sites: &BTreeSet<String>) -> Vec<PooledRound> {
    let series = sites.iter().filter_map(|site| scores.get(site));
    let rounds: BTreeSet<u64> = series.flat_map(|series| &series.0).map(|(round, _)| *round).collect();
    rounds.into_iter().filter_map(|round| pool_round(scores, sites.iter(), round)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_run_shares_its_first_and_last_evaluations_and_a_few_between() {
        let shared = |rounds: u64, every: u64| {
            let keys = format!(
                "name='r'\nrounds={rounds}\nmodel.kind='linear'\ndata.name='d'\nevaluation.every={every}"
            );
            let spec = RunSpec::from_toml(&keys).unwrap();
            (0..rounds).filter(|round| last_shared_round(&spec, *round) == Some(*round)).collect::<Vec<_>>()
        };
        assert_eq!(shared(10, 4), [3, 7, 9]);
        let long = shared(24_000, 1);
        assert_eq!((&long[6..10], long.len(), long[31]), (&[6, 7, 999, 1_999][..], 32, 23_999));
    }

    #[test]
    fn every_pooled_round_covers_the_same_sites() {
        let series = |predictions: u64, losses: &[(u64, f64)]| {
            let sums =
                |loss: f64| EvaluationScores { predictions, correct: 0, loss_sum: loss * predictions as f64 };
            RoundScores(
                losses
                    .iter()
                    .map(|(round, loss)| (*round, (&EvaluationResult::from(sums(*loss))).into()))
                    .collect(),
            )
        };
        let fast = series(30, &[(0, 9.0), (1, 1.0), (2, 2.0), (3, 3.0)]);
        let scores = BTreeMap::from([
            ("fast".to_owned(), fast),
            ("slow".to_owned(), series(10, &[(1, 5.0), (3, 7.0)])),
        ]);
        let pooled = pool(&scores, &scores.keys().cloned().collect());
        let found: Vec<_> =
            pooled.iter().map(|it| (it.round, it.metrics[LOSS], it.is_simultaneous)).collect();
        assert_eq!(found, [(1, 2.0, true), (2, 2.75, false), (3, 4.0, true)]);
    }
}
