//! The queue between the event loop and the client threads, ordered by virtual arrival time.
//!
//! Client threads take the earliest assignment first, and run at most a fixed window ahead of the consumed
//! results. Memory use therefore does not depend on the cohort size.

use super::client_thread::{AssignmentResult, ClientAssignment};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

/// Virtual arrival time, and a sequence number that breaks ties.
pub(super) type ArrivalKey = (u64, u64);

/// State that the threads share under the queue's lock.
#[derive(Debug, Default)]
struct QueueState {
    todo: BTreeMap<ArrivalKey, ClientAssignment>,
    running: BTreeMap<ArrivalKey, Arc<AtomicBool>>,
    done: BTreeMap<ArrivalKey, AssignmentResult>,
    /// Cancelled assignments that a client thread is still running.
    dropped: BTreeSet<ArrivalKey>,
    closed: bool,
}

/// Queue of assignments for the client threads, with their results.
#[derive(Debug)]
pub(super) struct JobQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
    window: usize,
}

impl JobQueue {
    /// Creates an empty queue for `threads` client threads.
    pub(super) fn new(threads: usize) -> Self {
        Self { state: Mutex::default(), changed: Condvar::new(), window: 2 * threads }
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an assignment.
    pub(super) fn push(&self, key: ArrivalKey, order: ClientAssignment) {
        self.state().todo.insert(key, order);
        self.changed.notify_all();
    }

    /// Cancels an assignment and discards its result.
    pub(super) fn cancel(&self, key: ArrivalKey) {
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

    /// Waits for the result of an assignment.
    pub(super) fn take(&self, key: ArrivalKey) -> AssignmentResult {
        let mut state = self.state();
        loop {
            if let Some(report) = state.done.remove(&key) {
                self.changed.notify_all();
                return report;
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Waits for the next assignment and returns it with its cancellation flag. Returns `None` once the queue
    /// is closed.
    pub(super) fn next(&self) -> Option<(ArrivalKey, ClientAssignment, Arc<AtomicBool>)> {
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

    /// Stores the result of an assignment.
    pub(super) fn done(&self, key: ArrivalKey, report: AssignmentResult) {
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
    /// Returns the earliest assignment if the window has room, or if it precedes everything in the window.
    fn startable(&self, window: usize) -> Option<ArrivalKey> {
        let (key, _) = self.todo.first_key_value()?;
        let others = [self.running.keys().next(), self.done.keys().next()];
        let first = others.into_iter().flatten().all(|other| key < other);
        (first || self.running.len() + self.done.len() < window).then_some(*key)
    }
}
