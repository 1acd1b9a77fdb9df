//! The simulated environment: the schedule, the clock, randomness, the network and the report.
//!
//! The coordinator and workers borrow it while they act, and communicate only through it.

use super::{SimEvent, network::Network};
use crate::schedules::{
    ByzantineBehaviour, Millis, Mutation, Schedule, ScheduleError, ScheduleReport, queue::EventQueue,
    rng::SeededRng,
};
use algorithms::Algorithm;
use spec::{RunSpec, names::RunId};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The environment shared by all simulated processes.
#[derive(Debug)]
pub(super) struct World {
    pub(super) schedule: Schedule,
    pub(super) spec: Arc<RunSpec>,
    pub(super) algorithm: Arc<dyn Algorithm>,
    pub(super) run: RunId,
    pub(super) now: Millis,
    pub(super) queue: EventQueue<SimEvent>,
    /// Randomness for the network, disks and faults.
    pub(super) dice: SeededRng,
    /// Randomness for local training, kept separate so that it does not depend on message timing.
    pub(super) training: SeededRng,
    pub(super) network: Network,
    /// Workers whose disk has failed or was lost: they may refuse to train.
    pub(super) excused: BTreeSet<usize>,
    pub(super) report: ScheduleReport,
}

impl World {
    pub(super) fn new(schedule: &Schedule) -> Result<Self, ScheduleError> {
        let spec = schedule.spec()?;
        Ok(Self {
            algorithm: spec.make_algorithm()?.into(),
            spec: Arc::new(spec),
            run: "r-1".parse().expect("r-1 is a name"),
            now: 0,
            queue: EventQueue::default(),
            dice: SeededRng::new(schedule.seed, "network"),
            training: SeededRng::new(schedule.seed, "noise"),
            network: Network::new(schedule.workers),
            excused: BTreeSet::new(),
            report: ScheduleReport::new(schedule),
            schedule: schedule.clone(),
        })
    }

    /// Whether the faults have stopped.
    pub(super) fn faults_stopped(&self) -> bool {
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
    pub(super) fn byzantine_behaviour(&self, worker: usize) -> Option<ByzantineBehaviour> {
        self.schedule.byzantine.get(worker).copied()
    }

    /// Schedules an event `wait` milliseconds from now.
    pub(super) fn after(&mut self, wait: Millis, happening: SimEvent) {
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
