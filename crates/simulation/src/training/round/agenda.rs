//! The virtual clock and all that is due on it: the machine's timers, and the updates of clients that train.

use crate::training::{
    client_thread::{Order, Report},
    job_queue::{JobQueue, Key},
};
use algorithms::Vector;
use coordinator::machine::{Millis, Token};
use std::collections::{BTreeMap, BTreeSet};

/// A client that trains.
#[derive(Debug)]
pub(super) struct Awaited {
    pub(super) worker: String,
    pub(super) round: u64,
    pub(super) since: Millis,
    /// Model that it trains, in a run without rounds.
    pub(super) base: Option<Vector>,
}

/// The present time, and what is waited for.
pub(super) struct Agenda<'a> {
    queue: &'a JobQueue,
    pub(super) now: Millis,
    pub(super) timers: BTreeSet<(Millis, Token)>,
    /// Clients that train, in the order of their arrival.
    pub(super) awaited: BTreeMap<Key, Awaited>,
    keys: BTreeMap<String, Key>,
    /// Number of orders so far; it breaks ties between arrivals.
    pub(super) orders: u64,
}

impl<'a> Agenda<'a> {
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

    /// Queues an order, whose update arrives as the key says.
    pub(super) fn ask(&mut self, key: Key, order: Order, awaited: Awaited) {
        self.queue.push(key, order);
        self.keys.insert(awaited.worker.clone(), key);
        self.awaited.insert(key, awaited);
    }

    /// Moves the clock to the next arrival and waits for its report, unless a timer is due before it.
    pub(super) fn next_arrival(&mut self) -> Option<(Awaited, Report)> {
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

    /// Forgets a client's present work, for which nobody waits any more.
    pub(super) fn forget(&mut self, worker: &str) {
        if let Some(key) = self.keys.remove(worker) {
            self.awaited.remove(&key);
            self.queue.cancel(key);
        }
    }

    /// Forgets all timers and all work.
    pub(super) fn clear(&mut self) {
        self.timers.clear();
        self.keys.clear();
        for key in std::mem::take(&mut self.awaited).into_keys() {
            self.queue.cancel(key);
        }
    }
}
