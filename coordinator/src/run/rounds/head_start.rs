//! Overlaps a federated evaluation with the next round, by sending that round's assignments right after the requests.
//!
//! The state machine knows nothing of this. It opens the round when the evaluation has ended, and until then an early upload
//! waits for its answer. Deadlines, events and models are therefore the same as without a head start. If the round does not
//! open as expected, the job is abandoned.

use super::hints::takes_hints;
use crate::{
    machine::{RunPhase, UploadDecision},
    run::{actor::RunActor, messages},
};
use proto::v1::{Abandon, AbandonReason, coordinator_message::Body};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::oneshot;

/// The workers that train the next round before it has opened.
#[derive(Debug, Default)]
pub(crate) struct HeadStarts {
    workers: BTreeSet<String>,
    /// Their requests to upload.
    waiting: BTreeMap<String, oneshot::Sender<UploadDecision>>,
}

impl HeadStarts {
    /// Returns whether the worker has its assignment already. Call when the machine assigns it.
    pub(crate) fn take(&mut self, worker: &str) -> bool {
        self.workers.remove(worker)
    }
}

/// Returns whether each round follows its evaluation with all workers, and costs nothing if it is abandoned. A personalised
/// model is left out, because a repeated evaluation could see the next round's training.
fn is_allowed(actor: &RunActor) -> bool {
    let (rules, pipeline) = (actor.machine.rules(), actor.shared.plan.pipeline());
    let is_plain = !pipeline.is_private() && !pipeline.is_masked() && !pipeline.is_asynchronous();
    let takes_all =
        rules.size.is_none() && rules.fraction.is_none_or(|share| share >= 1.0) && rules.sampler.is_none();
    let may_stop = rules.criteria.as_ref().is_some_and(|criteria| criteria.stop.is_some());
    rules.federated_every > 0
        && (1..rules.rounds).contains(&actor.machine.round())
        && is_plain
        && takes_all
        && !may_stop
        && actor.shared.spec.personal.is_none()
        && !actor.has_query_costs()
}

/// Sends the next round's assignments to the last round's workers, if an evaluation has just started.
pub(crate) fn begin(actor: &mut RunActor) {
    let is_due =
        *actor.machine.phase() == RunPhase::Evaluating && !actor.machine.is_paused() && is_allowed(actor);
    // A waiting upload occupies its worker. With a second run, two workers could wait for each other's evaluation.
    if !is_due || actor.parts.fleet.active_runs().len() > 1 {
        return;
    }
    let (round, deadline_ms) = (actor.machine.round(), actor.machine.rules().deadline_ms);
    let is_expected = |worker: &&String| actor.machine.committed().get(*worker) == Some(&(round - 1));
    let workers =
        actor.machine.eligible_connected().filter(is_expected).filter(|worker| takes_hints(actor, worker));
    for worker in workers.cloned().collect::<Vec<_>>() {
        let assignment =
            messages::assignment(&actor.shared, &actor.record, round, Some(round - 1), deadline_ms);
        actor.send(&worker, Body::Assignment(assignment));
        actor.head_starts.workers.insert(worker);
    }
}

/// Answers a request to upload, or keeps it until the round opens.
pub(crate) fn offer(
    actor: &mut RunActor,
    worker: String,
    round: u64,
    reply: oneshot::Sender<UploadDecision>,
) {
    if round == actor.machine.round() && actor.head_starts.workers.contains(&worker) {
        actor.head_starts.waiting.insert(worker, reply);
    } else if !is_outdated_head_start(actor, &worker, round) {
        let _ = reply.send(actor.machine.offer(&worker, round));
    }
}

/// Returns whether an upload has crossed the message that abandons its job. It is no fault, so it gets no verdict.
fn is_outdated_head_start(actor: &RunActor, worker: &str, round: u64) -> bool {
    let is_early = round == actor.machine.round() && *actor.machine.phase() == RunPhase::Evaluating;
    is_early && is_allowed(actor) && takes_hints(actor, worker)
}

/// Once the evaluation has ended, answers the waiting uploads and abandons the jobs that were not assigned after all.
/// A second run ends the head starts at once, because it may need their workers.
pub(crate) fn settle(actor: &mut RunActor) {
    let is_evaluating = *actor.machine.phase() == RunPhase::Evaluating;
    if is_evaluating && (actor.head_starts.workers.is_empty() || actor.parts.fleet.active_runs().len() < 2) {
        return;
    }
    let HeadStarts { workers, waiting } = std::mem::take(&mut actor.head_starts);
    for (worker, reply) in waiting.into_iter().filter(|(worker, _)| !workers.contains(worker)) {
        let _ = reply.send(actor.machine.offer(&worker, actor.machine.round()));
    }
    for worker in workers {
        abandon(actor, &worker);
    }
}

/// Ends any head start of a worker that has reconnected, including one from before a restart of the coordinator. Its upload
/// would otherwise hold up the repeated evaluation.
pub(crate) fn reconnected(actor: &mut RunActor, worker: &str) {
    actor.head_starts.workers.remove(worker);
    actor.head_starts.waiting.remove(worker);
    let is_between_rounds =
        matches!(actor.machine.phase(), RunPhase::Evaluating | RunPhase::Waiting | RunPhase::Paused);
    if is_between_rounds && is_allowed(actor) && takes_hints(actor, worker) {
        abandon(actor, worker);
    }
}

fn abandon(actor: &mut RunActor, worker: &str) {
    let (run, round) = (actor.shared.id.clone(), actor.machine.round());
    actor.send(worker, Body::Abandon(Abandon { run, round, reason: AbandonReason::Paused.into() }));
}
