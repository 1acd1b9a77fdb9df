//! Deaths and repairs. Each kind of fault comes as a Poisson process until the schedule says stop; a
//! dead process comes back by itself, a partition heals, a disk is mended.

use super::{
    Federation, Happening,
    network::{DOWN, UP},
    working::{Mood, Worker},
    world::World,
};
use crate::schedules::Millis;
use coordinator::machine::{Command, Event};
use worker::client_state::Durable;

/// Something goes wrong, or is mended.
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
    /// The coordinator's store is copied, to be put back later.
    Backup,
    Restore,
    Pause,
    Resume,
}

/// A copy that is put back is so old at most.
const BACKUP: Millis = 30_000;
/// A pause lasts so long at most.
const PAUSE: Millis = 6_000;
/// The coordinator dies after so many of its next actions at most.
const FUSE: Millis = 12;

/// Plans the next fault of that kind, unless faults have stopped by then.
fn plan(world: &mut World, fault: Fault) {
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
        world.after(wait, Happening::Fault(fault));
    }
}

/// Draws when a failure that begins now is mended: at the latest when all faults stop.
fn mended(world: &mut World) -> Millis {
    let most = world.schedule.faults.down_ms;
    (world.now + world.dice.between(50, most)).min(world.schedule.faults.until)
}

/// Cuts up to half of the workers off, in one direction or in both.
fn partition(world: &mut World) {
    world.report.incidents.partitions += 1;
    let until = mended(world);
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

impl Worker {
    /// Kills the worker, which comes back after a while; one that is down already comes back once.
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
        world.after(wait, Happening::Fault(Fault::WorkerBack(self.number)));
    }

    fn lose_disk(&mut self, world: &mut World) {
        world.report.incidents.disk_losses += 1;
        world.note(&format!("{}: the disk is gone", self.name));
        let lost = std::mem::take(&mut self.disk);
        // Updates that the coordinator has counted stay counted.
        if lost != Durable::default() {
            self.ghost = Some(lost);
            world.excused.insert(self.number);
        }
    }

    fn fill_disk(&mut self, world: &mut World) {
        world.report.incidents.full_disks += 1;
        self.disk_full_until = mended(world);
        world.excused.insert(self.number);
        world.note(&format!("{}: the disk takes no writes", self.name));
    }
}

impl Federation {
    pub(super) fn plan_faults(&mut self) {
        for worker in 0..self.workers.len() {
            plan(&mut self.world, Fault::Cut(worker));
            plan(&mut self.world, Fault::WorkerCrash(worker));
            plan(&mut self.world, Fault::DiskLoss(worker));
            plan(&mut self.world, Fault::DiskFull(worker));
            plan(&mut self.world, Fault::Slow(worker));
            plan(&mut self.world, Fault::Stuck(worker));
        }
        plan(&mut self.world, Fault::Partition);
        plan(&mut self.world, Fault::CoordinatorCrash);
        plan(&mut self.world, Fault::StoreFailure);
        plan(&mut self.world, Fault::Pause);
        plan(&mut self.world, Fault::SyncFailure);
        plan(&mut self.world, Fault::Backup);
    }

    /// Lets a fault happen, and plans the next one of its kind.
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
                // A run whose workers have all lost their state cannot go on, and says so.
                let lost = workers.iter().filter(|worker| worker.ghost.is_some()).count();
                if lost < workers.len() / 3 {
                    workers[worker].down(world);
                    workers[worker].lose_disk(world);
                }
            }
            Fault::DiskFull(worker) => workers[worker].fill_disk(world),
            Fault::Slow(worker) => workers[worker].mood = Mood::Slow,
            Fault::Stuck(worker) => workers[worker].mood = Mood::Stuck,
            Fault::WorkerBack(worker) => workers[worker].up(world),
            // Half of the time at once, half of the time in the midst of what it does next.
            Fault::CoordinatorCrash => {
                if world.dice.unit() < 0.5 {
                    coordinator.down(world);
                } else {
                    coordinator.process.fuse = Some(world.dice.between(0, FUSE));
                }
                // The next crash is planned when it is back.
                return;
            }
            Fault::CoordinatorBack => {
                coordinator.up(world);
                return plan(world, Fault::CoordinatorCrash);
            }
            Fault::StoreFailure => {
                world.report.incidents.store_failures += 1;
                coordinator.store.fails_until = mended(world);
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
                return world.after(wait, Happening::Fault(Fault::Restore));
            }
            Fault::Restore => {
                coordinator.restore(world);
                // The copy may be of a pause that is over.
                if coordinator.store.record.restored().paused {
                    world.after(500, Happening::Fault(Fault::Resume));
                }
                return;
            }
            Fault::Pause | Fault::Resume => return self.operate(fault),
        }
        plan(world, fault);
    }

    /// An operator pauses the run, or resumes it.
    fn operate(&mut self, fault: Fault) {
        let Self { world, coordinator, .. } = self;
        // An operator whose command fails tries again.
        if !coordinator.is_up() {
            return world.after(500, Happening::Fault(fault));
        }
        if matches!(fault, Fault::Pause) {
            world.report.incidents.pauses += 1;
            world.note("the operator pauses the run");
            coordinator.machine(world, Event::Command(Command::Pause));
            let wait = world.dice.between(100, PAUSE);
            return world.after(wait, Happening::Fault(Fault::Resume));
        }
        world.note("the operator resumes the run");
        coordinator.machine(world, Event::Command(Command::Resume));
        // No answer: the operator does not know, and asks again.
        if coordinator.is_up() && !coordinator.is_stalled() {
            plan(world, Fault::Pause);
        } else {
            world.after(500, Happening::Fault(fault));
        }
    }
}
