//! Remembers the events that were delivered, in order to detect a log that was rolled back.
//!
//! A restored coordinator uses sequence numbers a second time, but never with the same timestamps.

/// The position in a run's log, and the timestamps of the events delivered so far.
#[derive(Debug)]
pub(super) struct LogCursor {
    /// The sequence number of the first event to deliver.
    first: u64,
    times_ms: Vec<u64>,
}

impl LogCursor {
    pub(super) fn new(first: u64) -> Self {
        Self { first, times_ms: Vec::new() }
    }

    /// Returns the sequence number of the next event to deliver.
    pub(super) fn next(&self) -> u64 {
        self.first + self.times_ms.len() as u64
    }

    pub(super) fn has_delivered(&self) -> bool {
        !self.times_ms.is_empty()
    }

    /// Returns where a new connection starts: at the last delivered event, so that it can be compared.
    pub(super) fn resume_at(&self) -> u64 {
        self.next() - u64::from(self.has_delivered())
    }

    /// Returns whether a different event was delivered under this sequence number.
    pub(super) fn conflicts_with(&self, sequence: u64, time_ms: u64) -> bool {
        let delivered = sequence.checked_sub(self.first).and_then(|index| self.times_ms.get(index as usize));
        delivered.is_some_and(|delivered| *delivered != time_ms)
    }

    /// Returns whether events were delivered that a log of this length lacks.
    pub(super) fn is_beyond(&self, length: u64) -> bool {
        self.has_delivered() && length < self.next()
    }

    /// Records the delivery of the next event.
    pub(super) fn advance(&mut self, time_ms: u64) {
        self.times_ms.push(time_ms);
    }

    /// Forgets the events from `sequence` on, so that their replacements are delivered.
    pub(super) fn rewind(&mut self, sequence: u64) {
        self.first = self.first.min(sequence);
        self.times_ms.truncate((sequence - self.first) as usize);
    }
}
