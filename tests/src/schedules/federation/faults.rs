//! Injects faults and recovers from them. Each kind of fault is a Poisson process that runs until the
//! schedule's end time. Crashed processes restart, and partitions and disk failures end, on their own.

use super::{
    Federation, SimEvent,
    network::{DOWN, UP},
    virtual_worker::{TrainingBehaviour, VirtualWorker},
    world::World,
};
use crate::schedules::Millis;
use coordinator::machine::{Event, OperatorCommand};
use site::client_state::DurableClientState;

/// A fault, or a recovery from one.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    Cut(usize),
    Partition,
    WorkerCrash(usize),
    DiskLoss(usize),
    DiskFull(usize),
    Slow(usize),
    Stuck(usize),
    WorkerBack(usize),
    CoordinatorCrash,
    CoordinatorBack,
    StoreFailure,
    SyncFailure,
    /// The coordinator's store is backed up, to be restored later.
    Backup,
    Restore,
    Pause,
    Resume,
}

/// Maximum age of a backup when it is restored.
const BACKUP: Millis = 30_000;
/// Maximum duration of a pause.
const PAUSE: Millis = 6_000;
/// Maximum number of actions that the coordinator performs before a delayed crash.
const FUSE: Millis = 12;

/// Schedules the next fault of this kind, unless faults will have stopped by then.
fn schedule_next(world: &mut World, fault: Fault) {
    let faults = &world.schedule.faults;
    let rate = match fault {
        Fault::Cut(_) => faults.cuts,
        Fault::Partition => faults.partitions,
        Fault::WorkerCrash(_) => faults.worker_crashes,
        Fault::DiskLoss(_) => faults.disk_losses,
        Fault::DiskFull(_) => faults.full_disks,
        Fault::Slow(_) => faults.slow,
        Fault::Stuck(_) => faults.stuck,
        Fault::CoordinatorCrash => faults.coordinator_crashes,
        Fault::StoreFailure => faults.store_failures,
        Fault::SyncFailure => faults.sync_failures,
        Fault::Backup => faults.restores,
        Fault::Pause => faults.pauses,
        Fault::WorkerBack(_) | Fault::CoordinatorBack | Fault::Restore | Fault::Resume => return,
    };
    if let Some(wait) = world.dice.wait(rate)
        && world.now + wait < world.schedule.faults.until
    {
        world.after(wait, SimEvent::Fault(fault));
    }
}

/// Samples the time at which a failure that starts now ends, no later than the end of all faults.
fn recovery_time(world: &mut World) -> Millis {
    let most = world.schedule.faults.down_ms;
    (world.now + world.dice.between(50, most)).min(world.schedule.faults.until)
}

/// Cuts up to half of the workers off, in one direction or in both.
fn partition(world: &mut World) {
    world.report.incidents.partitions += 1;
    let until = recovery_time(world);
    let directions: &[usize] = match world.dice.between(0, 3) {
        0 => &[UP],
        1 => &[DOWN],
        _ => &[UP, DOWN],
    };
    for worker in 0..world.schedule.workers {
        if world.dice.unit() < 0.5 {
            for direction in directions {
                world.network.block(worker, *direction, until);
            }
            world.note(&format!("w{worker}: cut off in {directions:?} until {until}"));
        }
    }
}

impl VirtualWorker {
    /// Crashes the worker and schedules its restart. Does nothing if it is already down.
    fn down(&mut self, world: &mut World) {
        if !self.is_up() {
            return;
        }
        world.report.incidents.worker_crashes += 1;
        world.note(&format!("{}: crashes", self.name));
        self.die();
        if let Some(id) = world.network.worker_died(self.number) {
            world.cut(id);
        }
        let wait = world.dice.between(50, world.schedule.faults.down_ms);
        world.after(wait, SimEvent::Fault(Fault::WorkerBack(self.number)));
    }

    fn lose_disk(&mut self, world: &mut World) {
        world.report.incidents.disk_losses += 1;
        world.note(&format!("{}: the disk is gone", self.name));
        let lost = std::mem::take(&mut self.disk);
        // Keep the lost state, because the coordinator's aggregate still includes this worker's updates.
        if lost != DurableClientState::default() {
            self.ghost = Some(lost);
            world.excused.insert(self.number);
        }
    }

    fn fill_disk(&mut self, world: &mut World) {
        world.report.incidents.full_disks += 1;
        self.disk_full_until = recovery_time(world);
        world.excused.insert(self.number);
        world.note(&format!("{}: the disk takes no writes", self.name));
    }
}

impl Federation {
    pub(super) fn plan_faults(&mut self) {
        for worker in 0..self.workers.len() {
            schedule_next(&mut self.world, Fault::Cut(worker));
            schedule_next(&mut self.world, Fault::WorkerCrash(worker));
            schedule_next(&mut self.world, Fault::DiskLoss(worker));
            schedule_next(&mut self.world, Fault::DiskFull(worker));
            schedule_next(&mut self.world, Fault::Slow(worker));
            schedule_next(&mut self.world, Fault::Stuck(worker));
        }
        schedule_next(&mut self.world, Fault::Partition);
        schedule_next(&mut self.world, Fault::CoordinatorCrash);
        schedule_next(&mut self.world, Fault::StoreFailure);
        schedule_next(&mut self.world, Fault::Pause);
        schedule_next(&mut self.world, Fault::SyncFailure);
        schedule_next(&mut self.world, Fault::Backup);
    }

    /// Injects a fault and schedules the next one of its kind.
    pub(super) fn fault(&mut self, fault: Fault) {
        let Self { world, coordinator, workers } = self;
        match fault {
            Fault::Cut(worker) => {
                if let Some(id) = world.network.held_by(worker) {
                    world.note(&format!("w{worker}: the connection breaks"));
                    world.cut(id);
                }
            }
            Fault::Partition => partition(world),
            Fault::WorkerCrash(worker) => workers[worker].down(world),
            Fault::DiskLoss(worker) => {
                // Limit disk losses, because a run fails if all workers lose their state.
                let lost = workers.iter().filter(|worker| worker.ghost.is_some()).count();
                if lost < workers.len() / 3 {
                    workers[worker].down(world);
                    workers[worker].lose_disk(world);
                }
            }
            Fault::DiskFull(worker) => workers[worker].fill_disk(world),
            Fault::Slow(worker) => workers[worker].mood = TrainingBehaviour::Slow,
            Fault::Stuck(worker) => workers[worker].mood = TrainingBehaviour::Stuck,
            Fault::WorkerBack(worker) => workers[worker].up(world),
            // Crash either immediately or in the middle of the next few actions, with equal probability.
            Fault::CoordinatorCrash => {
                if world.dice.unit() < 0.5 {
                    coordinator.down(world);
                } else {
                    coordinator.process.fuse = Some(world.dice.between(0, FUSE));
                }
                // The next crash is scheduled after the restart.
                return;
            }
            Fault::CoordinatorBack => {
                coordinator.up(world);
                return schedule_next(world, Fault::CoordinatorCrash);
            }
            Fault::StoreFailure => {
                world.report.incidents.store_failures += 1;
                coordinator.store.fails_until = recovery_time(world);
                world.note("the store takes no writes");
            }
            Fault::SyncFailure => {
                world.report.incidents.sync_failures += 1;
                let until = world.now + world.dice.between(1, world.schedule.faults.down_ms);
                coordinator.store.fail_sync(until);
                world.note("a sync of the store fails");
            }
            Fault::Backup => {
                coordinator.store.back_up();
                let left = world.schedule.faults.until - world.now;
                let wait = world.dice.between(1_000, BACKUP).min(left);
                return world.after(wait, SimEvent::Fault(Fault::Restore));
            }
            Fault::Restore => {
                coordinator.restore(world);
                // The backup may have been taken during a pause that has since ended.
                if coordinator.store.record.restored().paused {
                    world.after(500, SimEvent::Fault(Fault::Resume));
                }
                return;
            }
            Fault::Pause | Fault::Resume => return self.operate(fault),
        }
        schedule_next(world, fault);
    }

    /// An operator pauses the run, or resumes it.
    fn operate(&mut self, fault: Fault) {
        let Self { world, coordinator, .. } = self;
        // An operator whose command fails tries again.
        if !coordinator.is_up() {
            return world.after(500, SimEvent::Fault(fault));
        }
        if matches!(fault, Fault::Pause) {
            world.report.incidents.pauses += 1;
            world.note("the operator pauses the run");
            coordinator.machine(world, Event::Command(OperatorCommand::Pause));
            let wait = world.dice.between(100, PAUSE);
            return world.after(wait, SimEvent::Fault(Fault::Resume));
        }
        world.note("the operator resumes the run");
        coordinator.machine(world, Event::Command(OperatorCommand::Resume));
        // If the coordinator did not respond, the operator retries.
        if coordinator.is_up() && !coordinator.is_stalled() {
            schedule_next(world, Fault::Pause);
        } else {
            world.after(500, SimEvent::Fault(fault));
        }
    }
}
