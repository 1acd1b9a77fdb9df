//! Between the round and the client threads: orders by the virtual time of their arrival, results that wait
//! for their turn.
//!
//! Client threads take the earliest order first, and no more than a window ahead of what was taken back: memory
//! holds that many results, however large the cohort is.

use super::client_thread::{Order, Report};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

/// Virtual time of arrival, and a number that makes it unique.
pub(super) type Key = (u64, u64);

/// State that the threads share under the queue's lock.
#[derive(Debug, Default)]
struct QueueState {
    todo: BTreeMap<Key, Order>,
    running: BTreeMap<Key, Arc<AtomicBool>>,
    done: BTreeMap<Key, Report>,
    /// Cancelled orders that a client thread still works on.
    dropped: BTreeSet<Key>,
    closed: bool,
}

/// Queue of the orders that client threads carry out, with their results.
#[derive(Debug)]
pub(super) struct JobQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
    window: usize,
}

impl JobQueue {
    /// Makes an empty queue for so many client threads.
    pub(super) fn new(threads: usize) -> Self {
        Self { state: Mutex::default(), changed: Condvar::new(), window: 2 * threads }
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an order.
    pub(super) fn push(&self, key: Key, order: Order) {
        self.state().todo.insert(key, order);
        self.changed.notify_all();
    }

    /// Cancels an order, whose result is dropped.
    pub(super) fn cancel(&self, key: Key) {
        let mut state = self.state();
        state.todo.remove(&key);
        state.done.remove(&key);
        if let Some(flag) = state.running.get(&key) {
            flag.store(true, Ordering::Relaxed);
            state.dropped.insert(key);
        }
        drop(state);
        self.changed.notify_all();
    }

    /// Waits for the result of an order.
    pub(super) fn take(&self, key: Key) -> Report {
        let mut state = self.state();
        loop {
            if let Some(report) = state.done.remove(&key) {
                self.changed.notify_all();
                return report;
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// The next order for a client thread, and whether it was cancelled; `None` when the simulation is over.
    pub(super) fn next(&self) -> Option<(Key, Order, Arc<AtomicBool>)> {
        let mut state = self.state();
        loop {
            if state.closed {
                return None;
            }
            if let Some(key) = state.startable(self.window)
                && let Some(order) = state.todo.remove(&key)
            {
                let flag = Arc::new(AtomicBool::new(false));
                state.running.insert(key, Arc::clone(&flag));
                return Some((key, order, flag));
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Takes the result of an order from its client thread.
    pub(super) fn done(&self, key: Key, report: Report) {
        let mut state = self.state();
        state.running.remove(&key);
        if !state.dropped.remove(&key) {
            state.done.insert(key, report);
        }
        drop(state);
        self.changed.notify_all();
    }

    /// Closes the queue, which ends the client threads.
    pub(super) fn close(&self) {
        let mut state = self.state();
        state.closed = true;
        state.running.values().for_each(|flag| flag.store(true, Ordering::Relaxed));
        drop(state);
        self.changed.notify_all();
    }
}

impl QueueState {
    /// The earliest order, if there is room for its result, or if what fills the room arrives later.
    fn startable(&self, window: usize) -> Option<Key> {
        let (key, _) = self.todo.first_key_value()?;
        let others = [self.running.keys().next(), self.done.keys().next()];
        let first = others.into_iter().flatten().all(|other| key < other);
        (first || self.running.len() + self.done.len() < window).then_some(*key)
    }
}
