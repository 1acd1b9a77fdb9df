//! The task that handles one run on a relay: it accumulates the region's updates and uploads their sum.
//!
//! The sum is sent once no more updates are expected, or when most of the round's time has passed. Later
//! updates go into another sum. If the coordinator rejects a sum, the relay discards it and ends the sessions
//! of its workers, so that they are assigned again.

use super::{ForwardedUpdate, Relay, members::RoundMembers, sums::send_sum};
use crate::{
    aggregation::{
        aggregator::Contribution, relay_sum::RelaySum, shared_run::SharedRun, upload::ValidatedUpdate,
    },
    fleet::{RunHandle, command::ActorCommand},
    machine::{Event, UploadDecision},
};
use algorithms::{
    MODEL,
    fold::{Accumulator, Fold, Scale, Weighting, accumulators_of},
};
use proto::{
    analysis::ANSWER,
    v1::{
        AbandonReason, Assignment, CoordinatorMessage, Decline, DeclineReason, ElementType, Outcome, Phase,
        Progress, RejectReason, SummedUpdate, UploadHeader, UploadVerdict, VectorShape,
        coordinator_message::Body, worker_message::Body as WorkerBody,
    },
};
use spec::RunSpec;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, interval, sleep_until},
};
use tokio_util::task::AbortOnDropHandle;

/// The longest expected gap between assignments of one round. The relay waits this long for more if it does
/// not know their number, or has not received all of them.
const LINGER: Duration = Duration::from_millis(50);
/// The number of rounds to keep, because assignments for the previous round may still arrive.
const ROUNDS: usize = 2;
/// The interval of progress reports for workers whose updates wait in a sum, so that they do not count as
/// stalled.
const REPORT: Duration = Duration::from_secs(5);

/// A message to a region task, other than an upload.
#[derive(Debug)]
pub(super) enum RegionMessage {
    /// A message from the coordinator to a worker, which arrived on this session.
    Down { worker: String, session: u64, body: Box<Body> },
    /// A worker declined a round.
    Declined { worker: String, round: u64 },
    /// The coordinator accepted an individually forwarded update.
    Passed { worker: String, passed: ForwardedUpdate },
}

/// Identifies a round by number and model, because a coordinator restored from a backup may reuse a round
/// number.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RoundKey {
    round: u64,
    model: Vec<u8>,
}

#[derive(Debug)]
struct RegionRound {
    key: RoundKey,
    members: RoundMembers,
    accumulators: Vec<Accumulator>,
    /// The number of assignments that the coordinator sent together, or 0 if unknown.
    expected: usize,
    /// The time of the last assignment or update.
    changed: Instant,
    /// The time after which the relay stops waiting for updates.
    until: Instant,
    /// The task that is uploading the sum.
    sending: Option<AbortOnDropHandle<()>>,
}

impl RegionRound {
    /// Returns the time at which to send the round's sum, if there is one.
    fn due(&self) -> Option<Instant> {
        let is_complete = self.expected > 0 && self.members.count() >= self.expected;
        let quiet = if is_complete { self.changed } else { self.changed + LINGER };
        let due = if self.members.is_awaiting() { quiet.max(self.until) } else { quiet };
        self.members.has_sum().then_some(due)
    }
}

/// The coordinator's reply to a sum.
type SumReply = (RoundKey, UploadVerdict);

pub(super) struct RegionTask {
    relay: Arc<Relay>,
    shared: Arc<SharedRun>,
    /// The most recently received run file.
    spec: String,
    /// The open rounds, oldest first.
    rounds: Vec<RegionRound>,
    commands: mpsc::Receiver<ActorCommand>,
    orders: mpsc::Receiver<RegionMessage>,
    answers: (mpsc::Sender<SumReply>, mpsc::Receiver<SumReply>),
    /// The number of progress reports sent so far.
    reports: u64,
}

impl RegionTask {
    pub(super) fn new(
        relay: Arc<Relay>,
        run: &RunHandle,
        spec: String,
        commands: mpsc::Receiver<ActorCommand>,
        orders: mpsc::Receiver<RegionMessage>,
    ) -> Self {
        let shared = Arc::clone(&run.shared);
        Self {
            relay,
            shared,
            spec,
            rounds: Vec::new(),
            commands,
            orders,
            answers: mpsc::channel(ROUNDS),
            reports: 0,
        }
    }

    /// Runs until the relay stops, or no longer sums this run.
    pub(super) async fn run(mut self) {
        let stop = self.relay.parts.stop.clone();
        let mut report = interval(REPORT);
        loop {
            let due = self.rounds.iter().filter_map(RegionRound::due).min();
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                // Handle replies first: an assignment that follows an acceptance means that the coordinator
                // lost the sum.
                Some((key, verdict)) = self.answers.1.recv() => self.handle_sum_reply(&key, &verdict),
                order = self.orders.recv() => match order {
                    Some(order) => self.handle_message(order),
                    None => return,
                },
                Some(command) = self.commands.recv() => self.command(command).await,
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => self.send_due(),
                _ = report.tick() => self.report(),
            }
        }
    }

    fn round(&mut self, number: u64) -> Option<&mut RegionRound> {
        self.rounds.iter_mut().rev().find(|round| round.key.round == number)
    }

    fn handle_message(&mut self, order: RegionMessage) {
        match order {
            RegionMessage::Down { worker, session, mut body } => {
                let is_for_worker = match &*body {
                    Body::Assignment(order) => self.assign(&worker, session, order),
                    Body::Abandon(abandon) if abandon.reason() == AbandonReason::Deadline => {
                        let round = self.round(abandon.round);
                        round.is_none_or(|round| round.members.dismiss(&worker))
                    }
                    Body::Abandon(abandon) => {
                        if abandon.reason() == AbandonReason::Paused {
                            self.reconnect_waiting_workers(abandon.round);
                        }
                        self.forget(abandon.round);
                        true
                    }
                    Body::Closed(closed) => {
                        self.forget(closed.round);
                        true
                    }
                    _ => true,
                };
                if is_for_worker {
                    if let Body::Assignment(order) = &mut *body {
                        // Only the relay needs to know how many workers were assigned together.
                        order.together.clear();
                    }
                    self.relay.parts.fleet.send(&worker, CoordinatorMessage { body: Some(*body) });
                }
            }
            RegionMessage::Declined { worker, round } => {
                if let Some(round) = self.round(round) {
                    round.members.dismiss(&worker);
                }
            }
            RegionMessage::Passed { worker, passed } => {
                if let Some(round) = self.round(passed.round) {
                    round.members.record_forwarded(&worker, passed.at);
                }
            }
        }
    }

    /// Records an assignment. Returns whether to forward it to the worker.
    fn assign(&mut self, worker: &str, session: u64, order: &Assignment) -> bool {
        if order.spec != self.spec {
            self.reload(order);
        }
        // The upload service allocates this many integers for an answer.
        let answer_length = (order.answer_length as usize).min(analyses::MAX_ANSWER_WORDS);
        self.shared.answer_length.store(answer_length, Ordering::Relaxed);
        let model = order.vectors.iter().find(|vector| vector.name == MODEL);
        let key = RoundKey { round: order.round, model: model.map_or_default(|model| model.digest.clone()) };
        let now = Instant::now();
        let at = self.rounds.iter().position(|round| round.key == key).unwrap_or_else(|| {
            self.rounds.push(RegionRound {
                key,
                members: RoundMembers::default(),
                accumulators: Vec::new(),
                expected: 0,
                changed: now,
                until: now,
                sending: None,
            });
            if self.rounds.len() > ROUNDS {
                self.rounds.remove(0);
            }
            self.rounds.len() - 1
        });
        let round = &mut self.rounds[at];
        if let Some(passed) = self.relay.forwarded_update(&self.shared.id, worker, order.round)
            && session < passed.at
        {
            round.members.record_forwarded(worker, passed.at);
        }
        // Reserve a fifth of the remaining time for uploading the sum.
        let time_limit = Duration::from_millis(order.remaining_ms / 5 * 4);
        round.until = round.until.max(now.checked_add(time_limit).unwrap_or(now));
        round.changed = now;
        let beginning = self.relay.name.as_str().matches('.').count();
        let together = order.together.get(beginning).map_or(0, |count| *count as usize);
        round.expected = round.expected.max(together);
        round.members.assign(worker, session)
    }

    /// Switches to a changed run file, after an operator has extended the run.
    fn reload(&mut self, order: &Assignment) {
        let spec = RunSpec::from_json(&order.spec);
        match spec.and_then(|spec| RunHandle::for_relay(order, spec, &self.relay.parts.config)) {
            Ok((handle, commands)) => {
                self.shared = Arc::clone(&handle.shared);
                self.relay.parts.fleet.add_run(handle);
                self.commands = commands;
                self.spec.clone_from(&order.spec);
            }
            Err(error) => tracing::warn!(run = order.run, %error, "cannot parse the run file"),
        }
    }

    /// Ends the sessions of workers whose updates are in a sum that will be dropped. If the round was
    /// resumed, they are assigned again when they reconnect.
    fn reconnect_waiting_workers(&self, last: u64) {
        for round in self.rounds.iter().filter(|round| round.key.round <= last) {
            for worker in round.members.waiting() {
                self.relay.parts.fleet.end_session(worker);
            }
        }
    }

    /// Drops all rounds up to and including `last`, which are closed or abandoned.
    fn forget(&mut self, last: u64) {
        self.rounds.retain(|round| round.key.round > last);
        if self.rounds.is_empty() {
            self.shared.inbox.clear();
            self.shared.buffers.clear();
        }
    }

    async fn command(&mut self, command: ActorCommand) {
        match command {
            ActorCommand::Offer { worker, round, reply } => {
                let _ = reply.send(self.offer(&worker, round));
            }
            ActorCommand::Deliver { upload, reply } => {
                let decision = match *upload {
                    // Without a verdict the worker uploads again, and the coordinator then gets the update itself.
                    Contribution::Update(update) if !update.fits_fixed_point() => {
                        return self.relay.forward_separately(&self.shared.id, update.worker);
                    }
                    Contribution::Update(update) => self.deliver(update).await,
                    Contribution::RelaySum(answer) => self.add_answer(&answer),
                    Contribution::Masked(_) => return,
                };
                let _ = reply.send(decision);
            }
            ActorCommand::Refuse { event: Event::Rejected { worker, round, reason, detail }, reply } => {
                if reason.ends_participation() {
                    self.refuse(&worker, round, reason, &detail);
                }
                let _ = reply.send(UploadDecision::reject(reason, detail));
            }
            ActorCommand::Machine(Event::Left { worker }) => {
                for round in &mut self.rounds {
                    round.members.leave(&worker);
                }
            }
            // The services send no other command to a relay.
            _ => {}
        }
    }

    fn offer(&mut self, worker: &str, round: u64) -> UploadDecision {
        let over =
            || UploadDecision::reject(RejectReason::StaleRound, format!("round {round} is not open here"));
        self.round(round).map_or_else(over, |round| round.members.offer(worker))
    }

    /// Adds a validated update to its round's sum.
    async fn deliver(&mut self, upload: ValidatedUpdate) -> UploadDecision {
        let ValidatedUpdate { worker, round, stats, metadata, payload, .. } = upload;
        let decision = self.offer(&worker, round);
        let shared = Arc::clone(&self.shared);
        let own = self.round(round);
        let Some(round) = own.filter(|_| decision == UploadDecision::Accept) else { return decision };
        let mut accumulators = std::mem::take(&mut round.accumulators);
        let folded = tokio::task::spawn_blocking(move || {
            if accumulators.is_empty() {
                accumulators = accumulators_of(shared.folds.clone(), &shared.upload);
            }
            let folded =
                payload.accumulate(shared.spec.combiner, &mut accumulators, &shared.upload, &metadata);
            folded.expect("payloads of a relay are in memory");
            payload.recycle(&shared.buffers);
            accumulators
        });
        // A panic here is a bug, and would leave a partial update in the sum.
        round.accumulators = folded.await.expect("accumulation cannot fail");
        round.changed = Instant::now();
        round.members.record_summed(SummedUpdate {
            worker,
            examples: stats.examples,
            steps: metadata.steps,
            train_loss: stats.train_loss.unwrap_or(f64::NAN),
            seconds: stats.seconds,
        });
        decision
    }

    /// Adds one site's answer in an analysis to its round's sum.
    fn add_answer(&mut self, answer: &RelaySum) -> UploadDecision {
        let worker = answer.updates.first().map_or_default(|update| update.worker.clone());
        let decision = self.offer(&worker, answer.round);
        let Some(round) = self.round(answer.round).filter(|_| decision == UploadDecision::Accept) else {
            return decision;
        };
        let elements = answer.elements.to_vec().expect("payloads of a relay are in memory");
        if round.accumulators.is_empty() {
            let fold = Fold { into: ANSWER, from: ANSWER, weighting: Weighting::Uniform, scale: Scale::One };
            round.accumulators.push(Accumulator::new(fold, elements.len()));
        }
        let sum = &mut round.accumulators[0];
        if sum.length() != elements.len() {
            return UploadDecision::reject(RejectReason::Shape, "the answer belongs to another question");
        }
        sum.merge(&elements, &answer.metadata);
        round.changed = Instant::now();
        round.members.record_summed(SummedUpdate {
            worker,
            examples: 1,
            steps: 1,
            train_loss: f64::NAN,
            seconds: 0.0,
        });
        decision
    }

    /// Reports to the coordinator that a worker's update was rejected, and why.
    fn refuse(&mut self, worker: &str, round: u64, reason: RejectReason, detail: &str) {
        if let Some(round) = self.round(round) {
            round.members.dismiss(worker);
        }
        let detail = format!("relay `{}` refused the update ({}): {detail}", self.relay.name, reason.label());
        let run = self.shared.id.clone();
        let rejected = reason.into();
        let reason = DeclineReason::Training.into();
        let decline = Decline { run, round, reason, detail, rejected, ..Decline::default() };
        self.relay.send_upstream(worker, WorkerBody::Decline(decline));
    }

    fn send_due(&mut self) {
        let now = Instant::now();
        let answers = &self.answers.0;
        let relay = &self.relay;
        let shared = &self.shared;
        for round in self.rounds.iter_mut().filter(|round| round.due().is_some_and(|due| due <= now)) {
            let accumulators = std::mem::take(&mut round.accumulators);
            let summed = round.members.send();
            let shape = |accumulator: &Accumulator| VectorShape {
                name: accumulator.fold().into.to_owned(),
                length: accumulator.length() as u64,
                element: ElementType::Sum.into(),
            };
            let header = UploadHeader {
                run: shared.id.clone(),
                round: round.key.round,
                worker: summed.first().map_or_default(|update| update.worker.clone()),
                vectors: accumulators.iter().map(shape).collect(),
                summed,
                ..UploadHeader::default()
            };
            let relay = Arc::clone(relay);
            let answers = answers.clone();
            let key = round.key.clone();
            round.sending = Some(AbortOnDropHandle::new(tokio::spawn(async move {
                let verdict = send_sum(&relay.link, header, accumulators).await;
                let _ = answers.send((key, verdict)).await;
            })));
        }
    }

    /// Handles the coordinator's reply to a sum.
    fn handle_sum_reply(&mut self, key: &RoundKey, verdict: &UploadVerdict) {
        let at = self.relay.parts.fleet.next_session();
        let Some(round) = self.rounds.iter_mut().find(|round| round.key == *key) else { return };
        round.sending = None;
        if matches!(verdict.outcome(), Outcome::Applied | Outcome::Duplicate) {
            return round.members.confirm(at);
        }
        let (run, round, workers) = (&self.shared.id, key.round, round.members.lose());
        let reason = verdict.reason().label();
        let why = &verdict.detail;
        tracing::warn!(run, round, reason, why, updates = workers.len(), "the coordinator refused a sum");
        if matches!(verdict.reason(), RejectReason::StaleRound | RejectReason::UnknownRun) {
            // The coordinator notifies the workers itself that the round is over.
            return;
        }
        for worker in &workers {
            self.relay.parts.fleet.end_session(worker);
        }
    }

    /// Sends progress reports for workers whose updates wait in a sum, so that they do not count as stalled.
    fn report(&mut self) {
        self.reports += 1;
        for round in &self.rounds {
            for worker in round.members.waiting() {
                let progress = Progress {
                    run: self.shared.id.clone(),
                    round: round.key.round,
                    phase: Phase::Uploading.into(),
                    done: self.reports,
                    due: 0,
                };
                self.relay.send_upstream(worker, WorkerBody::Progress(progress));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_waits_only_while_assignments_may_be_missing() {
        let now = Instant::now();
        let mut round = RegionRound {
            key: RoundKey { round: 1, model: Vec::new() },
            members: RoundMembers::default(),
            accumulators: Vec::new(),
            expected: 2,
            changed: now,
            until: now,
            sending: None,
        };
        let answer = |round: &mut RegionRound, worker: &str| {
            round.members.assign(worker, 0);
            round.members.record_summed(SummedUpdate { worker: worker.into(), ..SummedUpdate::default() });
            round.due()
        };
        assert_eq!(answer(&mut round, "a"), Some(now + LINGER), "one of two orders has not come");
        assert_eq!(answer(&mut round, "b"), Some(now));
        round.expected = 0;
        assert_eq!(round.due(), Some(now + LINGER), "the number of updates is unknown");
    }
}
