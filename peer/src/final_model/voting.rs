//! Performs the steps of `agreement` until the run has a final model.

use super::{
    FinalStep, ReductionTree, RunResult,
    agreement::{Step, Vote, awaited, next_step},
    reduction::final_mean,
    result::{Contribution, FinalModel},
    storage,
};
use crate::{
    documents, downloads,
    host::listed,
    net::ConnectionKind,
    notices::{TICK, Verdict},
};
use proto::{
    digest::Digest,
    peers::peer_id,
    v1::{ModelRequest, PeerDocumentKind},
};
use site::WorkerError;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::sleep;

/// Why a step did not complete.
enum Setback {
    Fatal(WorkerError),
    /// The step is tried again, and the status shows this reason meanwhile.
    Retry(String),
}

impl From<WorkerError> for Setback {
    fn from(error: WorkerError) -> Self {
        Self::Fatal(error)
    }
}

impl From<String> for Setback {
    fn from(reason: String) -> Self {
        Self::Retry(reason)
    }
}

impl FinalStep<'_> {
    /// Waits until the members have agreed, and returns a result whose weights are stored.
    pub(super) async fn agree(&mut self) -> Result<RunResult, WorkerError> {
        let shared = &self.active.shared;
        loop {
            let members = shared.view().live.clone();
            let changed = async {
                while shared.view().live == members {
                    sleep(TICK).await;
                }
            };
            let stepped = tokio::select! {
                biased;
                stepped = self.step() => stepped,
                () = changed => continue,
            };
            shared.view().set_blocker("final model", None);
            match stepped {
                Ok(Some(result)) => return Ok(result),
                Ok(None) => sleep(TICK).await,
                Err(Setback::Fatal(error)) => return Err(error),
                Err(Setback::Retry(why)) => {
                    shared
                        .view()
                        .set_blocker("final model", Some(format!("the final model is delayed: {why}")));
                    sleep(5 * TICK).await;
                }
            }
        }
    }

    async fn step(&mut self) -> Result<Option<RunResult>, Setback> {
        let (host, run) = (self.host, &self.active.run);
        let (mut live, contribution, trained_last) = {
            let view = self.active.shared.view();
            (view.live.clone(), view.settled, view.trained_last)
        };
        if live.is_empty() {
            return Ok(None);
        }
        if let Some(result) = self.active.shared.view().summed.take() {
            self.record.awaited.extend(live.into_iter().filter(|name| *name != host.name));
            return Ok(Some(result));
        }
        if let Some(result) = self.learn().await? {
            return Ok(Some(result));
        }
        if run.spec.pipeline().is_peer_sum() {
            return Ok(None);
        }
        self.update_vote(|vote| (vote.contribution, vote.trained_last) = (contribution, trained_last))?;
        if contribution.is_none() {
            return Ok(None);
        }
        live.retain(|name| !self.finished_apart.contains(name));
        let notices = host.notices.in_run(&run.id);
        self.record.awaited.extend(live.iter().filter(|name| **name != host.name).cloned());
        let vote_of = |name: &String| notices.get(name).map_or_default(|notice| notice.progress.vote.clone());
        let mut votes: BTreeMap<String, Vote> =
            live.iter().map(|name| (name.clone(), vote_of(name))).collect();
        votes.insert(host.name.clone(), self.record.vote.clone());
        self.active.shared.view().set_wait("final model", "the final model", awaited(&host.name, &votes));
        let candidate = match next_step(&host.name, &votes, run.spec.required_updates()) {
            Step::Wait => None,
            Step::NoMajority(absent) => {
                return Err(format!(
                    "{} may have agreed on one without this peer; ask their owners to start them again",
                    listed(absent)
                )
                .into());
            }
            Step::Promise(ballot) => self.update_vote(|vote| vote.promised = Some(ballot)).map(|()| None)?,
            Step::Compute => Some(self.compute(&votes).await?),
            Step::Accept(holder, candidate) => {
                self.fetch(&holder, candidate.digest).await.map(|()| Some(candidate))?
            }
            Step::Decide(model) => {
                let trained_last =
                    votes.into_iter().filter(|(_, vote)| vote.trained_last).map(|(name, _)| name);
                return Ok(Some(RunResult::new(model, trained_last.collect())));
            }
        };
        if candidate.is_some() {
            self.update_vote(|vote| vote.accepted = vote.promised.clone().zip(candidate))?;
        }
        Ok(None)
    }

    /// Fetches the result from a member that has it. The result of a smaller side of a partition is not adopted.
    async fn learn(&mut self) -> Result<Option<RunResult>, Setback> {
        let (host, run) = (self.host, &self.active.run);
        let mut failure = None;
        for (name, notice) in host.notices.others() {
            let is_member = self.active.shared.view().has_been_member(&name);
            if !is_member
                || notice.verdict(&run.id) != Some(&Verdict::Finished)
                || self.finished_apart.contains(&name)
            {
                continue;
            }
            match documents::fetch::<RunResult>(host, &name, &run.id, PeerDocumentKind::Result).await {
                Err(why) => failure = Some(format!("`{name}` has not sent the result: {why}")),
                Ok(result) => {
                    let members = &result.model.members;
                    let left_out = self
                        .active
                        .shared
                        .view()
                        .present
                        .iter()
                        .filter(|name| !members.contains_key(*name))
                        .count();
                    if members.contains_key(&host.name)
                        || members.len() >= left_out.max(run.spec.required_updates())
                    {
                        return self.fetch(&name, result.model.digest).await.map(|()| Some(result));
                    }
                    tracing::warn!(
                        peer = name,
                        "this member has finished on the smaller side of a partition, with another model"
                    );
                    self.finished_apart.insert(name);
                }
            }
        }
        failure.map_or(Ok(None), |why| Err(why.into()))
    }

    /// Computes and stores a candidate.
    async fn compute(&mut self, votes: &BTreeMap<String, Vote>) -> Result<FinalModel, Setback> {
        let (host, active) = (self.host, self.active);
        let mut members: BTreeMap<String, Contribution> =
            votes.iter().filter_map(|(name, vote)| Some((name.clone(), vote.contribution?))).collect();
        let (root, names) = (host.name.clone(), members.keys().cloned().collect());
        let tree = active.inspect(move |machine| {
            ReductionTree::new(&root, &names, |from, to| machine.may_send(peer_id(from), peer_id(to)))
        });
        let tree = tree.await.map_err(|status| status.message().to_owned())?;
        members.retain(|name, _| *name == host.name || tree.0.contains_key(name));
        if members.len() < active.run.spec.required_updates() {
            return Err(format!(
                "the graph's remaining edges connect only {}, which is below `cohort.min_updates`",
                listed(members.keys())
            )
            .into());
        }
        tracing::info!(members = members.len(), "computing the final model");
        let (weights, mass, outliers) = final_mean(host, active, &tree).await?;
        let digest = storage::store(&active.run, &weights)?;
        let mut invited = host.network.listed_peers().unwrap_or_default();
        invited.extend(
            host.notices
                .others()
                .into_iter()
                .filter(|(_, notice)| notice.verdict(&active.run.id).is_some())
                .map(|(name, _)| name),
        );
        let view = active.shared.view();
        let graph_problem = view.warnings.get("graph").cloned();
        let missing = view
            .live
            .union(&view.departed)
            .chain(&invited)
            .filter(|name| !members.contains_key(*name))
            .cloned()
            .collect();
        Ok(FinalModel { digest, mass, members, missing, older: BTreeSet::new(), outliers, graph_problem })
    }

    /// Downloads and stores a candidate's weights, unless they are here already.
    async fn fetch(&mut self, holder: &str, digest: Digest) -> Result<(), Setback> {
        let run = &self.active.run;
        if storage::load(run, digest).is_ok() {
            return Ok(());
        }
        self.record_receipt()?;
        let request = ModelRequest {
            run: run.id.to_string(),
            is_final: true,
            digest: digest.0.to_vec(),
            ..ModelRequest::default()
        };
        let fetched = downloads::fetch(
            self.host.client(holder, ConnectionKind::Vectors)?,
            request,
            self.active.shared.parameters(),
            None,
        )
        .await;
        let (weights, _) = fetched.map_err(|why| format!("`{holder}`: {why}"))?;
        if Digest::hash_vector(&weights) != digest {
            return Err(format!("`{holder}` has sent another model").into());
        }
        Ok(storage::store(run, &weights).map(drop)?)
    }

    /// Records, for pairwise privacy, that this peer is about to see a vector that depends on every member's rounds.
    pub(super) fn record_receipt(&self) -> Result<(), WorkerError> {
        self.active.shared.record_receipt(|receipts| receipts.record_sponsor(self.last_step))
    }
}
