//! A peer's event loop. It feeds events and timers to the mixing state machine, and persists the state before
//! performing the resulting actions.
//!
//! Each component of the node owns its data. Logic that spans components is here, except for membership,
//! which is in `watch`.

use super::{
    clock::Clock,
    context::PeerContext,
    finish::Finish,
    local_training::LocalTraining,
    outbox::Outbox,
    partition_recovery::PartitionRecovery,
    reachability::Reachability,
    receipt_log::ReceiptLog,
    revoke::RevocationLists,
    round_log::{Own, RoundLog},
    serve::{Ask, Input},
    status::Description,
    store::{Record, Store},
    work::{ModelSummary, Outcome},
};
use crate::WorkerError;
use gossip::machine::{Action, Body, Envelope, Event, Machine, Phase};
use proto::{peers, v1};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

/// Time allowed for sending the last messages after leaving.
const FAREWELL: Duration = Duration::from_secs(1);

/// A peer that has joined the run.
pub(super) struct Node {
    pub(super) context: Arc<PeerContext>,
    pub(super) machine: Machine<f32>,
    pub(super) store: Arc<Store>,
    pub(super) clock: Clock,
    pub(super) outbox: Outbox,
    pub(super) training: LocalTraining,
    pub(super) round_log: RoundLog,
    /// Log of received vectors, in private runs.
    pub(super) receipts: Option<ReceiptLog>,
    pub(super) reachability: Reachability,
    pub(super) revocations: RevocationLists,
    pub(super) recovery: PartitionRecovery,
    pub(super) description: Description,
    /// Detects the end of the run. With `None`, the peer runs until it is stopped.
    pub(super) finish: Option<Finish>,
    /// Whether an operator has asked this peer to leave the run.
    pub(super) leaving: bool,
}

/// Reason why a peer exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// The peer was stopped and its state is kept.
    Stopped,
    /// The peer left the run and handed over its model and push-sum weight.
    Left,
    /// This peer and all other members completed all rounds.
    Done,
}

impl Node {
    /// Runs the event loop until the peer is stopped, leaves or finishes.
    pub(super) async fn run(
        mut self,
        mut inputs: mpsc::Receiver<Input>,
        stop: CancellationToken,
    ) -> Result<Ended, WorkerError> {
        self.look().await?;
        self.drive(Event::Start).await?;
        let ended = loop {
            let pause = self.clock.pause();
            tokio::select! {
                biased;
                () = stop.cancelled() => break Ended::Stopped,
                outcome = self.training.next() => self.worked(outcome?).await?,
                Some(input) = inputs.recv() => self.input(input).await?,
                () = sleep(pause) => {}
            }
            if self.clock.wakes() {
                self.drive(Event::Tick).await?;
            }
            if self.clock.is_look_due() {
                self.look().await?;
                if self.is_done_everywhere() {
                    tracing::info!("all peers have done all rounds");
                    break Ended::Done;
                }
            }
            if self.recovery.is_evicted() && !self.leaving {
                self.come_back().await?;
            }
            // A peer that was evicted while leaving also exits, because the others have already fenced its
            // push-sum weight.
            if self.leaving && (self.recovery.is_evicted() || self.machine.phase() == Phase::Over) {
                // Let the last messages go out, then delete the state so that a restart is a new incarnation.
                sleep(FAREWELL).await;
                let _ = std::fs::remove_file(self.store.path("state"));
                break Ended::Left;
            }
        };
        drop(inputs);
        self.training.stop().await;
        Ok(ended)
    }

    async fn input(&mut self, input: Input) -> Result<(), WorkerError> {
        match input {
            Input::Message(Envelope { from, body: Body::Membership(theirs), .. }, _) => {
                self.hear_membership(from, theirs).await
            }
            Input::Message(envelope, bytes) => {
                self.round_log.receive(bytes);
                if let Some(receipts) = &mut self.receipts {
                    receipts.heard(&envelope, &self.machine)?;
                }
                let from = envelope.from;
                let missed = self.machine.missed(&envelope);
                self.drive(Event::Received(envelope)).await?;
                self.follow(from, missed).await
            }
            Input::Report(report) => {
                self.round_log.report(&report);
                self.round_log.settle(Instant::now());
                Ok(())
            }
            Input::Ask(Ask::Leave) => {
                self.leaving = true;
                self.drive(Event::Leave).await
            }
            Input::Ask(ask) => {
                self.answer(ask);
                Ok(())
            }
        }
    }

    fn answer(&self, ask: Ask) {
        match ask {
            Ask::Meet(reply) => {
                let membership = Some(peers::membership(self.machine.membership()));
                let _ = reply.send(v1::MeetReply {
                    begun: true,
                    membership,
                    round: self.machine.round(),
                    first_marks: Vec::new(),
                });
            }
            Ask::Status(reply) => {
                let last = self.round_log.last.as_deref();
                drop(reply.send(self.description.status(&self.machine, &self.reachability, last)));
            }
            Ask::Model(reply) => {
                let rounds = self.context.rounds_done(self.machine.round());
                let model = self.machine.model();
                let _ = reply.send(model.map(|model| (self.description.header(rounds, &model), model)));
            }
            Ask::Leave => {}
        }
    }

    /// Handles one event: runs the state machine, persists its state, and then performs its actions.
    pub(super) async fn drive(&mut self, event: Event<f32>) -> Result<(), WorkerError> {
        let settles = match &event {
            Event::Trained { .. } | Event::Membership(_) | Event::Leave | Event::Start => true,
            Event::Received(envelope) => {
                matches!(envelope.body, Body::Transfer(_) | Body::Verdict { .. } | Body::Membership(_))
            }
            Event::Suspected { .. } | Event::Tick => false,
        };
        let held = self.machine.holding();
        let actions = self.machine.handle(event, self.clock.now());
        let decided = actions.iter().any(|action| !matches!(action, Action::WakeAt(_) | Action::Ignored(_)));
        // Check this for every event, because a leaving peer hands over everything as soon as it is allowed
        // to.
        let moved = self.machine.holding() != held
            || actions.iter().any(|action| !matches!(action, Action::WakeAt(_) | Action::Send(_)));
        // Never persist an evicted state. After a crash, the peer resumes from the previous state and learns
        // of the eviction again.
        let evicted = actions.contains(&Action::Evicted);
        if !evicted && (moved || settles && decided) {
            self.save().await?;
        }
        self.context.shared.note_settled(self.machine.settled());
        for action in actions {
            self.act(action);
        }
        Ok(())
    }

    async fn save(&mut self) -> Result<(), WorkerError> {
        let run = self.context.shared.run;
        let machine = self.machine.state().clone();
        let last_end = self.training.last_end().map(Into::into);
        let store = Arc::clone(&self.store);
        let shared = Arc::clone(&self.context.shared);
        let written = spawn_blocking(move || store.save(Record { run, machine, last_end }, &shared.digests));
        let written = written.await.map_err(|error| error.to_string()).flatten();
        written.map_err(|problem| WorkerError::StateDir { path: self.store.path("state"), problem })
    }

    fn act(&mut self, action: Action<f32>) {
        match action {
            Action::Send(envelope) => self.outbox.send(envelope),
            Action::Train { round } => self.training.want(round, &mut self.machine),
            Action::WakeAt(at) => self.clock.wake_at(Some(at)),
            Action::Epoch { number, account, fallback } => {
                let members = self.machine.membership().live().len();
                let account = account.value();
                tracing::info!(epoch = number, members, account, "membership changed");
                if let Some(why) = fallback {
                    tracing::warn!(why, "falling back to a ring topology");
                }
                self.tell_everybody();
            }
            Action::Evicted => self.recovery.evict(),
            Action::Left => self.farewell(),
            Action::Ignored(what) => tracing::warn!(what, "ignored"),
        }
    }

    async fn worked(&mut self, outcome: Outcome) -> Result<(), WorkerError> {
        match outcome {
            Outcome::Measured { life, step, measured } => {
                if self.training.is_current(life) {
                    self.report(step, measured);
                }
            }
            Outcome::Done { life, step, trained, trainer } => {
                self.training.take_back(trainer);
                let trained = trained.map_err(|error| WorkerError::Training(error.to_string()))?;
                match trained.filter(|_| self.training.is_current(life)) {
                    Some(trained) => {
                        let done = self.training.keep(step, trained);
                        self.drive(Event::Trained { round: step, done }).await?;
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

    /// Reports the round before `step` to all members and records it in the metrics log.
    fn report(&mut self, step: u64, measured: ModelSummary) {
        let ModelSummary { sketch, correction, digest, scores } = measured;
        let round = self.context.rounds_done(step).saturating_sub(1);
        let summary = self.training.take_summary();
        // Send no sketches in a private run, where a peer may only learn from the vectors on its own edges.
        let told = self.context.spec.privacy.is_none();
        let bytes = |values: &[f32]| if told { bytemuck::cast_slice(values).to_vec() } else { Vec::new() };
        let report = v1::PeerReport {
            from: Some(peers::member(self.machine.me())),
            round,
            mass: peers::units(self.machine.mass()),
            holding: peers::units(self.machine.holding()),
            account: i64::try_from(self.machine.account().units()).unwrap_or(i64::MAX),
            epoch: self.machine.membership().epoch(),
            model: bytes(&sketch),
            change: summary.as_ref().map(|summary| bytes(&summary.sketch)).unwrap_or_default(),
            correction: correction.map(|correction| bytes(&correction)).unwrap_or_default(),
        };
        let members: BTreeSet<u64> =
            self.machine.membership().live().iter().map(|member| member.id).collect();
        for id in members.iter().filter(|id| **id != self.machine.me().id) {
            self.outbox.tell(*id, v1::tell_request::Body::Report(report.clone()));
        }
        let own = Own {
            lap: self.round_log.lap(self.outbox.sent()),
            train_loss: summary.map(|summary| summary.loss),
            scores,
            digest,
            epoch: report.epoch,
            members,
            w: self.machine.mass().value(),
            epsilon: self.training.epsilon(),
        };
        self.round_log.done(round, own);
        self.round_log.report(&report);
        self.round_log.settle(Instant::now());
        tracing::info!(round, of = self.context.spec.rounds, "round done");
    }

    /// Returns whether this peer has completed all rounds.
    pub(super) fn finished(&self) -> bool {
        self.context.rounds_done(self.machine.round()) >= self.context.spec.rounds
    }

    /// Returns whether the peer should exit because all members have finished. Polls the others until they
    /// have.
    fn is_done_everywhere(&mut self) -> bool {
        let is_done = self.finished() && self.training.is_idle() && self.round_log.is_written();
        let Some(finish) = self.finish.as_mut().filter(|_| is_done) else { return false };
        finish.is_done_everywhere(&self.context, &self.machine, &self.reachability)
    }
}
