//! The simulator's event loop. It pops the next event, dispatches it and checks the invariants.
//!
//! The [`VirtualCoordinator`] and its [`VirtualWorker`]s interact only through the [`World`], and each message arrives as a
//! later event. Events carry the incarnation of their process, and are ignored if it has crashed since.

mod byzantine;
mod commits;
mod faults;
mod network;
mod process;
mod receiving;
mod releases;
mod sessions;
mod store;
mod uploads;
mod versions;
mod virtual_coordinator;
mod virtual_worker;
mod worker_privacy;
mod world;

use crate::schedules::{Millis, Schedule, ScheduleError, ScheduleReport, invariants};
use commits::Commit;
use coordinator::{machine, store::RunRecord};
use faults::Fault;
use network::SimMessage;
use site::{client_state::DurableClientState, message::OutgoingMessage};
use std::sync::Arc;
use uploads::UploadCall;
use virtual_coordinator::{Input, VirtualCoordinator};
use virtual_worker::{JobStep, VirtualWorker};
use worker::session::{JobId, SessionEvent, TimerToken};
use worker_privacy::SharedPrivacySettings;
use world::World;

/// An event in the simulator's queue.
#[derive(Debug)]
enum SimEvent {
    /// A message arrives.
    Arrival { connection: u64, parcel: Box<SimMessage> },
    /// The worker learns whether its connection is open.
    Opened { connection: u64 },
    /// The worker learns that its connection broke.
    WorkerLost { connection: u64 },
    /// The coordinator learns that a connection broke.
    CoordinatorLost { connection: u64 },
    /// The coordinator checks whether a session has timed out.
    Quiet { connection: u64 },
    /// A timer of a worker's session.
    Fired { worker: usize, life: u32, token: TimerToken },
    /// A worker's job takes its next step.
    Job { worker: usize, life: u32, job: JobId, step: JobStep },
    /// A timer of the round machine.
    Timer { life: u32, at: Millis, token: machine::MachineTimer },
    /// An upload's payload has been fully received.
    Payload { life: u32, call: Box<UploadCall> },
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
    coordinator: VirtualCoordinator,
    workers: Vec<VirtualWorker>,
}

/// Runs a schedule until it finishes, exceeds its time bound or violates an invariant.
///
/// # Errors
/// Fails if the schedule is invalid. A violated invariant is recorded in the report instead.
pub fn run(schedule: &Schedule) -> Result<ScheduleReport, ScheduleError> {
    let mut federation = Federation::new(schedule)?;
    federation.run_event_loop();
    let Federation { world: World { now, mut report, .. }, coordinator, .. } = federation;
    report.server = coordinator.store.vectors();
    if report.violation.is_none() {
        let standing = coordinator.describe_phase();
        let checked = invariants::bounded(schedule, &report).map_err(|why| format!("{why}; {standing}"));
        report.require("bounded", now, checked);
    }
    Ok(report)
}

impl Federation {
    fn new(schedule: &Schedule) -> Result<Self, ScheduleError> {
        let world = World::new(schedule)?;
        let sealing = Arc::new(SharedPrivacySettings::new(&world));
        let workers =
            (0..schedule.workers).map(|number| VirtualWorker::new(number, &world, Arc::clone(&sealing)));
        Ok(Self { workers: workers.collect(), coordinator: VirtualCoordinator::new(&world), world })
    }

    fn run_event_loop(&mut self) {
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
            self.dispatch(happening);
        }
        if self.world.report.finished.is_some() {
            self.check_balance();
        }
    }

    fn dispatch(&mut self, happening: SimEvent) {
        let Self { world, coordinator, workers } = self;
        match happening {
            SimEvent::Arrival { connection, parcel } => self.arrive(connection, *parcel),
            SimEvent::Opened { connection } => {
                let Some(worker) = world.network.holder(connection) else { return };
                let answered = coordinator.is_up() && world.network.worker_of(connection).is_some();
                let lost = || SessionEvent::Lost("nobody answers".to_owned());
                workers[worker].session(world, if answered { SessionEvent::Opened } else { lost() });
            }
            SimEvent::WorkerLost { connection } => {
                let Some(worker) = world.network.holder(connection) else { return };
                workers[worker].session(world, SessionEvent::Lost("the connection broke".to_owned()));
            }
            SimEvent::Fired { worker, life: incarnation, token } => {
                if workers[worker].life == incarnation {
                    workers[worker].session(world, SessionEvent::Fired(token));
                }
            }
            SimEvent::Job { worker, life: incarnation, job, step } => {
                if workers[worker].life == incarnation {
                    workers[worker].step(world, coordinator, job, step);
                }
            }
            SimEvent::Fault(fault) => self.fault(fault),
            happening => self.dispatch_to_coordinator(happening),
        }
    }

    fn dispatch_to_coordinator(&mut self, happening: SimEvent) {
        let Self { world, coordinator, .. } = self;
        let sessions = &mut coordinator.process.sessions;
        let now = coordinator.life;
        match happening {
            SimEvent::CoordinatorLost { connection } => {
                if let Some(event) = sessions.leave(world, connection, "the connection broke") {
                    coordinator.machine(world, event);
                }
            }
            SimEvent::Quiet { connection } => {
                if let Some(event) = sessions.check_timeout(world, connection) {
                    coordinator.machine(world, event);
                }
            }
            SimEvent::Timer { life: incarnation, at, token } if incarnation == now => {
                coordinator.input(world, Input::Timer(at, token));
            }
            SimEvent::Payload { life: incarnation, call } if incarnation == now => {
                coordinator.input(world, Input::Payload(call));
            }
            SimEvent::Written { life: incarnation, commit } if incarnation == now => {
                let is_durable = coordinator.written(world, commit);
                if is_durable {
                    self.check_balance();
                }
            }
            SimEvent::Committed { life: incarnation, record } if incarnation == now => {
                coordinator.input(world, Input::Committed(record));
            }
            SimEvent::Retry { life: incarnation } if incarnation == now => coordinator.retry(world),
            SimEvent::Quarantine { life: incarnation, worker } if incarnation == now => {
                coordinator.machine(world, machine::Event::Quarantine { worker, on: true });
            }
            // Ignore events of an earlier incarnation.
            _ => {}
        }
    }

    /// Delivers a message if both ends of its connection are still alive.
    fn arrive(&mut self, connection: u64, parcel: SimMessage) {
        let Self { world, coordinator, workers } = self;
        let worker = world.network.worker_of(connection).filter(|_| coordinator.is_up());
        let Some(worker) = worker else { return };
        let is_held = world.network.holder(connection).is_some();
        match parcel {
            SimMessage::Ordered(command) if is_held => {
                workers[worker].track_rounds(&command);
                workers[worker].session(world, SessionEvent::Received(command));
            }
            SimMessage::Verdict(job, decision) if is_held => workers[worker].verdict(world, job, &decision),
            SimMessage::Ordered(_) | SimMessage::Verdict(..) => {}
            SimMessage::Upload(job, upload) => {
                let call = UploadCall { connection, worker, job, upload: *upload };
                coordinator.input(world, Input::Offer(Box::new(call)));
            }
            said => {
                if matches!(said, SimMessage::Session(OutgoingMessage::Hello)) {
                    coordinator.charge_missing_rounds(world, workers[worker].last_received);
                }
                if let Some(event) = coordinator.process.sessions.receive(world, connection, worker, said) {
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
        let settled = |worker: &VirtualWorker| {
            let committed = store.counted(&worker.name);
            let own = invariants::settled(&worker.disk, committed);
            // The state that a worker lost with its disk remains part of the server's mean.
            let state = match &worker.ghost {
                Some(ghost) if own.round != committed => invariants::settled(ghost, committed),
                _ => own,
            };
            (state, committed)
        };
        let states: Vec<(DurableClientState, Option<u64>)> = members.map(settled).collect();
        let vectors = store.vectors();
        let algorithm = Arc::clone(&world.algorithm);
        for name in algorithm.mirrored() {
            world.require("balance", invariants::balance(name, &vectors[*name], &states));
        }
    }
}
