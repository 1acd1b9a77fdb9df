//! The event log of a run: lines that wait to be written, and readers that wait for new ones.

use crate::{
    health::{Component, Health},
    store::{Store, StoredEvent},
};
use proto::event::RunEvent;
use tokio::sync::watch;

/// Lines of a run's log that are not on disk yet, and the numbers that lines get.
#[derive(Debug)]
pub(super) struct EventLog {
    next_sequence: u64,
    unwritten: Vec<StoredEvent>,
    /// Whether there are lines that readers have not heard of.
    is_stale: bool,
    /// The sequence number after the newest event, and whether the run has ended.
    newest: watch::Sender<(u64, bool)>,
}

impl EventLog {
    /// A log that goes on at this sequence number.
    pub(super) fn new(next_sequence: u64, has_ended: bool) -> Self {
        let newest = watch::Sender::new((next_sequence, has_ended));
        Self { next_sequence, unwritten: Vec::new(), is_stale: false, newest }
    }

    /// The number of the next line.
    pub(super) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// Follows the end of the log.
    pub(super) fn subscribe(&self) -> watch::Receiver<(u64, bool)> {
        self.newest.subscribe()
    }

    /// Adds a line.
    pub(super) fn push(&mut self, event: RunEvent, time_ms: u64) {
        self.unwritten.push(StoredEvent { sequence: self.next_sequence, time_ms, event });
        self.next_sequence += 1;
        self.is_stale = true;
    }

    /// Takes the lines that are not written, for whoever writes them with a record.
    pub(super) fn take_unwritten(&mut self) -> Vec<StoredEvent> {
        std::mem::take(&mut self.unwritten)
    }

    /// Takes lines back that were not written after all; they come before all newer ones.
    pub(super) fn put_back(&mut self, events: Vec<StoredEvent>) {
        self.unwritten.splice(0..0, events);
    }

    /// Writes the lines without a sync. Lines that the disk does not take are kept.
    pub(super) fn write(&mut self, run: &str, store: &Store, health: &Health) {
        if self.unwritten.is_empty() {
            return;
        }
        match store.append(run, &self.unwritten, None) {
            Ok(()) => self.unwritten.clear(),
            Err(error) => {
                tracing::error!(%error, "events cannot be written; they are kept in memory");
                health.failed(Component::Store, &error.to_string());
            }
        }
    }

    /// Tells readers of new lines, once these are written.
    pub(super) fn announce(&mut self, has_ended: bool) {
        if std::mem::take(&mut self.is_stale) && self.unwritten.is_empty() {
            self.newest.send_replace((self.next_sequence, has_ended));
        }
    }
}
