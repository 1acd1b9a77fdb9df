//! The virtual coordinator. It drives the real round machine as `coordinator::run::RunActor` does: it handles
//! inputs one at a time, performs actions in order, and stalls on a failed write.

use super::{
    SimEvent,
    faults::Fault,
    process::{CoordinatorMemory, check_evaluation},
    receiving::UploadReceiver,
    releases::PrivateReleases,
    store::VirtualStore,
    uploads::{RoundUploads, UploadCall},
    versions::AsyncUpdates,
    world::World,
};
use crate::schedules::{Millis, Mutation, invariants};
use algorithms::MODEL;
use coordinator::{
    closing::digests,
    machine::{Action, AsyncState, Event, MachineSettings, MachineTimer, RoundMachine, RunOutcome, RunPhase},
    store::{RunRecord, StoredRunState, missing},
};
use proto::event::RunEvent;
use site::message::{Assignment, CoordinatorCommand, EvaluationAssignment};
use std::{num::NonZeroU64, sync::Arc, time::Duration};

/// An input that waits for the run's task.
#[derive(Debug)]
pub(super) enum Input {
    /// An event for the machine.
    Event(Event),
    /// A machine timer and the time for which it was set.
    Timer(Millis, MachineTimer),
    /// An upload's header.
    Offer(Box<UploadCall>),
    /// An upload's payload.
    Payload(Box<UploadCall>),
    /// A commit has become durable.
    Committed(Box<RunRecord>),
}

/// The virtual coordinator.
#[derive(Debug)]
pub(super) struct VirtualCoordinator {
    /// The incarnation, which counts crashes.
    pub(super) life: u32,
    /// The round in which the current incarnation started.
    pub(super) began: u64,
    rules: MachineSettings,
    pub(super) store: VirtualStore,
    /// The in-memory copy of the run's record.
    pub(super) record: RunRecord,
    pub(super) process: CoordinatorMemory,
    pub(super) releases: PrivateReleases,
    pub(super) seen: AsyncUpdates,
}

impl VirtualCoordinator {
    pub(super) fn new(world: &World) -> Self {
        let spec = world.spec.as_ref();
        let dimension = world.schedule.dimension;
        let server =
            algorithms::initial_server_state(world.algorithm.as_ref(), Arc::new(vec![0.0; dimension]));
        let mut record = RunRecord {
            vectors: digests(&server),
            length: dimension as u64,
            async_state: spec.asynchronous.map(|_| AsyncState::default()),
            ..RunRecord::accepted(1, spec.clone())
        };
        let mut rules = MachineSettings::from(spec);
        if world.has(Mutation::FewShares) {
            rules.min_updates = 1;
        }
        let mut releases = PrivateReleases::new(world);
        let ledger = releases.submit(world, &mut record);
        Self {
            life: 0,
            began: 0,
            rules,
            store: VirtualStore::new(world, record.clone(), ledger, &server),
            record,
            process: CoordinatorMemory::default(),
            releases,
            seen: AsyncUpdates::default(),
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.process.machine.is_some()
    }

    /// Returns whether the coordinator is blocked on a failed write.
    pub(super) fn is_stalled(&self) -> bool {
        !self.process.due.is_empty()
    }

    pub(super) fn up(&mut self, world: &mut World) {
        let mut restored = self.store.record.restored();
        let round = self.store.record.round;
        if world.has(Mutation::ForgetParticipations) {
            restored.participations.clear();
        }
        world.note(&format!("the coordinator starts in round {round}"));
        self.record.clone_from(&self.store.record);
        self.began = round;
        self.releases.restart();
        self.store.restart();
        self.process.machine = Some(RoundMachine::new(self.rules.clone(), restored));
        self.catch_up(world);
        self.machine(world, Event::Start);
        if !world.has(Mutation::ForgetQuarantine) {
            for worker in self.store.quarantine.clone() {
                self.machine(world, Event::Quarantine { worker, on: true });
            }
        }
    }

    /// Crashes the coordinator and schedules its restart.
    pub(super) fn down(&mut self, world: &mut World) {
        if !self.is_up() {
            return;
        }
        world.report.incidents.coordinator_crashes += 1;
        world.note("the coordinator crashes");
        self.life += 1;
        self.process = CoordinatorMemory::default();
        self.store.crash();
        for connection in world.network.coordinator_died() {
            world.cut(connection);
        }
        let wait = world.dice.between(50, world.schedule.faults.down_ms);
        world.after(wait, SimEvent::Fault(Fault::CoordinatorBack));
    }

    /// Crashes the coordinator and restores its store from the backup.
    pub(super) fn restore(&mut self, world: &mut World) {
        self.down(world);
        if !self.store.restore() {
            return;
        }
        let round = self.store.record.round;
        world.note(&format!("a copy from round {round} is put back"));
        world.report.incidents.restores += 1;
        let rounds = &mut world.report.rounds;
        let kept = rounds.partition_point(|committed| committed.round < round);
        let undone = rounds.split_off(kept);
        world.report.undone.extend(undone);
        self.releases.restore();
    }

    /// Handles a connecting worker that has seen `observed_rounds` rounds. Rounds missing from the store are charged to
    /// the ledger.
    pub(super) fn charge_missing_rounds(&mut self, world: &mut World, observed_rounds: u64) {
        let committed = self.store.record.round;
        if !self.is_up() || observed_rounds <= committed {
            return;
        }
        let missing = missing(observed_rounds, committed, self.began, self.store.noted);
        if let Some(missing) = NonZeroU64::new(missing).filter(|_| !world.has(Mutation::RefundRestored)) {
            self.releases.pay_missing(world, &mut self.store.ledger, observed_rounds, missing);
            self.store.noted = observed_rounds;
        }
        if let Some(ledger) = &self.store.ledger {
            let report = &world.report;
            let checked = invariants::budget_not_refunded(
                ledger.ledger(),
                &report.rounds,
                &report.undone,
                observed_rounds,
            );
            world.require("kept", checked);
        }
    }

    pub(super) fn machine(&mut self, world: &mut World, event: Event) {
        self.input(world, Input::Event(event));
    }

    /// Queues an input for the run's task and processes the queue.
    pub(super) fn input(&mut self, world: &mut World, input: Input) {
        if self.is_up() {
            self.process.inbox.push_back(input);
            self.drain(world);
        }
    }

    fn drain(&mut self, world: &mut World) {
        while !self.is_stalled()
            && let Some(input) = self.process.inbox.pop_front()
        {
            match input {
                Input::Event(event) => {
                    self.process.note_progress(world, &event);
                    let deaf = world.has(Mutation::DeafToProgress);
                    if !(deaf && matches!(event, Event::Progress { .. })) {
                        let actions = self.decide(world, event);
                        self.act(world, actions);
                    }
                }
                Input::Timer(at, token) => self.fire(world, at, token),
                Input::Offer(call) => {
                    if let Some((call, event)) = self.receiver().offered(world, *call) {
                        self.conclude(world, &call, event);
                    }
                }
                Input::Payload(call)
                    if self.process.machine.as_ref().is_some_and(RoundMachine::defers_uploads) =>
                {
                    self.process.held.push(*call);
                }
                Input::Payload(call) => {
                    if let Some(event) = self.receiver().deliver(world, &call) {
                        self.conclude(world, &call, event);
                    }
                }
                Input::Committed(record) => self.committed(world, *record),
            }
        }
    }

    fn receiver(&mut self) -> UploadReceiver<'_> {
        let Self { life: incarnation, record, process, store, releases, .. } = self;
        UploadReceiver { life: *incarnation, record, process, store, releases }
    }

    /// Passes an upload event to the machine, sends the verdict, and then performs the other actions.
    fn conclude(&mut self, world: &mut World, call: &UploadCall, event: Event) {
        let actions = self.decide(world, event);
        let decision = actions.iter().find_map(|action| match action {
            Action::Verdict { decision, .. } => Some(decision.clone()),
            _ => None,
        });
        if let Some(decision) = decision {
            self.receiver().answer(world, call, decision);
        }
        self.act(world, actions);
        self.process.check_quarantine(world, &self.store);
    }

    /// Passes an event to the machine and returns its actions.
    pub(super) fn decide(&mut self, world: &World, event: Event) -> Vec<Action> {
        let Some(machine) = &mut self.process.machine else { return Vec::new() };
        self.releases.supply_secret(world, machine);
        machine.handle(event, world.now)
    }

    pub(super) fn act(&mut self, world: &mut World, actions: Vec<Action>) {
        self.process.check_stragglers(world, &actions);
        self.process.due.extend(actions);
        self.process.pause = 500;
        self.proceed(world);
    }

    /// Performs pending actions until a write fails.
    fn proceed(&mut self, world: &mut World) {
        while let Some(action) = self.process.due.pop_front() {
            if world.faults_stopped() {
                self.process.fuse = None;
            }
            match &mut self.process.fuse {
                Some(0) => return self.down(world),
                Some(left) => *left -= 1,
                None => {}
            }
            let writes = matches!(action, Action::Persist | Action::Quarantine { .. } | Action::End(_));
            if writes && self.store.fails(world) {
                self.process.due.push_front(action);
                let pause = self.process.pause;
                self.process.pause = (pause * 2).min(10_000);
                return world.after(pause, SimEvent::Retry { life: self.life });
            }
            self.perform(world, action);
        }
        self.flush(world);
        self.process.check_armed(world, &self.store);
    }

    /// Retries the failed write.
    pub(super) fn retry(&mut self, world: &mut World) {
        self.proceed(world);
        self.drain(world);
    }

    fn perform(&mut self, world: &mut World, action: Action) {
        let run = world.run.clone();
        match action {
            Action::Persist => self.persist(world),
            Action::Publish(event) => self.publish(world, event),
            Action::Arm { token, at } => self.arm(world, token, at),
            Action::Assign { worker, round, committed, remaining_ms } => {
                self.assign(world, &worker, round, committed, remaining_ms);
            }
            Action::Abandon { worker, round, reason } => {
                self.send_command(world, &worker, CoordinatorCommand::Abandon { run, round, reason });
            }
            Action::Closed { worker, round, included } => {
                if included {
                    self.seen.record_confirmation(world, &self.store, &worker, round);
                }
                self.send_command(world, &worker, CoordinatorCommand::Closed { run, round, included });
            }
            Action::Evaluate { worker, round } => {
                if let Some(model) = self.store.wanted(MODEL, self.record.vectors[MODEL]) {
                    let spec = Arc::clone(&world.spec);
                    let evaluation = EvaluationAssignment {
                        run,
                        round,
                        spec,
                        model,
                        packed: None,
                        buffers: None,
                        committed: None,
                        candidates: None,
                    };
                    self.send_command(world, &worker, CoordinatorCommand::Evaluate(Box::new(evaluation)));
                }
            }
            Action::DropUploads => {
                if !world.has(Mutation::KeepUploads) {
                    self.process.uploads = RoundUploads::default();
                }
            }
            Action::Commit { round, counted, population, population_before, .. } => {
                self.process.check_no_early_close(world);
                self.commit(world, round, counted, population, population_before);
            }
            Action::Quarantine { worker } => {
                world.report.incidents.quarantined += 1;
                self.store.quarantine.insert(worker.clone());
                world.after(0, SimEvent::Quarantine { life: self.life, worker });
            }
            Action::End(end) => self.finish_run(world, &end),
            Action::FederatedDone { found, .. } => check_evaluation(world, &found.sums),
            // Simulated runs use neither model discovery nor secure aggregation.
            Action::Verdict { .. }
            | Action::AskModel { .. }
            | Action::Agree { .. }
            | Action::Seal { .. }
            | Action::AskVote { .. }
            | Action::AskShares { .. }
            | Action::Unmask { .. } => {}
        }
    }

    /// Sends a command to a worker if it is connected.
    pub(super) fn send_command(&self, world: &mut World, worker: &str, command: CoordinatorCommand) {
        self.process.sessions.send_command(world, worker, command);
    }

    /// Sends an assignment, as `coordinator::run::RunActor` does.
    fn assign(
        &self,
        world: &mut World,
        worker: &str,
        round: u64,
        committed: Option<u64>,
        remaining_ms: Millis,
    ) {
        self.store.check_assignment(world, worker, round);
        let record = &self.record;
        let algorithm = world.algorithm.as_ref();
        // In an asynchronous run, the task may be for an older model version.
        let older = record.versions.get(&round).filter(|digest| self.store.has(**digest));
        let model = older.or_else(|| record.vectors.get(MODEL)).into_iter().map(|digest| (MODEL, digest));
        let others = algorithm.down().iter().filter_map(|name| Some((*name, record.vectors.get(*name)?)));
        let now = model.chain(others).filter_map(|(name, digest)| self.store.wanted(name, *digest));
        let then = committed.and_then(|round| record.recalled.get(&round));
        let recalled = then.into_iter().flat_map(|then| {
            let named = |(name, under): &(&str, &str)| self.store.wanted(under, *then.get(*name)?);
            algorithm.recalled().iter().filter_map(named)
        });
        let vectors = now.chain(recalled).collect();
        let assignment = Assignment {
            run: world.run.clone(),
            round,
            spec: Arc::clone(&world.spec),
            lr: world.spec.lr(round),
            committed,
            vectors,
            clip_norm: self.releases.norm_for(world, record, round),
            begins_anew: record.resets_client_state(committed),
            remaining: Duration::from_millis(remaining_ms),
            task: None,
            confirm: None,
            unnegotiated: None,
        };
        self.send_command(world, worker, CoordinatorCommand::Assign(Box::new(assignment)));
    }

    fn arm(&mut self, world: &mut World, token: MachineTimer, mut at: Millis) {
        if matches!(token, MachineTimer::Deadline { .. }) {
            self.process.observed.deadline = at;
            if world.has(Mutation::EarlyDeadline) {
                at -= (at - world.now) / 2;
            }
        }
        self.process.timers.insert((at, token.clone()));
        // A timer set after a stall may already be due.
        world.queue.push(at.max(world.now), SimEvent::Timer { life: self.life, at, token });
    }

    /// Fires a timer. A timer that was set twice for the same time fires once.
    fn fire(&mut self, world: &mut World, at: Millis, token: MachineTimer) {
        if !self.process.timers.remove(&(at, token.clone())) {
            return;
        }
        if world.has(Mutation::IgnoreDeadline) && matches!(token, MachineTimer::Deadline { .. }) {
            return self.process.check_armed(world, &self.store);
        }
        let actions = self.decide(world, Event::Timer(token));
        self.act(world, actions);
    }

    fn finish_run(&mut self, world: &mut World, end: &RunOutcome) {
        world.note(&format!("the run is over: {end:?}"));
        if *end == RunOutcome::Finished {
            let rounds = self.record.round;
            let model_digest = self.record.vectors[MODEL];
            let finished = RunEvent::Finished { rounds, model_digest, reason: None, best: None };
            self.publish(world, finished);
        } else {
            world.require("bounded", Err(format!("the run ended as {end:?}")));
        }
        let last = self.record.async_state.clone().unwrap_or_default().buffer;
        self.record.state = StoredRunState::Finished { reason: None };
        self.persist(world);
        self.seen.check_end(world, &last);
        self.store.check_log(world);
        world.report.finished = Some(world.now);
    }

    /// Describes the current phase, for the report of an unfinished run.
    pub(super) fn describe_phase(&self) -> String {
        match self.process.machine.as_ref().map(|machine| (machine.phase(), machine.cohort())) {
            Some((RunPhase::Training, cohort)) => format!("training {cohort:?}"),
            Some((phase, _)) => phase.label().to_owned(),
            None => "the coordinator is down".to_owned(),
        }
    }
}
