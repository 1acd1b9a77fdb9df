//! Marks a run as replaced by one that was retrained without a worker.

use super::{persistence::save, pruning::remove_superseded_vectors};
use crate::{
    fleet::command::ReplacementRun,
    machine::RunOutcome,
    run::actor::RunActor,
    store::{
        ReplacedRun, StoredRunState,
        audit::{AuditAction, AuditNote},
    },
};
use proto::event::RunEvent;
use std::collections::BTreeSet;

/// Marks the run as replaced, and deletes the vectors that the removed worker influenced. Returns false
/// if the run has not ended or is still committing.
pub(crate) async fn mark_replaced(actor: &mut RunActor, to: &ReplacementRun) -> bool {
    if !actor.record.has_ended() || actor.commit_lock.is_taken {
        return false;
    }
    // The stored run is marked at the first start that can load it.
    if actor.shared.is_placeholder {
        return true;
    }
    let ReplacementRun { run, model_digest, replaced: ReplacedRun { worker, from, keep, .. } } = to;
    if actor.record.history.replaced_by.is_none() {
        let mut stale = BTreeSet::new();
        if !keep {
            stale = actor.record.vectors_since(*from);
            actor.record.drop_models();
            actor.record.state = StoredRunState::Cancelled {};
            actor.machine.set_ended(RunOutcome::Cancelled);
        }
        actor.record.history.replaced_by = Some(run.clone());
        let by = run.clone();
        let worker = worker.clone();
        let subject = format!("{}/{worker}", actor.shared.id);
        let deleted: Vec<String> = stale.iter().map(ToString::to_string).collect();
        let deleted = if *keep { "nothing".to_owned() } else { deleted.join(", ") };
        let outcome = format!("ok: {run} has model {model_digest}; deleted: {deleted}");
        actor.publish(RunEvent::Replaced { by, worker, deleted: stale.len() });
        let events = actor.log.take_unwritten();
        let note = AuditNote::by_coordinator(AuditAction::Retrained, subject).with_outcome(outcome);
        save(&actor.parts, &actor.shared, &actor.record, events, Some(note)).await;
        actor.announce();
    }
    remove_superseded_vectors(&actor.parts, &actor.record).await;
    true
}
