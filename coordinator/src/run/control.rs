//! The actor's audited actions. Each is written in one transaction with its audit entry, before the operator is answered.

use super::{
    actor::RunActor,
    approvals::can_sign,
    commit_lock::Amendment,
    persistence::write_durably,
    resume::{self, ResumeError},
};
use crate::{
    access::audit::{AuditAction, AuditNote},
    machine::{Event, OperatorCommand},
    store::StoredEvent,
};
use proto::{
    current::coordinator_message::Body,
    event::RunEvent,
    spec::RunSpec,
    v1::{self, RunSummary},
};
use std::sync::Arc;
use tokio::sync::oneshot;

impl RunActor {
    /// Pauses, resumes or cancels the run.
    pub(super) async fn handle_control(
        &mut self,
        command: OperatorCommand,
        note: Option<Box<AuditNote>>,
        reply: oneshot::Sender<RunSummary>,
    ) {
        self.pending_audit = note;
        self.handle(Event::Command(command)).await;
        self.keep_pause(command).await;
        if self.pending_audit.is_some() {
            // The machine requests no write during a commit, or if the command changes nothing.
            self.persist().await;
        }
        self.answer(reply, self.display.summary(), true);
    }

    /// Extends the run by `rounds`, or resumes it after a failure if that is `None`.
    pub(super) async fn handle_restart(
        &mut self,
        rounds: Option<u64>,
        note: Box<AuditNote>,
        reply: oneshot::Sender<Result<RunSummary, ResumeError>>,
    ) {
        self.pending_audit = Some(note);
        let result = match rounds {
            Some(rounds) => self.extend(rounds).await,
            None => self.resume_failed().await,
        };
        let is_accepted = result.is_ok();
        self.answer(reply, result.map(|()| self.display.summary()), is_accepted);
    }

    pub(super) async fn handle_sign(
        &mut self,
        signature: v1::RunSignature,
        signed: &RunSpec,
        note: Box<AuditNote>,
        reply: oneshot::Sender<Option<RunSummary>>,
    ) {
        self.pending_audit = Some(note);
        let summary = self.sign(signature, signed).await;
        let is_accepted = summary.is_some();
        self.answer(reply, summary, is_accepted);
    }

    /// Replies, unless a shutdown has prevented an accepted command from being written.
    fn answer<T>(&mut self, reply: oneshot::Sender<T>, value: T, is_accepted: bool) {
        if !is_accepted {
            self.pending_audit = None;
        }
        if self.pending_audit.is_none() {
            let _ = reply.send(value);
        }
    }

    /// Writes an operator's command during a commit, which may take long or wait for disk space.
    pub(super) async fn amend_stored_record(&mut self) {
        let Some(note) = self.pending_audit.as_deref().cloned() else { return };
        let (store, run) = (Arc::clone(&self.parts.store), self.shared.id.clone());
        let (amendment, durable) = (Amendment::from_record(&self.record), self.commit_lock.amendment.clone());
        let events = self.log.take_unwritten();
        let write = move || {
            let mut durable = durable.lock();
            store.amend_run(&run, |record| amendment.apply(record), &events, note.clone())?;
            *durable = Some(amendment.clone());
            Ok(())
        };
        if write_durably(&self.parts, &self.shared, write).await {
            self.pending_audit = None;
            self.flush();
        }
    }

    /// Releases the record of a run that is being cancelled, so that it can be deleted.
    pub(super) async fn handle_abandoned_commit(&mut self, events: Vec<StoredEvent>) {
        self.commit_lock.is_taken = false;
        self.commit_lock.held.clear();
        self.log.put_back(events);
        self.persist_if_due().await;
    }

    /// Quarantines a worker in all runs.
    pub(super) async fn quarantine(&mut self, worker: String) {
        let fleet = Arc::clone(&self.parts.fleet);
        let note = AuditNote::by_coordinator(AuditAction::Quarantined, worker.as_str());
        write_durably(&self.parts, &self.shared, move || fleet.set_quarantine(&worker, true, note.clone()))
            .await;
    }

    /// Stores a new signature and repeats the offers with it. Returns `None` if `signed` is not this run's file.
    async fn sign(&mut self, signature: v1::RunSignature, signed: &RunSpec) -> Option<RunSummary> {
        if !can_sign(&self.record, signed) {
            return None;
        }
        self.record.signature = Some(signature);
        self.approvals.renew_offer();
        self.persist().await;
        for worker in self.approvals.offered() {
            let offer = self.approvals.offer(&worker, &self.record, self.parts.clock.now());
            self.send(&worker, Body::Offer(offer));
        }
        Some(self.display.summary())
    }

    /// Keeps the run paused after the reset if an operator pauses it meanwhile.
    async fn keep_pause(&mut self, command: OperatorCommand) {
        if command == OperatorCommand::Pause && self.reset.release_run() {
            self.persist().await;
        }
    }

    /// Resumes a failed run after its last committed round.
    async fn resume_failed(&mut self) -> Result<(), ResumeError> {
        let state = self.machine.phase().label();
        let record = resume::resumed_record(&self.parts.store, &self.record, state).await?;
        let record = self.apply_pending_reset(record).await?;
        self.reload(record).map_err(|error| ResumeError::Damaged(error.to_string()))?;
        self.publish(RunEvent::Resumed { round: self.record.round });
        self.persist().await;
        self.start().await;
        Ok(())
    }

    /// Extends a finished run by `rounds` rounds, keeping all its state.
    async fn extend(&mut self, rounds: u64) -> Result<(), ResumeError> {
        let record = resume::extended_record(&self.record, self.machine.phase().label(), rounds)?;
        let record = self.apply_pending_reset(record).await?;
        self.reload(record).map_err(|error| ResumeError::Rounds(error.to_string()))?;
        self.publish(RunEvent::Extended { rounds: self.record.spec.rounds });
        self.persist().await;
        self.start().await;
        Ok(())
    }
}
