//! The virtual clock and its scheduled events: state machine timers and the arrival of client updates.

use crate::training::{
    client_thread::{AssignmentResult, ClientAssignment},
    job_queue::{ArrivalKey, JobQueue},
};
use algorithms::Vector;
use coordinator::machine::{MachineTimer, Millis};
use proto::digest::Digest;
use std::collections::{BTreeMap, BTreeSet};

/// An assignment whose update has not arrived yet.
#[derive(Debug)]
pub(super) struct PendingUpdate {
    pub(super) worker: String,
    pub(super) round: u64,
    pub(super) since: Millis,
    /// The model that the client started from, in asynchronous training.
    pub(super) base: Option<(Digest, Vector)>,
}

/// The current virtual time, with the pending timers and updates.
pub(super) struct EventSchedule<'a> {
    queue: &'a JobQueue,
    pub(super) now: Millis,
    pub(super) timers: BTreeSet<(Millis, MachineTimer)>,
    /// Pending updates, in arrival order.
    pub(super) awaited: BTreeMap<ArrivalKey, PendingUpdate>,
    keys: BTreeMap<String, ArrivalKey>,
    /// Number of assignments so far, used to break ties between arrivals.
    pub(super) orders: u64,
}

impl<'a> EventSchedule<'a> {
    pub(super) fn new(queue: &'a JobQueue) -> Self {
        Self {
            queue,
            now: 0,
            timers: BTreeSet::new(),
            awaited: BTreeMap::new(),
            keys: BTreeMap::new(),
            orders: 0,
        }
    }

    /// Queues an assignment whose update arrives at the time in `key`.
    pub(super) fn assign(&mut self, key: ArrivalKey, order: ClientAssignment, awaited: PendingUpdate) {
        self.queue.push(key, order);
        self.keys.insert(awaited.worker.clone(), key);
        self.awaited.insert(key, awaited);
    }

    /// Advances the clock to the next arrival and waits for its result. Returns `None` if a timer is due
    /// first or no update is pending.
    pub(super) fn next_arrival(&mut self) -> Option<(PendingUpdate, AssignmentResult)> {
        let arrival = self.awaited.first_key_value()?.0.0;
        if self.timers.first().is_some_and(|(timer, _)| *timer < arrival) {
            return None;
        }
        let (key, awaited) = self.awaited.pop_first()?;
        self.now = key.0;
        let report = self.queue.take(key);
        self.keys.remove(&awaited.worker);
        Some((awaited, report))
    }

    /// Cancels a client's current assignment.
    pub(super) fn cancel(&mut self, worker: &str) {
        if let Some(key) = self.keys.remove(worker) {
            self.awaited.remove(&key);
            self.queue.cancel(key);
        }
    }

    /// Cancels all timers and assignments.
    pub(super) fn clear(&mut self) {
        self.timers.clear();
        self.keys.clear();
        for key in std::mem::take(&mut self.awaited).into_keys() {
            self.queue.cancel(key);
        }
    }
}
