//! The actor's handling of rounds: uploads, commits, metrics that wait for evaluation, persistence, client
//! state resets and the end of the run.

pub(crate) mod assignment_counts;
pub(crate) mod commit;
pub(crate) mod commit_lock;
pub(crate) mod evaluation;
pub(crate) mod head_start;
pub(crate) mod hints;
pub(crate) mod metrics;
pub(crate) mod secure;

use super::{
    actor::RunActor,
    context::BlockingContext,
    decision_in,
    lifecycle::{
        control, ending,
        persistence::save,
        pruning::{drop_training_state, remove_superseded_vectors},
        recovery::{self, RecoveredRounds},
        reset::is_idle,
    },
    status::{self, missing_metrics::explain_central},
};
use crate::{
    Clock,
    aggregation::{
        aggregator::{AddOutcome, Aggregator, Contribution},
        asynchronous::asynchrony,
        closing::{RoundStats, round_metrics},
    },
    fleet::command::{CommitFailure, CommittedRound, ResumeError},
    machine::{Action, Event, OperatorCommand, RunOutcome, RunPhase, UpdateRejection, UploadDecision},
    store::{RunRecord, StoredRunState},
    system::health::HealthComponent,
};
use algorithms::{RoundMetadata, compress::DOWNLOAD_RESIDUAL, evaluation::is_due};
use commit::CommitJob;
use commit_lock::{Amendment, HeldUpload, SharedAmendment};
use proto::{
    event::{RoundMetrics, RunEvent},
    v1::RejectReason,
};
use secure::SealedSet;
use std::sync::{Arc, atomic::Ordering};
use tokio::sync::oneshot;

impl RunActor {
    /// Aggregates an upload if the state machine accepts it, and replies with the machine's decision.
    pub(super) async fn deliver(&mut self, upload: Contribution, reply: oneshot::Sender<UploadDecision>) {
        if self.machine.defers_uploads() {
            return self.commit_lock.held.push(HeldUpload { upload, reply });
        }
        // The machine's decision on the event is final, so the upload must be aggregated before the event is sent.
        let mut event = self.aggregator.event_for(&upload, &self.shared.privacy);
        let empty_update = match &upload {
            Contribution::Update(update) if update.is_empty => {
                super::status::empty_update::alert(&self.record, update.round, Some(&update.worker))
            }
            _ => None,
        };
        match (self.aggregate_if_wanted(upload).await, &mut event) {
            (Err(reason), _) => return self.handle(Event::failed(reason)).await,
            (Ok(Some(AddOutcome::Dropped)), _) => return,
            // The aggregator may have given up storing the update.
            (Ok(Some(_)), _) if self.shared.store_wait.cancellation.is_cancelled() => return,
            (Ok(Some(AddOutcome::Stored(digest))), Event::Stored { kept, .. }) => {
                self.parts.fleet.retain_vector(&self.shared.id, digest);
                kept.digest = digest;
            }
            (
                Ok(Some(AddOutcome::Rejected(UpdateRejection { reason, mut detail }))),
                Event::Update { worker, round, .. } | Event::Stored { worker, round, .. },
            ) => {
                if reason == RejectReason::Masks {
                    detail = self.machine.explain_mask_mismatch(detail);
                    self.display.note_ineligible(worker, Some(detail.clone()));
                }
                event = Event::Rejected { worker: worker.clone(), round: *round, reason, detail };
            }
            (Ok(_), _) => {}
        }
        // A worker discards a buffered update on the reply, so the record that lists the update is written first.
        let persists_first = matches!(event, Event::Stored { .. });
        let actions = self.decide(event);
        let decision = decision_in(&actions);
        if let Some(alert) = empty_update.filter(|_| decision == UploadDecision::Accept) {
            self.publish(alert);
        }
        if persists_first {
            self.perform(actions).await;
            let _ = reply.send(decision);
        } else {
            let _ = reply.send(decision);
            self.perform(actions).await;
        }
    }

    /// Adds an upload to the aggregator on a blocking thread. Returns `None` if the state machine would not accept it.
    async fn aggregate_if_wanted(&mut self, upload: Contribution) -> Result<Option<AddOutcome>, String> {
        let machine = &self.machine;
        let (decision, draws) = match &upload {
            Contribution::Update(update) => {
                (machine.offer(&update.worker, update.round), machine.draws(&update.worker))
            }
            Contribution::RelaySum(sum) => {
                (machine.offer_sum(sum.updates.iter().map(|update| update.worker.as_str()), sum.round), 1)
            }
            Contribution::Masked(update) => (machine.offer(&update.worker, update.round), 1),
        };
        if decision != UploadDecision::Accept {
            if let Contribution::Update(update) = upload {
                update.payload.recycle(&self.shared.buffers);
            }
            return Ok(None);
        }
        let mut aggregator = self.aggregator.take(&self.shared);
        let context = BlockingContext::new(&self.parts, &self.shared);
        let privacy = self.record.privacy.clone();
        let added = tokio::task::spawn_blocking(move || {
            aggregator.add(upload, draws, privacy.as_ref(), &context).map(|outcome| (aggregator, outcome))
        });
        let (aggregator, outcome) =
            added.await.map_err(|error| format!("cannot aggregate an update: {error}"))??;
        self.aggregator = aggregator;
        Ok(Some(outcome))
    }

    /// Persists the set of a secure round's updates, and returns the machine's next actions.
    pub(super) async fn seal(&mut self, round: u64) -> Vec<Action> {
        let SealedSet { state, closing, counted } = match self.secure_round().seal(round).await {
            Ok(Some(set)) => set,
            // The coordinator is stopping. After the restart, it collects the updates again.
            Ok(None) => return Vec::new(),
            Err(event) => return self.decide(*event),
        };
        self.record.secure.get_or_insert_default().closing = Some(state);
        self.persist().await;
        if self.parts.stop.is_cancelled() {
            // The record may not have been written.
            return Vec::new();
        }
        self.machine.provide_sealed_set(closing, &counted);
        self.decide(Event::Sealed { round })
    }

    /// Starts a commit, unless some updates are outliers. Returns the machine's actions after their rejection.
    pub(super) fn commit(&mut self, action: Action) -> Vec<Action> {
        let model = || self.parts.store.blobs().get(self.record.vectors[algorithms::MODEL], Vec::new).ok();
        self.machine.retract(self.aggregator.take_outliers(&self.shared, model)).unwrap_or_else(|| {
            self.start_commit(action);
            Vec::new()
        })
    }

    /// Starts a commit on a blocking thread.
    fn start_commit(&mut self, action: Action) {
        let Action::Commit { round, counted, population, population_before, rejected, opened_at } = action
        else {
            return;
        };
        if !self.aggregator.accepts_stale_updates() {
            self.shared.inbox.clear();
        }
        // Write the pending events first, because later events are written while the commit runs.
        self.display.expire();
        self.flush();
        let mut record = self.record_to_close();
        let excluded = self
            .display
            .ineligible()
            .iter()
            .chain(self.approvals.refusals().map(|(site, why)| (site, &why.text)));
        crate::store::note_excluded_sites(&mut record, excluded, || {
            crate::run::joining::expected_sites::expected_sites(self)
        });
        let privacy = &self.shared.privacy;
        let spec = &self.shared.spec;
        let async_state = self.machine.async_state();
        let mut aggregator = self.aggregator.take(&self.shared);
        aggregator.prepare(self.machine.secret(), async_state, |version| self.record.model_of(version));
        let is_void = aggregator.is_void(&counted);
        let (bytes_down, bytes_up) = self.shared.take_bytes();
        let seconds = self.parts.clock.now().saturating_sub(opened_at) as f64 / 1_000.0;
        let effort = RoundStats { seconds, rejected, bytes_down, bytes_up };
        let mut metrics = RoundMetrics {
            asynchronous: async_state
                .map(|async_state| asynchrony(&async_state.buffer, async_state.tasks.len(), seconds)),
            ..round_metrics(round, self.record.vectors[algorithms::MODEL], &counted, effort)
        };
        privacy.redact_metrics(&mut metrics);
        let metadata = RoundMetadata { included: counted.len(), population, population_before };
        self.commit_lock.amendment = SharedAmendment::default();
        let job = CommitJob {
            amendment: self.commit_lock.amendment.clone(),
            context: BlockingContext::new(&self.parts, &self.shared),
            server_step: self.parts.host.server_step(spec),
            metadata: privacy.round_metadata(metadata),
            population,
            counted,
            privacy_charge: privacy.payment(
                &spec.data.name,
                round,
                is_void && !self.record.may_be_unmasked(),
            ),
            // The other sites would add zeros, so a masked sum could be one site's profile.
            needs_basic_comparison: spec.pipeline().is_masked()
                && !record
                    .members
                    .iter()
                    .all(|site| self.parts.fleet.has_setting(site, |site| site.sends_profiles)),
            record,
            events: self.log.take_unwritten(),
            metrics,
            is_evaluated: spec.evaluation.central
                && is_due(spec.evaluation.every, round, spec.rounds)
                && self.parts.host.can_evaluate(spec),
        };
        self.commit_lock.is_taken = true;
        self.display.begin_commit(self.parts.clock.now());
        self.background.commit(round, job, aggregator);
    }

    /// Returns a copy of the run record with the state machine's current state, for committing the round.
    fn record_to_close(&self) -> RunRecord {
        let mut record = RunRecord { shards: self.shards.durable_claims(), ..self.record.clone() };
        record.sync_from_machine(&self.machine, true);
        record
    }

    /// Handles the result of a commit, and continues the work that waited for it.
    pub(super) async fn handle_commit_result(
        &mut self,
        round: u64,
        done: Result<CommittedRound, CommitFailure>,
    ) {
        self.commit_lock.is_taken = false;
        let CommittedRound { record, metrics, evaluated, aggregator, budget_stop_reason: last } = match done {
            Ok(done) => done,
            Err(CommitFailure { budget_exhausted: spent, reason, events }) => {
                self.log.put_back(events);
                let event = if spent { Event::Spent { round, reason } } else { Event::failed(reason) };
                self.handle(event).await;
                self.deliver_held().await;
                return self.persist_if_due().await;
            }
        };
        self.display.end_commit(self.parts.clock.now());
        let digest = metrics.model_digest;
        self.timers.retain(|(_, token)| !token.is_over(round) && !self.machine.is_timer_obsolete(token));
        // Masks hide the individual updates, so only their sum can be checked. A void round has no participants.
        let pipeline = self.shared.plan.pipeline();
        let is_masked = pipeline.is_masked() && metrics.participants > 0 && !pipeline.is_analysis();
        let is_unchanged = |name: &str| self.record.vectors.get(name) == record.vectors.get(name);
        let empty_sum = (is_masked && is_unchanged(algorithms::MODEL) && is_unchanged(DOWNLOAD_RESIDUAL))
            .then(|| super::status::empty_update::alert(&self.record, round, None));
        // An operator may have paused, cancelled or signed the run meanwhile.
        let before = std::mem::replace(&mut self.record, record);
        Amendment::from_record(&before).apply(&mut self.record);
        if let (Some(secure), Some(before)) = (&mut self.record.secure, before.secure) {
            secure.introductions = before.introductions;
        }
        if let Some(progress) = &self.record.analysis {
            self.shared.answer_length.store(progress.answer_length, Ordering::Relaxed);
            self.machine.set_rounds(progress.rounds);
        }
        if let Some(alert) = empty_sum.flatten() {
            self.publish(alert);
        }
        self.display.forget_progress();
        let evaluation = &self.shared.spec.evaluation;
        let due = is_due(evaluation.every, round, self.shared.spec.rounds);
        self.metrics.insert(metrics, evaluated.is_some(), due && evaluation.federated);
        self.aggregator.recycle(aggregator);
        if let Some((model, averages)) = evaluated {
            let host = Arc::clone(&self.parts.host);
            let shared = Arc::clone(&self.shared);
            self.background.evaluate(host, shared, round, model, averages);
        } else if due && evaluation.central {
            self.alerts.central = explain_central(&self.shared.spec, self.parts.host.as_ref(), &Ok(None));
        }
        self.process_metrics().await;
        self.parts.fleet.collect_vectors(&self.shared.id, self.record.digests());
        if let Some(reason) = last {
            self.handle(Event::Spent { round: round + 1, reason }).await;
        }
        self.pause_for_reset().await;
        self.handle(Event::Committed { round, digest }).await;
        head_start::begin(self);
        self.deliver_held().await;
        if self.machine.cohort().is_empty() {
            // No upload is expected soon, so free the memory.
            self.release_memory();
        }
        self.persist_if_due().await;
    }

    /// Performs a write that was deferred during a commit.
    pub(super) async fn persist_if_due(&mut self) {
        if std::mem::take(&mut self.commit_lock.persist_due) {
            self.persist().await;
        }
    }

    async fn deliver_held(&mut self) {
        for HeldUpload { upload, reply } in std::mem::take(&mut self.commit_lock.held) {
            self.deliver(upload, reply).await;
        }
    }

    /// Discards all uploads, and frees their memory and the store's spare files.
    pub(super) fn release_memory(&mut self) {
        self.aggregator = Aggregator::new(&self.shared);
        self.shared.inbox.clear();
        self.shared.buffers.clear();
        self.background.remove_spare_files(Arc::clone(&self.parts.store));
    }

    /// Publishes the complete metrics and performs the resulting actions.
    pub(super) async fn process_metrics(&mut self) {
        let actions = self.publish_metrics();
        self.perform(actions).await;
        // A cancelled run ends without waiting for its evaluations, so their results must be persisted now.
        let stored = &self.record.selected.selection;
        if self.record.has_ended() && self.machine.selection().is_some_and(|known| known != stored) {
            self.persist().await;
        }
    }

    /// Stores and logs the complete metrics. Returns the machine's resulting actions.
    pub(super) fn publish_metrics(&mut self) -> Vec<Action> {
        let mut due = Vec::new();
        while let Some(mut metrics) = self.metrics.pop() {
            due.extend(self.score_round(&mut metrics));
            if let Err(error) = self.parts.store.append(&self.shared.id, &[], Some(&metrics)) {
                tracing::error!(%error, "metrics cannot be written");
                self.parts.health.report_failure(HealthComponent::Store, &error.to_string());
            }
            self.shared.settled_rounds.store(metrics.round + 1, Ordering::Relaxed);
            self.publish(RunEvent::RoundMetrics { metrics: Box::new(metrics) });
        }
        due
    }

    /// Reports a round's score to the machine, and writes the best round so far into its metrics.
    fn score_round(&mut self, line: &mut RoundMetrics) -> Vec<Action> {
        if self.machine.selection().is_none() {
            return Vec::new();
        }
        let stored = || crate::store::evaluations::read(&self.parts.store, &self.shared.id, line.round);
        let mut summary = self.machine.evaluation_summary(line.round).cloned().or_else(stored);
        let (value, warning) =
            self.machine.selection_score(&self.shared.spec.evaluation, line, summary.as_mut());
        if let Some(warning) = warning {
            self.publish(warning);
            summary.inspect(|summary| self.store_summary(line.round, summary));
        }
        let actions = self.decide(Event::Judged { round: line.round, value });
        line.best = self.machine.best();
        actions
    }

    pub(super) fn store_summary(&self, round: u64, summary: &algorithms::evaluation::EvaluationSummary) {
        if let Err(error) =
            crate::store::evaluations::save(&self.parts.store, &self.shared.id, round, summary)
        {
            tracing::error!(%error, "an evaluation cannot be written");
        }
    }

    /// Stores a round's federated scores while its central evaluation is pending, so that a restart need not
    /// ask the workers again.
    pub(super) fn store_federated_scores(&mut self, round: u64) {
        let Some(line) = self.metrics.get(round) else { return };
        if let Err(error) = self.parts.store.append(&self.shared.id, &[], Some(line)) {
            tracing::error!(%error, "metrics cannot be written");
        }
    }

    /// After a restart, logs and evaluates the last rounds where that was left undone. Call before the
    /// machine starts.
    pub(super) fn catch_up(&mut self) {
        let Some(last) = self.record.round.checked_sub(1) else { return };
        let first = self.machine.selection().map_or(last, |selection| selection.next().min(last));
        let store = &self.parts.store;
        let next_sequence = self.log.next_sequence();
        let RecoveredRounds { missing_commit, lines, newest } =
            recovery::read_recent_rounds(store, &self.shared.id, first..=last, next_sequence);
        if let Some(event) = missing_commit {
            self.publish(event);
        }
        for mut line in lines {
            if newest.is_some_and(|newest| line.round <= newest) {
                // The machine has not started, so this produces no actions.
                self.score_round(&mut line);
            } else {
                self.evaluate_again(line, last);
            }
        }
        self.publish_metrics();
    }

    /// Evaluates a round whose metrics were incomplete.
    fn evaluate_again(&mut self, line: RoundMetrics, last: u64) {
        let evaluation = &self.shared.spec.evaluation;
        let due = is_due(evaluation.every, line.round, self.shared.spec.rounds);
        let has_worker_metrics = line.federated_loss.is_some()
            || line.federated_accuracy.is_some()
            || !line.eval_metrics.is_empty();
        let federated = due
            && evaluation.federated
            && !has_worker_metrics
            && line.round == last
            && self.record.opening.is_none();
        let central = due && evaluation.central;
        if federated {
            self.machine.evaluate_again();
        }
        let round = line.round;
        let digest = line.model_digest;
        self.metrics.insert(line, central, federated);
        if !central {
            return;
        }
        match recovery::read_models(&self.parts.store, &self.record, round, digest) {
            Ok((model, averages)) => {
                let host = Arc::clone(&self.parts.host);
                let shared = Arc::clone(&self.shared);
                self.background.evaluate(host, shared, round, model, averages);
            }
            Err(error) => {
                tracing::warn!(round, %error, "a round cannot be evaluated again");
                self.metrics.record_central(round, None);
            }
        }
    }

    /// Adds an event to the log, after redacting it for a private run.
    pub(super) fn publish(&mut self, event: RunEvent) {
        let Some(event) = self.shared.privacy.redact_event(event) else { return };
        status::log_event(&self.shared.id, &event);
        // The end of a run is reported once it is stored.
        if !self.record.has_ended() {
            status::hook::notify(self, &event);
        }
        if let RunEvent::UpdateApplied { worker, .. } | RunEvent::UpdateBuffered { worker, .. } = &event
            && self.shared.spec.charges_workers()
            && let Err(error) = crate::store::charged_runs::save(
                &self.parts.store,
                worker,
                &self.shared.id,
                &self.shared.spec,
            )
        {
            tracing::error!(%error, "a worker's private run cannot be recorded");
        }
        self.causes.observe(&event);
        self.alerts.observe(&event, &self.shared, self.record.has_model());
        let void = self.display.count(&event);
        self.parts.fleet.uncount_updates(&void);
        self.parts.fleet.count_event(&event);
        self.log.push(event, Clock::unix_ms());
    }

    /// Writes the record and the pending events, retrying until the store accepts them.
    pub(super) async fn persist(&mut self) {
        if !self.record.has_ended() {
            let is_paused = self.machine.is_paused() && !self.reset.holds_run();
            self.record.state = if is_paused { StoredRunState::Paused {} } else { StoredRunState::Active {} };
        }
        if self.commit_lock.is_taken {
            self.commit_lock.persist_due = true;
            return control::amend_stored_record(self).await;
        }
        self.record.opening = self.machine.opening();
        self.record.shards = self.shards.durable_claims();
        self.refresh_alerts();
        self.record.alerts = if self.record.has_ended() {
            self.alerts.current().to_vec()
        } else {
            super::status::alerts::permanent(&self.record)
        };
        self.record.fix_masking_group();
        let had_members = !self.record.members.is_empty();
        self.record.sync_from_machine(&self.machine, false);
        if !had_members {
            let any =
                |setting| self.record.members.iter().any(|site| self.parts.fleet.has_setting(site, setting));
            let (has_sizes, has_differences) =
                (any(|site| site.pools_counts), any(|site| site.pools_differences));
            crate::store::request_screening(&mut self.record, has_sizes, has_differences);
            if let Some(progress) = &self.record.analysis {
                self.shared.answer_length.store(progress.answer_length, Ordering::Relaxed);
            }
        }
        drop_training_state(&mut self.record);
        let events = self.log.take_unwritten();
        if save(&self.parts, &self.shared, &self.record, events, self.pending_audit.as_deref().cloned()).await
        {
            self.pending_audit = None;
            remove_superseded_vectors(&self.parts, &self.record).await;
        } else if self.parts.stop.is_cancelled() {
            return;
        }
        self.announce();
    }

    /// Ends the run if an outcome is pending. A run that completed normally first waits for all its metrics.
    pub(super) async fn finish_if_due(&mut self) {
        let complete = matches!(
            self.ending,
            Some(RunOutcome::Finished | RunOutcome::Exhausted(_) | RunOutcome::Stopped(_))
        );
        let waits = complete && !self.metrics.is_empty();
        if let Some(end) = self.ending.take_if(|_| !waits) {
            Box::pin(ending::finish(self, end)).await;
        }
    }

    /// Pauses the run if a reset is pending. An open round is abandoned, and a commit in progress finishes.
    async fn pause_for_reset(&mut self) {
        if self.reset.is_due() && !self.machine.is_paused() {
            self.reset.hold_run();
            self.handle(Event::Command(OperatorCommand::Pause)).await;
        }
    }

    /// Performs a pending reset of the client states once no worker is training.
    pub(super) async fn reset_if_due(&mut self) {
        if !self.reset.is_due() || !is_idle(&self.machine) {
            return;
        }
        if *self.machine.phase() == RunPhase::Training {
            // Without a pause, relays would not forward a repeated assignment to workers whose updates they
            // already hold.
            self.pause_for_reset().await;
        }
        // Scores may have arrived since the record was last written.
        self.record.sync_from_machine(&self.machine, false);
        let record = match self.apply_pending_reset(self.record.clone()).await {
            Ok(record) => record,
            Err(ResumeError::Interrupted) => return,
            Err(error) => {
                return self.handle(Event::failed(format!("it {error}"))).await;
            }
        };
        let resumes = self.reset.release_run();
        let is_paused = self.machine.is_paused() && !resumes;
        let state = if is_paused { StoredRunState::Paused {} } else { StoredRunState::Active {} };
        if resumes {
            self.publish(RunEvent::Resumed { round: self.record.round });
        }
        self.release_memory();
        if let Err(error) = self.reload(RunRecord { state, ..record }) {
            return self.handle(Event::failed(error)).await;
        }
        self.persist().await;
        self.start().await;
    }

    /// Applies the pending reset, if any, to `record`.
    pub(super) async fn apply_pending_reset(&mut self, record: RunRecord) -> Result<RunRecord, ResumeError> {
        let (record, event) = self.reset.apply(&self.parts, &self.shared, record).await?;
        if let Some(event) = event {
            self.publish(event);
        }
        Ok(record)
    }
}
