//! A peer's event loop. It feeds events and timers to the mixing state machine, and persists the state before
//! performing the resulting actions.
//!
//! Each component of the node owns its data. Logic that spans components is here, except for membership,
//! which is in `membership`.

use super::{
    clock::PeerClock,
    context::PeerContext,
    local_training::LocalTraining,
    outbox::Outbox,
    participation::Participation,
    partition_recovery::PartitionRecovery,
    reachability::Reachability,
    revocation::RevocationLists,
    round_log::{LocalRoundMetrics, RoundLog},
    serve::{NodeInput, NodeRequest},
    site_trainer::{FAILURES_MAX, SiteJobs},
    status::RunDescription,
    step::UpdateStatus,
    store::{PeerStateRecord, PeerStore},
    training_job::{JobOutcome, ModelSummary, PeerUpdate},
};
use gossip::machine::{Envelope, Member, MessageBody, PeerAction, PeerEvent, PeerMachine, RoundPhase};
use proto::{peers, v1};
use site::{WorkerError, disk};
use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

/// Time allowed for sending the last messages after leaving.
const FAREWELL: Duration = Duration::from_secs(1);

/// A peer that has joined the run.
pub(crate) struct PeerNode {
    pub(crate) context: Arc<PeerContext>,
    pub(crate) machine: PeerMachine<f32>,
    pub(crate) store: Arc<PeerStore>,
    pub(crate) clock: PeerClock,
    pub(crate) outbox: Outbox,
    pub(crate) training: LocalTraining,
    pub(crate) round_log: RoundLog,
    pub(crate) reachability: Reachability,
    pub(crate) revocations: RevocationLists,
    pub(crate) recovery: PartitionRecovery,
    pub(crate) description: RunDescription,
    pub(crate) site: Arc<SiteJobs>,
    pub(crate) participation: Participation,
    /// Whether an operator has asked this peer to leave the run.
    pub(crate) leaving: bool,
    /// The members that have announced that they leave. They no longer count towards the quorum.
    pub(crate) departing: BTreeSet<Member>,
}

/// Reason why a peer exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerExit {
    /// The peer was stopped and its state is kept.
    Stopped,
    /// The peer left the run and handed over its model and push-sum weight.
    Left,
    /// This peer and the other members have the final model.
    Done,
}

impl PeerNode {
    /// Runs the event loop until the peer is stopped or leaves.
    pub(crate) async fn run(
        mut self,
        mut inputs: mpsc::Receiver<NodeInput>,
        stop: CancellationToken,
    ) -> Result<PeerExit, WorkerError> {
        self.training.resume_after(self.round_log.recover());
        self.check_liveness().await?;
        self.drive(PeerEvent::Start).await?;
        let ended = loop {
            let pause = self.clock.pause();
            tokio::select! {
                biased;
                () = stop.cancelled() => break PeerExit::Stopped,
                outcome = self.training.next() => self.handle_training_outcome(outcome?).await?,
                Some(input) = inputs.recv() => self.handle_input(input).await?,
                () = sleep(pause) => {}
            }
            if self.clock.take_due_wakeup() {
                self.drive(PeerEvent::Tick).await?;
            }
            if self.clock.is_liveness_check_due() {
                self.check_liveness().await?;
            }
            if self.recovery.is_evicted() && !self.leaving {
                self.rejoin().await?;
            }
            // A peer that was evicted while leaving also exits, because the others have already fenced its
            // push-sum weight.
            if self.leaving && (self.recovery.is_evicted() || self.machine.phase() == RoundPhase::Over) {
                // Let the last messages go out, then delete the state so that a restart is a new incarnation.
                sleep(FAREWELL).await;
                let _ = std::fs::remove_file(self.store.path("state"));
                break PeerExit::Left;
            }
        };
        drop(inputs);
        self.round_log.close();
        self.training.stop().await;
        Ok(ended)
    }

    async fn handle_input(&mut self, input: NodeInput) -> Result<(), WorkerError> {
        match input {
            NodeInput::Message(Envelope { from, body: MessageBody::Membership(theirs), .. }, _) => {
                self.receive_view(from, theirs).await
            }
            NodeInput::Message(envelope, bytes) => {
                self.round_log.receive(bytes);
                if matches!(envelope.body, MessageBody::Leave)
                    && self.machine.membership().live().contains(&envelope.from)
                    && self.departing.insert(envelope.from)
                {
                    self.publish_view();
                }
                if matches!(envelope.body, MessageBody::Poll) && self.machine.phase() == RoundPhase::Training
                {
                    self.training.watch.note_awaited(Instant::now());
                }
                if !self.leaving && self.recovery.is_left_behind(&self.context, &self.machine, &envelope) {
                    return Ok(());
                }
                self.context
                    .shared
                    .record_receipt(|receipts| receipts.record_message(&envelope, &self.machine))?;
                self.drive(PeerEvent::Received(envelope)).await
            }
            NodeInput::Report(report) => {
                self.round_log.report(&report);
                self.round_log.flush_ready(Instant::now());
                Ok(())
            }
            NodeInput::Ask(NodeRequest::Leave) => {
                self.leaving = true;
                self.drive(PeerEvent::Leave).await
            }
            NodeInput::Ask(ask) => {
                self.answer(ask);
                Ok(())
            }
        }
    }

    fn answer(&self, ask: NodeRequest) {
        match ask {
            NodeRequest::Meet(reply) => {
                let membership = Some(peers::membership(self.machine.membership()));
                let _ = reply.send(v1::MeetReply {
                    begun: true,
                    membership,
                    round: self.machine.round(),
                    first_marks: Vec::new(),
                });
            }
            NodeRequest::Status { is_owner, reply } => {
                let last = self
                    .round_log
                    .last
                    .as_deref()
                    .map(|line| self.description.metrics(line, is_owner, self.site.tells_scores()));
                drop(reply.send(self.description.status(
                    &self.machine,
                    &self.reachability,
                    &self.participation,
                    last,
                )));
            }
            NodeRequest::Model(reply) => {
                let rounds = self.context.rounds_done(self.machine.round());
                let model = self.machine.model();
                let _ = reply.send(model.map(|model| (self.description.header(rounds), model)));
            }
            NodeRequest::Inspect(read) => read(&self.machine),
            NodeRequest::Leave => {}
        }
    }

    /// Handles one event: runs the state machine, persists its state, and then performs its actions.
    pub(crate) async fn drive(&mut self, event: PeerEvent<f32>) -> Result<(), WorkerError> {
        let settles = match &event {
            PeerEvent::Trained { .. } | PeerEvent::Membership(_) | PeerEvent::Leave | PeerEvent::Start => {
                true
            }
            PeerEvent::Received(envelope) => {
                matches!(
                    envelope.body,
                    MessageBody::Transfer(_) | MessageBody::Verdict { .. } | MessageBody::Membership(_)
                )
            }
            PeerEvent::Suspected { .. } | PeerEvent::Tick => false,
        };
        let position = |machine: &PeerMachine<f32>| (machine.holding(), machine.round(), machine.phase());
        let before = position(&self.machine);
        let actions = self.machine.handle(event, self.clock.now());
        let decided =
            actions.iter().any(|action| !matches!(action, PeerAction::WakeAt(_) | PeerAction::Ignored(_)));
        // Check this for every event, because a leaving peer hands over everything as soon as it is allowed
        // to, and a slow peer can start a round on a timer.
        let moved = position(&self.machine) != before
            || actions.iter().any(|action| !matches!(action, PeerAction::WakeAt(_) | PeerAction::Send(_)));
        if self.machine.round() != before.1 {
            self.recovery.note_round();
        }
        // Never persist an evicted state. After a crash, the peer resumes from the previous state and learns
        // of the eviction again.
        let evicted = actions.contains(&PeerAction::Evicted);
        if !evicted && (moved || settles && decided) {
            self.save().await?;
        }
        self.context.shared.note_settled(self.machine.settled());
        for action in actions {
            self.perform(action);
        }
        Ok(())
    }

    /// Stores the state, and waits while the disk is full. The other peers then treat this one as suspended.
    async fn save(&mut self) -> Result<(), WorkerError> {
        loop {
            match self.try_save().await {
                Err(error) if disk::is_full(&error.to_string()) => {
                    self.context.shared.is_disk_full.store(true, Relaxed);
                    disk::wait_for_space(&self.store.path("")).await;
                    self.context.shared.is_disk_full.store(false, Relaxed);
                }
                saved => return saved,
            }
        }
    }

    async fn try_save(&mut self) -> Result<(), WorkerError> {
        let run = self.context.shared.run;
        let (machine, history) = (self.machine.state().clone(), self.machine.history());
        let last_end = self.training.last_end().map(Into::into);
        let store = Arc::clone(&self.store);
        let shared = Arc::clone(&self.context.shared);
        let written = spawn_blocking(move || {
            store.save(PeerStateRecord { run, machine, last_end, history }, &shared.digests)
        });
        let written = written.await.map_err(|error| error.to_string()).flatten();
        written.map_err(|problem| WorkerError::StateDir { path: self.store.path("state"), problem })
    }

    fn perform(&mut self, action: PeerAction<f32>) {
        match action {
            PeerAction::Send(envelope) => self.outbox.send(envelope),
            PeerAction::Train { round } => self.training.request_step(round, &mut self.machine),
            PeerAction::WakeAt(at) => self.clock.wake_at(Some(at)),
            PeerAction::Epoch { number, account, fallback } => {
                let members = self.machine.membership().live().len();
                let account = account.value();
                tracing::info!(epoch = number, members, account, "membership changed");
                if let Some(why) = fallback {
                    tracing::warn!(why, "falling back to a ring topology");
                }

                self.publish_view();
                self.broadcast_view();
            }
            PeerAction::Evicted => self.recovery.evict(),
            PeerAction::Left => self.announce_departure(),
            PeerAction::Ignored(what) => tracing::warn!(what, "ignored"),
        }
    }

    async fn handle_training_outcome(&mut self, outcome: JobOutcome) -> Result<(), WorkerError> {
        match outcome {
            JobOutcome::Measured { life: incarnation, step, measured } => {
                if self.training.is_current(incarnation) {
                    self.report(step, measured);
                }
            }
            JobOutcome::Done { life: incarnation, step, trained, trainer } => {
                self.training.take_back(trainer);
                self.check_trainer();
                let trained = trained.map_err(|error| WorkerError::Training(error.to_string()))?;
                match trained.filter(|_| self.training.is_current(incarnation)) {
                    Some(trained) => {
                        if step.is_multiple_of(self.context.mixing.repeats) {
                            self.record_update(self.context.rounds_done(step), &trained);
                        }
                        let done = self.training.store_result(step, trained);
                        self.drive(PeerEvent::Trained { round: step, done }).await?;
                    }
                    None if self.finished() => {
                        tracing::info!(rounds = self.context.spec.rounds, "all rounds are done");
                    }
                    None => {}
                }
                self.training.start(&mut self.machine);
            }
        }
        Ok(())
    }

    fn record_update(&mut self, round: u64, update: &PeerUpdate) {
        self.round_log.record_trained(round, update.summary.loss);
        let mut view = self.context.shared.view();
        let is_rejected = update.rejection.is_some();
        let problem = if view.failures > 0 {
            Some("this peer's last local run has failed")
        } else {
            is_rejected.then_some("`[update_validation]` rejects this peer's updates")
        };
        view.set_warning("vetting", problem.map(|problem| format!("{problem}; its log has the details")));
        let status = UpdateStatus::from_state(&self.context.spec.vetting, update.end.as_deref());
        view.trainer.is_quarantined = status == UpdateStatus::Quarantined;
        view.trainer.is_failing = view.failures >= FAILURES_MAX;
        if !view.is_exhausted && view.failures == 0 {
            view.is_copy &= is_rejected;
            self.participation.largest_update = view.trainer.largest_update;
            self.participation.count(round, is_rejected);
        }
        let accepted = self.participation.contribution.rounds - self.participation.contribution.rejected;
        view.trainer.has_trained_most = 2 * accepted >= self.context.spec.rounds && !view.is_copy;
    }

    /// Tells the state machine and the other members whether this peer's trainer is stuck, and returns that.
    pub(crate) fn check_trainer(&mut self) -> bool {
        if self.machine.is_overtaken() {
            self.training.watch.note_awaited(Instant::now());
        }
        let is_stuck = self.training.watch.is_stuck(Instant::now());
        self.machine.set_stuck(is_stuck);
        let mut view = self.context.shared.view();
        view.trainer.is_stuck = is_stuck;
        view.trainer.is_awaited = !is_stuck && self.training.watch.is_awaited(Instant::now());
        let is_silent = !is_stuck && self.training.watch.is_overdue(Instant::now());
        view.set_wait(
            "trainer",
            "the run, whose training has reported no progress for longer than its timeout,",
            is_silent.then_some(&self.context.name),
        );
        is_stuck
    }

    /// Reports the round before `step` to all members and records it in the metrics log.
    fn report(&mut self, step: u64, measured: ModelSummary) {
        let ModelSummary { sketch, correction, digest, scores, epsilon } = measured;
        let round = self.context.rounds_done(step).saturating_sub(1);
        if let Some(scores) = &scores {
            self.site.record_scores(round, scores);
        }
        let summary = self.training.take_summary();
        // Send no sketches in a private run, where a peer may only learn from the vectors on its own edges.
        let reports_vectors = !self.context.spec.pipeline().is_private();
        let bytes =
            |values: &[f32]| if reports_vectors { bytemuck::cast_slice(values).to_vec() } else { Vec::new() };
        let report = v1::PeerReport {
            from: Some(peers::member(self.machine.me())),
            round,
            mass: peers::mass_units(self.machine.mass()),
            holding: peers::mass_units(self.machine.holding()),
            account: i64::try_from(self.machine.account().units()).unwrap_or(i64::MAX),
            epoch: self.machine.membership().epoch(),
            model: bytes(&sketch),
            change: summary.as_ref().map_or_default(|summary| bytes(&summary.sketch)),
            correction: correction.map_or_default(|correction| bytes(&correction)),
        };
        let members: BTreeSet<u64> =
            self.machine.membership().live().iter().map(|member| member.id).collect();
        for id in members.iter().filter(|id| **id != self.machine.me().id) {
            self.outbox.send_control(*id, v1::tell_request::Body::Report(report.clone()));
        }
        let own = LocalRoundMetrics {
            lap: self.round_log.end_round(self.outbox.sent()),
            train_loss: summary.map(|summary| summary.loss),
            scores,
            digest,
            epoch: report.epoch,
            members,
            w: self.machine.mass().value(),
            epsilon,
        };
        self.round_log.record_local(own, &report);
        self.round_log.flush_ready(Instant::now());
        tracing::info!(round, of = self.context.spec.rounds, "round done");
    }

    /// Returns whether this peer has completed all rounds.
    pub(crate) fn finished(&self) -> bool {
        self.context.rounds_done(self.machine.round()) >= self.context.spec.rounds
    }
}
