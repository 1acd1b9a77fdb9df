//! The virtual coordinator's writes, mirroring `coordinator::run::{rounds, commit}`. Failed writes are
//! retried. A commit writes the vectors and then the record, and the process may crash between the two.

use super::{
    SimEvent,
    releases::Release,
    uploads::RoundUploads,
    versions::PendingVersion,
    virtual_coordinator::{Input, VirtualCoordinator},
    world::World,
};
use crate::schedules::{CommittedRound, Millis, Mutation, invariants};
use algorithms::{MODEL, RoundMetadata, Vector, Vectors};
use coordinator::{
    closing::{ClosingRound, close_round},
    machine::{AcceptedUpdate, Event, RoundMachine},
    store::{RunRecord, StoredRunState},
};
use proto::event::RunEvent;
use site::message::CoordinatorCommand;
use std::{convert::Infallible, sync::Arc};

/// A commit on its way to the disk.
#[derive(Debug)]
pub(super) struct Commit {
    round: u64,
    /// The run's record. It is advanced to the next round when the vectors are written.
    record: RunRecord,
    means: Vectors,
    metadata: RoundMetadata,
    population: usize,
    counted: Vec<AcceptedUpdate>,
    participants: Vec<String>,
    /// Model after the round, once the vectors are written.
    written: Option<Vector>,
    /// Backoff before the next write attempt.
    pause: Millis,
}

/// Copies the machine's durable state into `record`, applying any planted defects.
fn follow(world: &World, record: &mut RunRecord, machine: &RoundMachine, committed: bool) {
    let is_empty = committed && !world.has(Mutation::BufferTwice);
    record.sync_from_machine(machine, is_empty || world.has(Mutation::LoseBuffer));
    if world.has(Mutation::DropVersions) {
        record.versions.clear();
    }
}

impl VirtualCoordinator {
    pub(super) fn publish(&mut self, world: &mut World, event: RunEvent) {
        world.note(&format!("run: {event:?}"));
        self.process.check_event(world, &event);
        self.store.log.push(event);
    }

    /// Writes events without a sync. It does nothing during a commit, which holds earlier events, so that the
    /// log stays contiguous.
    pub(super) fn flush(&mut self, world: &mut World) {
        if !self.is_up() || self.process.is_committing {
            return;
        }
        if !self.store.fails(world) {
            self.store.log.append();
        } else if world.has(Mutation::LoseEvents) {
            self.store.log.lose();
        }
        self.store.check_log(world);
    }

    /// After a restart, publishes the commit event that the crashed process did not get to publish.
    pub(super) fn catch_up(&mut self, world: &mut World) {
        let Some(last) = world.report.rounds.last() else { return };
        let round = last.round;
        let participants = last.participants.len();
        let model_digest = last.digests[MODEL];
        if !self.store.log.has_commit(round) {
            self.publish(world, RunEvent::RoundCommitted { round, participants, model_digest });
        }
    }

    /// Writes the record with the events so far.
    pub(super) fn persist(&mut self, world: &World) {
        let Some(machine) = &self.process.machine else { return };
        let record = &mut self.record;
        follow(world, record, machine, false);
        if let StoredRunState::Active {} | StoredRunState::Paused {} = record.state {
            record.state =
                if machine.is_paused() { StoredRunState::Paused {} } else { StoredRunState::Active {} };
        }
        record.opening = machine.opening();
        // Planted defect: skip the write, so that workers are assigned before the round is durable.
        if !world.has(Mutation::AssignBeforeDisk) {
            self.store.save(record);
        }
    }

    /// Starts a commit.
    pub(super) fn commit(
        &mut self,
        world: &mut World,
        round: u64,
        counted: Vec<AcceptedUpdate>,
        population: usize,
        population_before: usize,
    ) {
        self.flush(world);
        let Some(machine) = &self.process.machine else { return };
        let mut record = self.record.clone();
        follow(world, &mut record, machine, true);
        let participants: Vec<String> = counted.iter().map(|counted| counted.worker.clone()).collect();
        let means = self.means(world, &mut record, round, &participants);
        self.process.uploads = RoundUploads::default();
        self.process.is_committing = true;
        if world.has(Mutation::ConfirmBeforeDisk) {
            for worker in &participants {
                let run = world.run.clone();
                self.send_command(world, worker, CoordinatorCommand::Closed { run, round, included: true });
            }
        }
        let newcomers = !world.has(Mutation::ForgetNewcomers);
        let metadata = RoundMetadata {
            included: counted.len(),
            population: if newcomers { population } else { population_before },
            population_before,
        };
        let written = None;
        let pause = 500;
        let commit =
            Commit { round, record, means, metadata, population, counted, participants, written, pause };
        let wait = world.dice.between(5, 400);
        self.later_written(world, Box::new(commit), wait);
    }

    /// The means of a round or version.
    fn means(
        &mut self,
        world: &mut World,
        record: &mut RunRecord,
        round: u64,
        participants: &[String],
    ) -> Vectors {
        let machine = self.process.machine.as_ref();
        if let Some((rules, async_state)) =
            world.spec.asynchronous.zip(machine.and_then(RoundMachine::async_state))
        {
            let buffer = async_state.buffer.clone();
            let version =
                PendingVersion { rules, number: round, buffer, record: &self.record, store: &self.store };
            return version.mean(world, &self.seen);
        }
        let secret = machine.and_then(|machine| machine.secret().cloned());
        let release = Release { round, participants, secret, life: self.life, began: self.began };
        let uploads = &mut self.process.uploads;
        if let Some(means) = self.releases.mean(world, uploads, record, &release) {
            if world.has(Mutation::NormBeforeLedger) {
                self.store.record.privacy.clone_from(&record.privacy);
            }
            return means;
        }
        uploads.mean(world, participants)
    }

    fn later_written(&self, world: &mut World, commit: Box<Commit>, wait: Millis) {
        world.after(wait, SimEvent::Written { life: self.life, commit });
    }

    /// Performs a commit's next write, first the vectors and then the record. Returns whether the round is
    /// now durable.
    pub(super) fn written(&mut self, world: &mut World, mut commit: Box<Commit>) -> bool {
        if self.store.fails(world) {
            let wait = commit.pause;
            commit.pause = (wait * 2).min(10_000);
            self.later_written(world, commit, wait);
            return false;
        }
        let Some(model) = commit.written.take() else {
            commit.written = Some(self.close(world, &mut commit));
            let wait = world.dice.between(1, 50);
            self.later_written(world, commit, wait);
            return false;
        };
        let Commit { round, record, participants, .. } = *commit;
        if !world.has(Mutation::ReleaseBeforeLedger) {
            self.releases.charge(world, &mut self.store.ledger, round + 1);
        }
        if let Some(machine) = self.process.machine.as_ref().filter(|machine| machine.round() == round)
            && let Some(async_state) = machine.async_state()
        {
            self.seen.count(&async_state.buffer);
        }
        world.require("monotone", invariants::monotone(&world.report.rounds, round));
        let digests = record.vectors.clone();
        world.note(&format!("disk: round {round} with {participants:?}, model {}", digests[MODEL]));
        world.report.rounds.push(CommittedRound { round, at: world.now, participants, digests, model });
        self.store.save(&record);
        self.releases.check(world, &self.store, round);
        let wait = world.dice.between(0, 200);
        world.after(wait, SimEvent::Committed { life: self.life, record: Box::new(record) });
        true
    }

    /// Closes the commit's round, writes its vectors and returns the new model.
    fn close(&mut self, world: &World, commit: &mut Commit) -> Vector {
        let mut server = self.store.vectors();
        let counted: &[AcceptedUpdate] =
            if world.has(Mutation::ForgetCounted) { &[] } else { &commit.counted };
        let closing = ClosingRound {
            algorithm: world.algorithm.as_ref(),
            round: commit.round,
            facts: commit.metadata,
            population: commit.population,
            counted,
        };
        let before = commit.record.vectors.clone();
        let write = |server: &Vectors| {
            let digests = self.store.put_all(server);
            Ok::<_, Infallible>(if world.has(Mutation::NameOldVectors) { before } else { digests })
        };
        let Ok(()) = close_round(&mut commit.record, &mut server, &commit.means, &closing, write);
        Arc::clone(&server[MODEL])
    }

    /// Continues after a commit has become durable.
    pub(super) fn committed(&mut self, world: &mut World, mut record: RunRecord) {
        let round = record.round - 1;
        let digest = record.vectors[MODEL];
        self.process.is_committing = false;
        self.releases.charge(world, &mut self.store.ledger, round + 1);
        // An operator may have paused the run meanwhile.
        record.state.clone_from(&self.record.state);
        if !world.has(Mutation::StaleRecord) {
            self.record = record;
        }
        let actions = self.decide(world, Event::Committed { round, digest });
        if world.spec.asynchronous.is_some() {
            self.store.collect(self.record.digests());
        }
        self.act(world, actions);
        for call in std::mem::take(&mut self.process.held) {
            self.input(world, Input::Payload(Box::new(call)));
        }
    }
}
