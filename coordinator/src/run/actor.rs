//! The task that owns a run. It sends events to the state machine, performs its actions and writes the event
//! log.
//!
//! Actions are performed in order, and each write is durable before the next action starts. Aggregation,
//! commits and evaluation run on blocking threads.
//!
//! The actor's state consists of independent parts: [`EventLog`], [`Aggregator`], [`PendingMetrics`],
//! [`RunDisplay`], [`BackgroundJobs`], [`CommitLock`], [`RunApprovals`], [`KeyExchange`], [`PendingReset`],
//! [`ShardRegistry`], [`PendingJobs`] and [`AlertBoard`].
//! [`SecureRound`] borrows some of them. The methods here, in `joining` and in `rounds` coordinate them.

use super::{
    RunContext,
    background::BackgroundJobs,
    decision_in,
    joining::{
        approvals::RunApprovals,
        confirmation::SiteConfirmations,
        csv_headers::CsvHeaders,
        key_exchange::KeyExchange,
        late_sites, schema_negotiation,
        shards::ShardRegistry,
        upgrades::{self, AwaitedUpgrades},
    },
    lifecycle::{control, ending, persistence::charge_open_round, replacement, reset::PendingReset},
    messages,
    rounds::{
        assignment_counts::AssignmentCounts,
        commit_lock::CommitLock,
        head_start::{self, HeadStarts},
        hints::{self, InlineVectors},
        metrics::PendingMetrics,
        secure::SecureRound,
    },
    site_facts,
    status::{
        self, alerts::AlertBoard, cause_board::CauseBoard, display::RunDisplay, event_log::EventLog,
        missing_metrics,
    },
};
use crate::{
    aggregation::{aggregator::Aggregator, privacy_policy::PrivacyPolicy, shared_run::SharedRun},
    fleet::{RunHandle, busy_workers::PendingJobs, command::ActorCommand},
    machine::{
        Action, Event, MachineTimer, RoundMachine, RunOutcome, SingleSiteTotals, UploadDecision,
        secret::RoundSecret,
    },
    private::PrivateAggregator,
    store::{InitialModelError, ReleaseOutcome, RunRecord, audit::AuditNote, begin_run, take_log_length},
};
use algorithms::MODEL;
use futures::FutureExt;
use proto::{
    event::RunEvent,
    model::InitialModelData,
    v1::{self, CoordinatorMessage, RejectReason, coordinator_message::Body},
};
use spec::SpecError;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::ControlFlow,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::sync::{mpsc, oneshot};

/// The task of one run.
pub(crate) struct RunActor {
    pub(super) parts: RunContext,
    pub(super) shared: Arc<SharedRun>,
    pub(super) machine: RoundMachine,
    /// The run record, including changes that are not persisted yet.
    pub(super) record: RunRecord,
    pub(super) log: EventLog,
    pub(super) aggregator: Aggregator,
    pub(super) approvals: RunApprovals,
    pub(super) invitations: super::joining::expected_sites::Invitations,
    pub(super) confirmations: SiteConfirmations,
    pub(super) upgrades: AwaitedUpgrades,
    /// Whether the machine has not started, because the privacy ledgers are not reconciled.
    pub(super) is_start_deferred: bool,
    /// The last round that was charged before its assignments were sent.
    charged_round: Option<u64>,
    pub(super) introductions: KeyExchange,
    pub(super) masked_schema: Option<Box<spec::schema::masked::MaskedNegotiation>>,
    /// For each worker, the last secure round whose masking group was sent to it since it connected.
    pub(super) groups_sent: BTreeMap<String, u64>,
    pub(super) inline: InlineVectors,
    pub(super) head_starts: HeadStarts,
    pub(super) metrics: PendingMetrics,
    pub(super) display: RunDisplay,
    pub(super) alerts: AlertBoard,
    pub(super) causes: CauseBoard,
    pub(super) shards: ShardRegistry,
    pub(super) csv_headers: CsvHeaders,
    pub(super) jobs: PendingJobs,
    pub(super) background: BackgroundJobs,
    pub(super) commit_lock: CommitLock,
    /// The machine's pending timers, ordered by expiry time.
    pub(super) timers: BTreeSet<(u64, MachineTimer)>,
    /// The run's outcome, held back while metrics wait for their evaluation.
    pub(super) ending: Option<RunOutcome>,
    /// A pending reset of the client states.
    pub(super) reset: PendingReset,
    /// The audit entry of the operator's command in progress, until it is written with the record.
    pub(super) pending_audit: Option<Box<AuditNote>>,
    commands: mpsc::Receiver<ActorCommand>,
    has_panicked: Arc<AtomicBool>,
}

fn new_machine(record: &RunRecord, shared: &SharedRun) -> Result<RoundMachine, SpecError> {
    RoundMachine::new(record.machine_settings(), record.restored())
        .with_single_site_totals(SingleSiteTotals::for_run(&record.spec))
        .with_score_sums(&record.spec, shared.privacy.mechanism().map(PrivateAggregator::plan))
}

impl RunActor {
    /// Creates the actor and handle of a stored run. `mechanism` is present if the run is private.
    pub(crate) fn new(
        parts: RunContext,
        record: RunRecord,
        mechanism: Option<Arc<PrivateAggregator>>,
    ) -> Result<(Self, RunHandle), InitialModelError> {
        let shared = Arc::new(SharedRun::new(&record, PrivacyPolicy::new(mechanism), &parts.config)?);
        let machine = new_machine(&record, &shared)?;
        let next_sequence = take_log_length(&parts.store, &record.id)?;
        let (results, commands) = mpsc::channel(crate::fleet::command::QUEUE);
        let actor = Self {
            log: EventLog::new(next_sequence, record.has_ended()),
            aggregator: Aggregator::new(&shared),
            approvals: RunApprovals::new(&record),
            invitations: super::joining::expected_sites::Invitations::default(),
            confirmations: SiteConfirmations::default(),
            upgrades: AwaitedUpgrades::default(),
            is_start_deferred: false,
            charged_round: None,
            introductions: KeyExchange::default(),
            masked_schema: None,
            groups_sent: BTreeMap::new(),
            inline: InlineVectors::default(),
            head_starts: HeadStarts::default(),
            metrics: PendingMetrics::default(),
            display: RunDisplay::new(&record, &machine),
            alerts: AlertBoard::new(&record),
            causes: CauseBoard::new(&parts.store, &record),
            shards: ShardRegistry::new(&record),
            csv_headers: CsvHeaders::default(),
            jobs: PendingJobs::default(),
            background: BackgroundJobs::new(results),
            commit_lock: CommitLock::default(),
            timers: BTreeSet::new(),
            ending: None,
            reset: PendingReset::default(),
            pending_audit: None,
            has_panicked: Arc::default(),
            parts,
            shared,
            machine,
            record,
            commands,
        };
        let handle = actor.handle_of_run();
        Ok((actor, handle))
    }

    /// Returns a handle through which the services reach this task.
    fn handle_of_run(&self) -> RunHandle {
        RunHandle {
            shared: Arc::clone(&self.shared),
            commands: self.background.commands(),
            summary: self.display.subscribe(),
            alerts: self.display.subscribe_to_alerts(),
            causes: self.causes.subscribe(),
            log: self.log.subscribe(),
            health: self.parts.health.clone(),
            has_panicked: Arc::clone(&self.has_panicked),
        }
    }

    /// Runs until the coordinator stops. The actor of an ended run stays alive to answer late uploads and
    /// queries.
    pub(crate) async fn run(mut self) {
        // After a panic the record in memory may be half updated, so it is never written, not even to fail the run.
        if AssertUnwindSafe(Box::pin(self.serve())).catch_unwind().await.is_err() {
            self.has_panicked.store(true, Ordering::Release);
            tracing::error!(
                run = self.shared.id,
                "the run's task panicked; restart the coordinator to continue it"
            );
            // A worker that waits for this run would do no job of another one.
            let reason = v1::AbandonReason::Paused.into();
            let abandon = v1::Abandon { run: self.shared.id.clone(), round: self.machine.round(), reason };
            for worker in self.machine.connected() {
                self.parts
                    .fleet
                    .send(worker, CoordinatorMessage { body: Some(Body::Abandon(abandon.clone())) });
            }
        }
    }

    async fn serve(&mut self) {
        if self.record.has_ended() {
            self.machine.set_ended(status::outcome_from_state(&self.record.state));
        } else {
            self.catch_up();
            self.resume_closing().await;
            self.start().await;
        }
        loop {
            let due = self.timers.first().map(|(at, _)| self.parts.clock.instant(*at));
            let check = self.jobs.next_check().map(|at| self.parts.clock.instant(at));
            tokio::select! {
                biased;
                () = self.parts.stop.cancelled() => break,
                Some(command) = self.commands.recv() => {
                    if Box::pin(self.command(command)).await.is_break() {
                        return;
                    }
                }
                () = tokio::time::sleep_until(due.unwrap_or_else(tokio::time::Instant::now)), if due.is_some() => {
                    match self.timers.pop_first() {
                        Some((_, MachineTimer::Introductions)) => self.expire_key_exchange().await,
                        Some((_, token)) => upgrades::fire(self, token).await,
                        None => {}
                    }
                }
                () = tokio::time::sleep_until(check.unwrap_or_else(tokio::time::Instant::now)), if check.is_some() => {
                    self.find_busy_workers();
                    self.flush();
                }
                Some(finished) = self.background.next_end() => {
                    if let Err(error) = finished {
                        let reason = format!("a task of the run failed: {error}");
                        self.handle(Event::failed(reason)).await;
                    }
                }
            }
            head_start::settle(self);
            self.update_start_barrier().await;
            Box::pin(self.reset_if_due()).await;
        }
        self.flush();
    }

    /// Handles a command. Breaks if the run was deleted, after which nothing may be written.
    async fn command(&mut self, command: ActorCommand) -> ControlFlow<()> {
        let is_hidden = self.shared.privacy.hides_cohort();
        match command {
            ActorCommand::Machine(event) => {
                if let Event::Joined { worker } = &event {
                    self.display.note_ineligible(worker, None);
                    self.approvals.reconnected(worker);
                    self.confirmations.reconnected(worker);
                    self.jobs.note_progress(worker, None);
                    self.inline.note_session(worker, self.parts.fleet.session_number(worker));
                    head_start::reconnected(self, worker);
                }
                if matches!(event, Event::Joined { .. }) && self.choose_schema().await {
                    // `start` reports all connected workers to the new machine, including this one.
                    Box::pin(self.start()).await;
                } else {
                    self.handle_session_event(event).await;
                }
            }
            ActorCommand::HoldChanged => {
                if self.is_start_deferred && !self.record.has_ended() {
                    Box::pin(self.start()).await;
                }
            }
            ActorCommand::Delete(request) => return super::lifecycle::deletion::delete(self, request).await,
            ActorCommand::Declined(event) => self.handle_decline(event).await,
            ActorCommand::Confirmed { worker, round, limit } => {
                self.handle_confirmation(&worker, round, limit);
            }
            ActorCommand::OfferAnswered { worker, answer } => self.offer_answered(worker, &answer).await,
            ActorCommand::SubmitterChanged => self.repeat_offers(),
            ActorCommand::Sign { signature, signed, note, reply } => {
                control::handle_sign(self, signature, &signed, note, reply).await;
            }
            ActorCommand::Introduced { worker, introduction } => {
                self.handle_keys(&worker, &introduction).await;
            }
            ActorCommand::ScoreSum { worker, round, report } => self.add_sums(&worker, round, report).await,
            ActorCommand::Unfit { worker, why } => {
                self.display.note_ineligible(&worker, why);
                self.flush();
            }
            ActorCommand::SecondRun => head_start::settle(self),
            ActorCommand::Offer { worker, round, reply } => head_start::offer(self, worker, round, reply),
            ActorCommand::Deliver { upload, reply } => self.deliver(*upload, reply).await,
            ActorCommand::OfferSum { workers, round, reply } => {
                let _ = reply.send(self.machine.offer_sum(workers.iter().map(String::as_str), round));
            }
            ActorCommand::Begin { worker, model, reply } => {
                self.accept_initial_model(worker, *model, reply).await;
            }
            ActorCommand::Refuse { event, reply } => {
                let actions = self.decide(event);
                let decision = decision_in(&actions);
                self.perform(actions).await;
                let _ = reply.send(decision);
            }
            ActorCommand::Control { command, note, reply } => {
                control::handle_control(self, command, note, reply).await;
            }
            ActorCommand::Extend { rounds, note, reply } => {
                control::handle_restart(self, Some(rounds), note, reply).await;
            }
            ActorCommand::Revive { note, reply } => control::handle_restart(self, None, note, reply).await,
            ActorCommand::CommitAbandoned(events) => control::handle_abandoned_commit(self, events).await,
            ActorCommand::ResetStates { reason, is_restored } => {
                self.reset.request(&self.shared, reason, is_restored);
            }
            ActorCommand::GiveWay { to, reply } => {
                let _ = reply.send(replacement::mark_replaced(self, &to).await);
            }
            ActorCommand::Show { reply } => {
                let mut detail =
                    self.display.detail(&self.record, &self.machine, &self.parts.store, is_hidden);
                detail.approvals = self.approvals.list();
                let _ = reply.send(detail);
            }
            ActorCommand::Look { reply } => {
                let _ = reply.send(self.display.round_status(&self.machine, self.parts.clock, is_hidden));
            }
            ActorCommand::WantsModel { worker } => ending::announce_again(self, &worker).await,
            ActorCommand::Facts { worker, facts } => site_facts::receive(self, worker, *facts).await,
            ActorCommand::InstalledCode(report) => site_facts::receive_installed(self, report).await,
            ActorCommand::Progress { worker, progress } => self.note_progress(worker, progress).await,
            ActorCommand::Central { round, result } => {
                let host = self.parts.host.as_ref();
                self.alerts.central = missing_metrics::explain_central(&self.shared.spec, host, &result)
                    .or_else(|| self.csv_headers.held_out_alert(&self.parts, &self.record));
                self.metrics.record_central(round, result.ok().flatten());
                self.process_metrics().await;
            }
            ActorCommand::Committed(done) => {
                let (round, done) = *done;
                Box::pin(self.handle_commit_result(round, done)).await;
            }
        }
        ControlFlow::Continue(())
    }

    async fn note_progress(&mut self, worker: String, progress: v1::Progress) {
        self.display.note_progress(&worker, &progress);
        self.jobs.note_progress(&worker, Some(self.parts.clock.now()));
        let v1::Progress { round, phase, done, .. } = progress;
        self.handle(Event::Progress { worker, round, mark: (phase, done) }).await;
    }

    async fn add_sums(&mut self, worker: &str, round: u64, report: proto::score_sums::SumReport) {
        let actions = self.machine.handle_sum_report(worker, round, report, self.parts.clock.now());
        self.perform(actions).await;
    }

    pub(super) async fn handle(&mut self, event: Event) {
        let actions = self.decide(event);
        self.perform(actions).await;
    }

    /// Sends an event to the machine and returns its actions. First provides a secret if the machine needs
    /// one.
    pub(super) fn decide(&mut self, mut event: Event) -> Vec<Action> {
        if self.machine.needs_secret() {
            match RoundSecret::draw() {
                Ok(secret) => self.machine.provide_secret(secret),
                Err(error) => event = Event::failed(error),
            }
        }
        self.machine.handle(event, self.parts.clock.now())
    }

    pub(super) async fn perform(&mut self, actions: Vec<Action>) {
        let orders = AssignmentCounts::from_actions(&actions);
        let mut due = VecDeque::from(actions);
        while let Some(action) = due.pop_front() {
            match action {
                Action::Persist => self.persist().await,
                Action::Publish(event) => self.publish(event),
                Action::Arm { token, at } => drop(self.timers.insert((at, token))),
                Action::Assign { worker, .. } if self.head_starts.take(&worker) => {}
                Action::Assign { worker, round, committed, remaining_ms } => {
                    if self.shared.spec.charges_workers() && self.charged_round != Some(round) {
                        match charge_open_round(&self.parts, &self.shared, &self.record, round).await {
                            Some(ReleaseOutcome::Done { .. }) => self.charged_round = Some(round),
                            Some(ReleaseOutcome::Refused(reason)) => {
                                due = self.decide(Event::Spent { round, reason }).into();
                                continue;
                            }
                            None => continue,
                        }
                    }
                    let mut order =
                        messages::assignment(&self.shared, &self.record, round, committed, remaining_ms);
                    order.unnegotiated_spec = late_sites::unnegotiated(&self.record, &worker)
                        .map_or_default(|spec| spec.to_job_json());
                    if self.parts.fleet.is_relayed(&worker) {
                        order.together = orders.for_worker(&worker);
                    }
                    self.send(&worker, Body::Assignment(order));
                    self.secure_round().send_masking_group(&worker);
                }
                Action::AskModel { worker } => {
                    self.send(&worker, super::joining::schema_negotiation::request(self));
                }
                Action::Agree { told: descriptions } => Box::pin(self.negotiate_schema(descriptions)).await,
                Action::Abandon { worker, round, reason } => {
                    let run = self.shared.id.clone();
                    self.send(&worker, Body::Abandon(v1::Abandon { run, round, reason: reason.into() }));
                }
                Action::Closed { worker, round, included } => {
                    let run = self.shared.id.clone();
                    self.send(&worker, Body::Closed(v1::RoundClosed { run, round, included }));
                }
                Action::Evaluate { worker, round } => {
                    super::rounds::evaluation::request(self, &worker, round);
                }
                Action::FederatedDone { round, found } => {
                    let summary = self.machine.evaluation_summary(round).cloned().unwrap_or_default();
                    self.store_summary(round, &summary);
                    self.alerts.federated = missing_metrics::explain_federated(
                        &self.shared.spec,
                        &self.machine,
                        &found,
                        &summary,
                    );
                    self.metrics.record_federated(round, *found);
                    due.extend(self.publish_metrics());
                    self.store_federated_scores(round);
                }
                Action::Seal { round } => due.extend(self.seal(round).await),
                Action::AskVote { worker } => self.secure_round().ask_vote(&worker),
                Action::AskShares { worker, helper, votes } => {
                    self.secure_round().ask_shares(&worker, helper, votes);
                }
                Action::Unmask { round, masks } => {
                    let unmasked = self.secure_round().unmask(round, masks).await;
                    due.extend(self.decide(unmasked));
                }
                Action::DropUploads => self.release_memory(),
                Action::Commit { .. } => due.extend(self.commit(action)),
                Action::Quarantine { worker } => control::quarantine(self, worker).await,
                Action::Verdict { .. } => {}
                Action::End(end) => self.ending = Some(end),
            }
        }
        self.finish_if_due().await;
        self.flush();
    }

    pub(super) fn send(&mut self, worker: &str, body: Body) {
        // The status of other runs must not reveal a secret cohort either.
        if !self.shared.privacy.hides_cohort() {
            self.jobs.note_message(worker, &body, self.parts.clock.now());
        }
        hints::send(self, worker, &body);
        self.parts.fleet.send(worker, CoordinatorMessage { body: Some(body) });
    }

    /// Returns the view that handles the open round of a secure run.
    pub(super) fn secure_round(&mut self) -> SecureRound<'_> {
        let Self { machine, parts, shared, record, aggregator, display, groups_sent: descriptions, .. } =
            self;
        SecureRound { machine, parts, shared, record, aggregator, display, groups_sent: descriptions }
    }

    /// Restores the set that was being unmasked when the coordinator stopped. Call before the machine starts.
    async fn resume_closing(&mut self) {
        let Some(state) = self.record.secure.as_ref().and_then(|secure| secure.closing.clone()) else {
            return;
        };
        match self.secure_round().restore(state).await {
            Ok((closing, counted)) => self.machine.provide_sealed_set(closing, &counted),
            Err(reason) => self.handle(Event::failed(reason)).await,
        }
    }

    /// Starts the machine and reports the connected workers to it.
    pub(super) async fn start(&mut self) {
        self.is_start_deferred = self.reconciliation_hold().is_some();
        if self.is_start_deferred {
            self.machine.hold_start();
            return self.update_start_barrier().await;
        }
        if self.shared.spec.charges_workers() {
            self.machine.keep_charged_answers();
        }
        self.choose_schema().await;
        self.invitations.read(&self.parts, &self.shared);
        self.display.set_ineligible(self.parts.fleet.ineligible(&self.shared));
        self.machine.hold_start();
        self.handle(Event::Start).await;
        // After a restart, masked updates may arrive before any assignment is sent, so build the masking
        // group now.
        self.secure_round().masking_group();
        for worker in self.parts.fleet.quarantined_in(&self.shared.id) {
            self.handle(Event::Quarantine { worker, on: true }).await;
        }
        for worker in self.parts.fleet.eligible(&self.shared) {
            self.offer_or_join(worker).await;
        }
        self.update_start_barrier().await;
        self.admit_ready_workers().await;
    }

    /// Replaces the record and rebuilds the machine from it. The caller must persist the record.
    pub(super) fn reload(&mut self, record: RunRecord) -> Result<(), SpecError> {
        let mut privacy = self.shared.privacy.clone();
        if spec::surveyed_values::is_needed(&record.spec) {
            // The survey has changed the model's length.
            privacy = crate::aggregation::privacy_policy::PrivacyPolicy::for_record(&record)?;
        }
        self.shared = Arc::new(SharedRun::new(&record, privacy, &self.parts.config)?);
        self.machine = new_machine(&record, &self.shared)?;
        self.timers.clear();
        // All workers must send their keys again.
        self.introductions = KeyExchange::default();
        self.approvals.renew_offer();
        self.groups_sent.clear();
        self.display.forget_progress();
        self.record = record;
        self.parts.fleet.add_run(self.handle_of_run());
        self.parts.fleet.keep_vectors(&self.shared.id, self.record.digests());
        Ok(())
    }

    /// Handles the initial model from the worker that was asked for it.
    async fn accept_initial_model(
        &mut self,
        worker: String,
        model: InitialModelData,
        reply: oneshot::Sender<UploadDecision>,
    ) {
        let decision = self.machine.offer(&worker, 0);
        if decision != UploadDecision::Accept {
            return drop(reply.send(decision));
        }
        let store = Arc::clone(&self.parts.store);
        let mut record = self.record.clone();
        let begun = tokio::task::spawn_blocking(move || {
            begin_run(store.blobs(), &mut record, model).map(|()| record)
        })
        .await;
        let begun = match begun {
            Ok(Ok(record)) => self.reload(record).map_err(InitialModelError::from),
            Ok(Err(error)) => Err(error),
            Err(error) => {
                return tracing::error!(run = self.shared.id, %error, "the task that stores the \
            initial weights failed");
            }
        };
        match begun {
            Ok(()) => {}
            Err(InitialModelError::Store(error)) => {
                // The worker sends them again, and `reload` then ends the wait.
                self.shared.store_wait.begin(&error.to_string());
                return tracing::error!(run = self.shared.id, %error, "the initial weights cannot be stored");
            }
            Err(InitialModelError::Spec(error)) => {
                let detail = error.to_string();
                let _ = reply.send(UploadDecision::reject(RejectReason::Shape, detail.as_str()));
                // All workers have the same model, so asking another would not help.
                return self.handle(Event::failed(detail)).await;
            }
        }
        self.record.history.founders.insert(worker.clone());
        let parameters = self.record.length;
        let model_digest = self.record.vectors[MODEL];
        self.publish(RunEvent::ModelReceived { worker, parameters, model_digest });
        self.persist().await;
        let _ = reply.send(UploadDecision::Accept);
        self.start().await;
    }

    /// Reinitialises an unstarted run once the source of its schema is known. Returns true if the caller must
    /// start a new machine.
    async fn choose_schema(&mut self) -> bool {
        if !self.machine.members().is_empty() {
            return false;
        }
        let fresh = schema_negotiation::fresh_record(&self.parts, &self.shared, &self.record).await;
        self.alerts.model = fresh.as_ref().and_then(|fresh| fresh.as_ref().err().cloned());
        let Some(Ok(record)) = fresh else {
            return false;
        };
        let reloaded = self.reload(record);
        if let Err(error) = &reloaded {
            tracing::error!(run = self.shared.id, %error, "cannot reinitialise the run; it keeps its current model");
        }
        reloaded.is_ok()
    }
}
