//! What a member of a run with exact sums tells its owner: its status, its metrics, and what it waits for.

use super::{
    progress::Progress,
    rounds::{RunState, SumRounds},
};
use crate::{
    final_model::{RunResult, SumOutcome},
    host::{ActiveRun, PeerHost, listed},
};
use causes::{Code, Note};
use gossip::sum::{Fetch, Names, SumMachine};
use platform::files;
use proto::{digest::Digest, v1};
use serde_json::{Value, json};
use site::json_lines;
use spec::RunSpec;
use std::{path::PathBuf, sync::atomic::Ordering::Relaxed};
use tokio::time::Instant;

/// Copies the members and the obstacles to the run's view. `reached` has the other members that answer.
pub(super) fn publish_view(machine: &SumMachine<SumRounds>, active: &ActiveRun, me: &str, reached: &Names) {
    let (spec, mut view) = (&active.run.spec, active.shared.view());
    let Some(replica) = machine.replica() else { return };
    let (progress, members) = (&replica.state.progress, machine.view().map(gossip::sum::View::members));
    let present = machine.present();
    view.live = members.clone().unwrap_or_else(|| replica.roster.clone());
    view.live.insert(me.to_owned());
    let known = replica.roster.iter().chain(progress.contributions.keys());
    view.departed = known.filter(|name| !view.live.contains(*name)).cloned().collect();
    view.present = view.live.iter().filter(|name| *name == me || reached.contains(*name)).cloned().collect();
    let quorum = spec.required_updates().max(replica.roster.len() / 2 + 1);
    let unreachable = listed(view.live.difference(&view.present));
    let blocker = if present.len() < quorum {
        Some(format!(
            "paused below the quorum: the run needs {quorum} members (a majority, and `cohort.min_updates`), but only {} can be \
             reached; waiting for {} (`starling worker refuse RUN_ID` gives up the run)",
            listed(&present),
            awaited_members(&replica.roster, &present)
        ))
    } else if !unreachable.is_empty() {
        Some(format!("{unreachable} cannot be reached; the others wait for `cohort.rejoin_s`"))
    } else if members.is_none() {
        Some(
            "the members are regrouping; if this lasts, the graph's remaining edges connect too few of them"
                .to_owned(),
        )
    } else {
        progress.is_repeating.then(|| too_few_updates(spec, progress))
    };
    view.set_blocker("members", blocker);
    let departed =
        (!view.departed.is_empty() && machine.final_state().is_none()).then(|| listed(&view.departed));
    view.set_warning("members", departed.map(|names| format!("the run continues without {names}")));
    let own = progress.absent.get(me).map(|absence| absence.message().text);
    view.set_warning("vetting", own.map(|why| format!("this peer had no update in the last round: {why}")));
    let wanted = machine.wanted();
    let children = || wanted.iter().filter(|(_, fetch)| matches!(fetch, Fetch::Part(..)));
    let awaited: Vec<&str> = match (machine.task(), children().next()) {
        (Some(_), _) => vec![me],
        (_, Some(_)) => children().map(|(name, _)| name.as_str()).collect(),
        _ => wanted.iter().map(|(name, _)| name.as_str()).collect(),
    };
    view.set_wait("round", &format!("round {}", progress.round), awaited);
}

/// The roster lacks the members that have left, so all of it can be present without a quorum.
fn awaited_members(roster: &Names, present: &Names) -> String {
    if roster.is_subset(present) { "a peer to join".to_owned() } else { listed(roster.difference(present)) }
}

fn too_few_updates(spec: &RunSpec, progress: &Progress) -> String {
    let causes: Vec<String> = progress
        .absent
        .iter()
        .map(|(name, absence)| format!("`{name}`: {}", absence.message().text))
        .collect();
    format!(
        "round {} has fewer than the {} updates of `cohort.min_updates` ({})",
        progress.round,
        spec.required_updates(),
        causes.join("; ")
    )
}

/// Builds the status reply. `metrics` is the latest record that the caller may see.
pub(super) fn status(
    machine: &SumMachine<SumRounds>,
    host: &PeerHost,
    active: &ActiveRun,
    metrics: Option<Value>,
) -> v1::PeerStatusReply {
    let (spec, view) = (&active.run.spec, active.shared.view());
    let phase = match (machine.final_state(), machine.task()) {
        (Some(_), _) => "finished",
        (_, Some(_)) => "training",
        _ => "waiting",
    };
    let summary = |name: &String| v1::PeerSummary {
        name: name.clone(),
        address: if *name == host.name {
            host.network.address.to_string()
        } else {
            host.notices.address_of(name).unwrap_or_default()
        },
        member: None,
        live: view.live.contains(name),
        reachable: view.present.contains(name),
    };
    v1::PeerStatusReply {
        name: host.name.clone(),
        run: spec.name.clone(),
        phase: phase.to_owned(),
        round: machine.replica().map_or(0, |replica| replica.state.progress.round),
        rounds: spec.rounds,
        epoch: machine.promised().number,
        members: view.live.union(&view.departed).map(summary).collect(),
        // Every member holds the same model, so each has the same weight in a mean of them.
        w: 1.0,
        holding: 1.0,
        account: 1.0,
        balanced: true,
        metrics: metrics.map_or_default(|line| line.to_string()),
        ..v1::PeerStatusReply::default()
    }
}

/// Describes the run's last state, whose delivered model has this digest. `listed` has the peers that should have joined.
pub(super) fn result(spec: &RunSpec, state: &RunState, digest: Digest, listed: &Names) -> RunResult {
    let progress = &state.progress;
    let (round, mut participation) = (progress.delivered_round(), progress.participation.clone());
    for name in listed.iter().filter(|name| !progress.contributions.contains_key(*name)) {
        participation.expect_absent(name);
    }
    let mut notes = Vec::new();
    notes.extend(
        progress.has_given_up.then(|| Note::warning(Code::EndedEarly, too_few_updates(spec, progress))),
    );
    if let Some(best) =
        spec.evaluation.best.as_ref().filter(|_| round.is_some() && !progress.has_best_round())
    {
        let text = format!(
            "no round has a pooled `{}` for `evaluation.best`, so this is the last round's model",
            best.metric
        );
        notes.push(Note::warning(Code::ScoresIncomplete, text));
    }
    let outcome = SumOutcome {
        round,
        selected: progress.selected(spec),
        ended_after: progress.has_given_up.then_some(progress.round),
        lines: progress.lines.iter().filter(|line| Some(line.round) <= round).cloned().collect(),
        has_small_pool: !progress.small_pools.is_empty(),
        participation,
        notes,
        noised_scores: progress.noised_scores.clone(),
    };
    let (members, missing): (Vec<_>, Vec<_>) =
        progress.contributions.clone().into_iter().partition(|(name, _)| progress.members.contains(name));
    let missing = missing.into_iter().map(|(name, _)| name).collect();
    RunResult::from_sum(digest, members.into_iter().collect(), missing, outcome)
}

/// Appends a record to `metrics.jsonl` for each round that this member completes. Its scores are pooled.
pub(super) struct MetricsLog {
    path: PathBuf,
    /// The first round without a record.
    next: u64,
    since: Instant,
    /// The last record, and whether a figure in it covers only one or two sites.
    last: Option<(Value, bool)>,
}

impl MetricsLog {
    pub(super) fn new(path: PathBuf, stored: Option<&Progress>) -> Self {
        Self { path, next: stored.map_or(0, Self::complete_rounds), since: Instant::now(), last: None }
    }

    fn complete_rounds(progress: &Progress) -> u64 {
        progress.round.saturating_sub(progress.is_unevaluated.into())
    }

    /// Writes the rounds that `progress` has completed. A copied state, whose rounds this member has missed, adds none.
    pub(super) fn record(&mut self, progress: &Progress, epoch: u64, is_copy: bool, active: &ActiveRun) {
        let rounds = self.next..Self::complete_rounds(progress);
        self.next = rounds.end;
        for line in progress.lines.iter().filter(|line| rounds.contains(&line.round) && !is_copy) {
            let traffic =
                active.shared.sum.get().map(|own| [&own.sent, &own.received].map(|it| it.swap(0, Relaxed)));
            let [sent, received] = traffic.unwrap_or_default();
            let seconds = std::mem::replace(&mut self.since, Instant::now()).elapsed().as_secs_f64();
            let record = json!({
                "round": line.round, "seconds": seconds, "epoch": epoch, "members": line.participants,
                "train_loss": line.train_loss, "eval_loss": line.federated_loss, "eval_accuracy": line.federated_accuracy,
                "eval_metrics": line.eval_metrics, "bytes_sent": sent, "bytes_received": received,
                "epsilon": active.shared.view().spent.map(|spent| spent.epsilon), "model_digest": line.model_digest,
            });
            if let Err(error) = json_lines::append(&self.path, files::SHARED, &record) {
                tracing::warn!(file = %self.path.display(), %error, "the round's metrics were not written");
            }
            tracing::info!(round = line.round, of = active.run.spec.rounds, "round done");
            self.last = Some((record, progress.small_pools.contains(&line.round)));
        }
    }

    /// Returns the last record. The scores of one or two sites could reveal a site's own, so only the owner gets them.
    pub(super) fn last(&self, is_owner: bool, tells_scores: bool) -> Option<Value> {
        let (mut record, has_small_pool) = self.last.clone()?;
        if !(is_owner || tells_scores && !has_small_pool) {
            let is_score = |key: &String| key == "train_loss" || key.starts_with("eval_");
            record.as_object_mut()?.retain(|key, _| !is_score(key));
        }
        Some(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paused_run_always_says_for_whom_it_waits() {
        let (one, two) = (Names::from(["a".to_owned()]), Names::from(["a".to_owned(), "b".to_owned()]));
        assert_eq!([awaited_members(&one, &one), awaited_members(&two, &one)], ["a peer to join", "`b`"]);
    }
}
