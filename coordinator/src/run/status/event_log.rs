//! The event log of a run: buffers events until they are written, and notifies readers of new ones.

use crate::{
    store::{Store, StoredEvent},
    system::health::{Health, HealthComponent},
};
use proto::event::RunEvent;
use tokio::sync::watch;

/// The events that are not on disk yet, and the next sequence number.
#[derive(Debug)]
pub(crate) struct EventLog {
    next_sequence: u64,
    unwritten: Vec<StoredEvent>,
    /// Whether there are events of which readers have not been notified.
    is_stale: bool,
    /// The sequence number after the newest event, and whether the run has ended.
    newest: watch::Sender<(u64, bool)>,
}

impl EventLog {
    /// Creates a log that continues at this sequence number.
    pub(crate) fn new(next_sequence: u64, has_ended: bool) -> Self {
        let newest = watch::Sender::new((next_sequence, has_ended));
        Self { next_sequence, unwritten: Vec::new(), is_stale: false, newest }
    }

    /// Returns the sequence number of the next event.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// Subscribes to the position of the log's end.
    pub(crate) fn subscribe(&self) -> watch::Receiver<(u64, bool)> {
        self.newest.subscribe()
    }

    /// Appends an event.
    pub(crate) fn push(&mut self, event: RunEvent, time_ms: u64) {
        self.unwritten.push(StoredEvent { sequence: self.next_sequence, time_ms, event });
        self.next_sequence += 1;
        self.is_stale = true;
    }

    /// Takes the unwritten events, so that the caller can write them together with a record.
    pub(crate) fn take_unwritten(&mut self) -> Vec<StoredEvent> {
        std::mem::take(&mut self.unwritten)
    }

    /// Restores events that were taken but not written, ahead of all newer ones.
    pub(crate) fn put_back(&mut self, events: Vec<StoredEvent>) {
        self.unwritten.splice(0..0, events);
    }

    /// Writes the events without syncing. If the write fails, they stay in memory.
    pub(crate) fn write(&mut self, run: &str, store: &Store, health: &Health) {
        if self.unwritten.is_empty() {
            return;
        }
        match store.append(run, &self.unwritten, None) {
            Ok(()) => self.unwritten.clear(),
            Err(error) => {
                tracing::error!(%error, "events cannot be written; they are kept in memory");
                health.report_failure(HealthComponent::Store, &error.to_string());
            }
        }
    }

    /// Notifies readers of new events, once all of them are written.
    pub(crate) fn announce(&mut self, has_ended: bool) {
        if self.unwritten.is_empty() && std::mem::take(&mut self.is_stale) {
            self.newest.send_replace((self.next_sequence, has_ended));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_are_notified_of_events_that_were_written_late() {
        let mut log = EventLog::new(0, false);
        let reader = log.subscribe();
        log.push(RunEvent::Cancelled {}, 0);
        log.announce(true);
        assert_eq!(*reader.borrow(), (0, false));
        log.take_unwritten();
        log.announce(true);
        assert_eq!(*reader.borrow(), (1, true));
    }
}
