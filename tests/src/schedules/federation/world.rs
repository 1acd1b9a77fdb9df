//! The simulated environment: the schedule, the clock, randomness, the network and the report.
//!
//! The coordinator and workers borrow it while they act, and communicate only through it.

use super::{Happening, network::Network};
use crate::schedules::{Millis, Mutation, Report, Schedule, ScheduleError, Vice, dice::Dice, queue::Queue};
use algorithms::Algorithm;
use proto::{names::RunId, spec::RunSpec};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The environment shared by all simulated processes.
#[derive(Debug)]
pub(super) struct World {
    pub(super) schedule: Schedule,
    pub(super) spec: Arc<RunSpec>,
    pub(super) algorithm: Arc<dyn Algorithm>,
    pub(super) run: RunId,
    pub(super) now: Millis,
    pub(super) queue: Queue<Happening>,
    /// Randomness for the network, disks and faults.
    pub(super) dice: Dice,
    /// Randomness for local training, kept separate so that it does not depend on message timing.
    pub(super) training: Dice,
    pub(super) network: Network,
    /// Workers whose disk has failed or was lost: they may refuse to train.
    pub(super) excused: BTreeSet<usize>,
    pub(super) report: Report,
}

impl World {
    pub(super) fn new(schedule: &Schedule) -> Result<Self, ScheduleError> {
        let spec = schedule.spec()?;
        Ok(Self {
            algorithm: spec.make_algorithm()?.into(),
            spec: Arc::new(spec),
            run: "r-1".parse().expect("r-1 is a name"),
            now: 0,
            queue: Queue::default(),
            dice: Dice::new(schedule.seed, "network"),
            training: Dice::new(schedule.seed, "noise"),
            network: Network::new(schedule.workers),
            excused: BTreeSet::new(),
            report: Report::new(schedule),
            schedule: schedule.clone(),
        })
    }

    /// Whether the faults have stopped.
    pub(super) fn is_calm(&self) -> bool {
        self.now >= self.schedule.faults.until
    }

    /// Time as a worker's session sees it.
    pub(super) fn time(&self) -> Duration {
        Duration::from_millis(self.now)
    }

    /// Whether the schedule plants this defect.
    pub(super) fn has(&self, mutation: Mutation) -> bool {
        self.schedule.mutation == mutation
    }

    /// Returns the worker's Byzantine behaviour, if it has one.
    pub(super) fn vice(&self, worker: usize) -> Option<Vice> {
        self.schedule.byzantine.get(worker).copied()
    }

    /// Schedules an event `wait` milliseconds from now.
    pub(super) fn after(&mut self, wait: Millis, happening: Happening) {
        self.queue.push(self.now + wait, happening);
    }

    /// Appends a line to the trace.
    pub(super) fn note(&mut self, line: &str) {
        self.report.note(self.now, line);
    }

    /// Records an invariant violation if `checked` is an error.
    pub(super) fn require(&mut self, invariant: &'static str, checked: Result<(), String>) {
        self.report.require(invariant, self.now, checked);
    }
}
