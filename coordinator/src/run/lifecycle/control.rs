//! The actor's audited actions. Each is written in one transaction with its audit entry, before the operator is answered.

use super::{persistence::write_durably, resume};
use crate::{
    fleet::command::ResumeError,
    machine::{Event, OperatorCommand},
    run::{actor::RunActor, joining::approvals::can_sign, rounds::commit_lock::Amendment},
    store::{StoredEvent, audit::AuditNote, audited},
};
use proto::{
    event::RunEvent,
    v1::{self, RunSummary},
};
use spec::RunSpec;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Pauses, resumes or cancels the run.
pub(crate) async fn handle_control(
    actor: &mut RunActor,
    command: OperatorCommand,
    note: Option<Box<AuditNote>>,
    reply: oneshot::Sender<RunSummary>,
) {
    actor.pending_audit = note;
    actor.handle(Event::Command(command)).await;
    keep_pause(actor, command).await;
    if actor.pending_audit.is_some() {
        // The machine requests no write during a commit, or if the command changes nothing.
        actor.persist().await;
    }
    answer(actor, reply, actor.display.summary(), true);
}

/// Extends the run by `rounds`, or resumes it after a failure if that is `None`.
pub(crate) async fn handle_restart(
    actor: &mut RunActor,
    rounds: Option<u64>,
    note: Box<AuditNote>,
    reply: oneshot::Sender<Result<RunSummary, ResumeError>>,
) {
    actor.pending_audit = Some(note);
    let result = match rounds {
        Some(rounds) => extend(actor, rounds).await,
        None => resume_failed(actor).await,
    };
    let is_accepted = result.is_ok();
    answer(actor, reply, result.map(|()| actor.display.summary()), is_accepted);
}

pub(crate) async fn handle_sign(
    actor: &mut RunActor,
    signature: v1::RunSignature,
    signed: &RunSpec,
    note: Box<AuditNote>,
    reply: oneshot::Sender<Option<RunSummary>>,
) {
    actor.pending_audit = Some(note);
    let summary = sign(actor, signature, signed).await;
    let is_accepted = summary.is_some();
    answer(actor, reply, summary, is_accepted);
}

/// Replies, unless a shutdown has prevented an accepted command from being written.
fn answer<T>(actor: &mut RunActor, reply: oneshot::Sender<T>, value: T, is_accepted: bool) {
    if !is_accepted {
        actor.pending_audit = None;
    }
    if actor.pending_audit.is_none() {
        let _ = reply.send(value);
    }
}

/// Writes an operator's command during a commit, which may take long or wait for disk space.
pub(crate) async fn amend_stored_record(actor: &mut RunActor) {
    let Some(note) = actor.pending_audit.as_deref().cloned() else { return };
    let (store, run) = (Arc::clone(&actor.parts.store), actor.shared.id.clone());
    let (amendment, durable) = (Amendment::from_record(&actor.record), actor.commit_lock.amendment.clone());
    let events = actor.log.take_unwritten();
    let write = move || {
        let mut durable = durable.lock();
        audited::amend_run(&store, &run, |record| amendment.apply(record), &events, note.clone())?;
        *durable = Some(amendment.clone());
        Ok(())
    };
    if write_durably(&actor.parts, &actor.shared, write).await {
        actor.pending_audit = None;
        actor.flush();
    }
}

/// Releases the record of a run that is being cancelled, so that it can be deleted.
pub(crate) async fn handle_abandoned_commit(actor: &mut RunActor, events: Vec<StoredEvent>) {
    actor.commit_lock.is_taken = false;
    actor.commit_lock.held.clear();
    actor.log.put_back(events);
    actor.persist_if_due().await;
}

/// Stores the quarantine of a worker that this run has rejected repeatedly.
pub(crate) async fn quarantine(actor: &mut RunActor, worker: String) {
    let (fleet, run) = (Arc::clone(&actor.parts.fleet), Arc::clone(&actor.shared));
    write_durably(&actor.parts, &actor.shared, move || fleet.quarantine(&run, &worker)).await;
}

/// Stores a new signature and repeats the offers with it. Returns `None` if `signed` is not this run's file.
async fn sign(actor: &mut RunActor, signature: v1::RunSignature, signed: &RunSpec) -> Option<RunSummary> {
    if !can_sign(&actor.record, signed) {
        return None;
    }
    actor.record.signature = Some(signature);
    actor.approvals.renew_offer();
    actor.persist().await;
    for worker in actor.approvals.offered() {
        // The former signature may be why it declined, so it joins again when it accepts this one.
        if actor.alerts.clear_decline(&worker) {
            actor.approvals.reconnected(&worker);
        }
        actor.send_offer(&worker);
    }
    Some(actor.display.summary())
}

/// Keeps the run paused after the reset if an operator pauses it meanwhile.
async fn keep_pause(actor: &mut RunActor, command: OperatorCommand) {
    if command == OperatorCommand::Pause && actor.reset.release_run() {
        actor.persist().await;
    }
}

/// Resumes a failed run after its last committed round.
async fn resume_failed(actor: &mut RunActor) -> Result<(), ResumeError> {
    let state = actor.machine.phase().label();
    let record = resume::resumed_record(&actor.parts.store, &actor.record, state).await?;
    let record = actor.apply_pending_reset(record).await?;
    actor.reload(record).map_err(|error| ResumeError::Damaged(error.to_string()))?;
    actor.publish(RunEvent::Resumed { round: actor.record.round });
    actor.persist().await;
    actor.start().await;
    Ok(())
}

/// Extends a finished run by `rounds` rounds, keeping all its state.
async fn extend(actor: &mut RunActor, rounds: u64) -> Result<(), ResumeError> {
    let record = resume::extended_record(&actor.record, actor.machine.phase().label(), rounds)?;
    let record = actor.apply_pending_reset(record).await?;
    actor.reload(record).map_err(|error| ResumeError::Rounds(error.to_string()))?;
    actor.publish(RunEvent::Extended { rounds: actor.record.spec.rounds });
    actor.persist().await;
    actor.start().await;
    Ok(())
}
