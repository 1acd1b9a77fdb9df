//! The simulator's event loop. It pops the next event, dispatches it and checks the invariants.
//!
//! The [`Coordinator`] and its [`Worker`]s interact only through the [`World`], and each message arrives as a
//! later event. Events carry the incarnation of their process, and are ignored if it has crashed since.

mod byzantine;
mod faults;
mod network;
mod noising;
mod process;
mod receiving;
mod releases;
mod serving;
mod sessions;
mod store;
mod storing;
mod uploads;
mod versions;
mod working;
mod world;

use crate::schedules::{Millis, Report, Schedule, ScheduleError, invariants};
use coordinator::{machine, store::RunRecord};
use faults::Fault;
use network::Parcel;
use noising::Sealing;
use serving::{Coordinator, Input};
use std::sync::Arc;
use storing::Commit;
use uploads::Call;
use worker::{
    client_state::Durable,
    message::Say,
    session::{Event, JobId, Token},
};
use working::{Step, Worker};
use world::World;

/// An event in the simulator's queue.
#[derive(Debug)]
enum Happening {
    /// A message arrives.
    Arrival { connection: u64, parcel: Box<Parcel> },
    /// The worker learns whether its connection is open.
    Opened { connection: u64 },
    /// The worker learns that its connection broke.
    WorkerLost { connection: u64 },
    /// The coordinator learns that a connection broke.
    CoordinatorLost { connection: u64 },
    /// The coordinator checks whether a session has timed out.
    Quiet { connection: u64 },
    /// A timer of a worker's session.
    Fired { worker: usize, life: u32, token: Token },
    /// A worker's job takes its next step.
    Job { worker: usize, life: u32, job: JobId, step: Step },
    /// A timer of the round machine.
    Timer { life: u32, at: Millis, token: machine::Token },
    /// An upload's payload has been fully received.
    Payload { life: u32, call: Box<Call> },
    /// One write of a commit reaches the coordinator's disk.
    Written { life: u32, commit: Box<Commit> },
    /// The coordinator learns that a commit is durable.
    Committed { life: u32, record: Box<RunRecord> },
    /// The coordinator retries a failed write.
    Retry { life: u32 },
    /// The fleet notifies the run that a worker is quarantined.
    Quarantine { life: u32, worker: String },
    /// A fault, or a recovery from one.
    Fault(Fault),
}

/// The state of a simulated run.
#[derive(Debug)]
struct Federation {
    world: World,
    coordinator: Coordinator,
    workers: Vec<Worker>,
}

/// Runs a schedule until it finishes, exceeds its time bound or violates an invariant.
///
/// # Errors
/// Fails if the schedule is invalid. A violated invariant is recorded in the report instead.
pub fn run(schedule: &Schedule) -> Result<Report, ScheduleError> {
    let mut federation = Federation::new(schedule)?;
    federation.go();
    let Federation { world: World { now, mut report, .. }, coordinator, .. } = federation;
    report.server = coordinator.store.vectors();
    if report.violation.is_none() {
        let standing = coordinator.standing();
        let checked = invariants::bounded(schedule, &report).map_err(|why| format!("{why}; {standing}"));
        report.require("bounded", now, checked);
    }
    Ok(report)
}

impl Federation {
    fn new(schedule: &Schedule) -> Result<Self, ScheduleError> {
        let world = World::new(schedule)?;
        let sealing = Arc::new(Sealing::new(&world));
        let workers = (0..schedule.workers).map(|number| Worker::new(number, &world, Arc::clone(&sealing)));
        Ok(Self { workers: workers.collect(), coordinator: Coordinator::new(&world), world })
    }

    fn go(&mut self) {
        self.coordinator.up(&mut self.world);
        for worker in &mut self.workers {
            worker.up(&mut self.world);
        }
        self.plan_faults();
        let bound = self.world.schedule.bound();
        while let Some((at, happening)) = self.world.queue.pop() {
            let report = &mut self.world.report;
            if at > bound || report.finished.is_some() || report.violation.is_some() {
                break;
            }
            self.world.now = at;
            report.events += 1;
            self.happen(happening);
        }
        if self.world.report.finished.is_some() {
            self.check_balance();
        }
    }

    fn happen(&mut self, happening: Happening) {
        let Self { world, coordinator, workers } = self;
        match happening {
            Happening::Arrival { connection, parcel } => self.arrive(connection, *parcel),
            Happening::Opened { connection } => {
                let Some(worker) = world.network.holder(connection) else { return };
                let answered = coordinator.is_up() && world.network.worker_of(connection).is_some();
                let lost = || Event::Lost("nobody answers".to_owned());
                workers[worker].session(world, if answered { Event::Opened } else { lost() });
            }
            Happening::WorkerLost { connection } => {
                let Some(worker) = world.network.holder(connection) else { return };
                workers[worker].session(world, Event::Lost("the connection broke".to_owned()));
            }
            Happening::Fired { worker, life, token } => {
                if workers[worker].life == life {
                    workers[worker].session(world, Event::Fired(token));
                }
            }
            Happening::Job { worker, life, job, step } => {
                if workers[worker].life == life {
                    workers[worker].step(world, coordinator, job, step);
                }
            }
            Happening::Fault(fault) => self.fault(fault),
            happening => self.happen_to_coordinator(happening),
        }
    }

    fn happen_to_coordinator(&mut self, happening: Happening) {
        let Self { world, coordinator, .. } = self;
        let sessions = &mut coordinator.process.sessions;
        let now = coordinator.life;
        match happening {
            Happening::CoordinatorLost { connection } => {
                if let Some(event) = sessions.leave(world, connection, "the connection broke") {
                    coordinator.machine(world, event);
                }
            }
            Happening::Quiet { connection } => {
                if let Some(event) = sessions.look(world, connection) {
                    coordinator.machine(world, event);
                }
            }
            Happening::Timer { life, at, token } if life == now => {
                coordinator.input(world, Input::Timer(at, token));
            }
            Happening::Payload { life, call } if life == now => {
                coordinator.input(world, Input::Payload(call));
            }
            Happening::Written { life, commit } if life == now => {
                let is_durable = coordinator.written(world, commit);
                if is_durable {
                    self.check_balance();
                }
            }
            Happening::Committed { life, record } if life == now => {
                coordinator.input(world, Input::Committed(record));
            }
            Happening::Retry { life } if life == now => coordinator.retry(world),
            Happening::Quarantine { life, worker } if life == now => {
                coordinator.machine(world, machine::Event::Quarantine { worker, on: true });
            }
            // Ignore events of an earlier incarnation.
            _ => {}
        }
    }

    /// Delivers a message if both ends of its connection are still alive.
    fn arrive(&mut self, connection: u64, parcel: Parcel) {
        let Self { world, coordinator, workers } = self;
        let worker = world.network.worker_of(connection).filter(|_| coordinator.is_up());
        let Some(worker) = worker else { return };
        let is_held = world.network.holder(connection).is_some();
        match parcel {
            Parcel::Ordered(command) if is_held => {
                workers[worker].hear(&command);
                workers[worker].session(world, Event::Received(command));
            }
            Parcel::Verdict(job, decision) if is_held => workers[worker].verdict(world, job, &decision),
            Parcel::Ordered(_) | Parcel::Verdict(..) => {}
            Parcel::Upload(job, upload) => {
                let call = Call { connection, worker, job, upload: *upload };
                coordinator.input(world, Input::Offer(Box::new(call)));
            }
            said => {
                if matches!(said, Parcel::Said(Say::Hello)) {
                    coordinator.learn_of_lost(world, workers[worker].heard);
                }
                if let Some(event) = coordinator.process.sessions.hear(world, connection, worker, said) {
                    coordinator.machine(world, event);
                }
            }
        }
    }

    /// Checks that client and server states agree, after a round has become durable.
    fn check_balance(&mut self) {
        let Self { world, coordinator, workers } = self;
        let store = &coordinator.store;
        let members = workers.iter().filter(|worker| store.record.members.contains(&worker.name));
        let settled = |worker: &Worker| {
            let committed = store.counted(&worker.name);
            let own = invariants::settled(&worker.disk, committed);
            // The state that a worker lost with its disk remains part of the server's mean.
            let state = match &worker.ghost {
                Some(ghost) if own.round != committed => invariants::settled(ghost, committed),
                _ => own,
            };
            (state, committed)
        };
        let states: Vec<(Durable, Option<u64>)> = members.map(settled).collect();
        let vectors = store.vectors();
        let algorithm = Arc::clone(&world.algorithm);
        for name in algorithm.mirrored() {
            world.require("balance", invariants::balance(name, &vectors[*name], &states));
        }
    }
}
