//! The key exchange of a secure run. A worker sends its public keys before the state machine learns that it
//! has joined.
//!
//! All workers that were asked are admitted together. Otherwise the first would be grouped with the old keys
//! of the others, and a round could open as soon as the minimum number had answered.

use crate::{
    machine::{MachineSettings, Millis, RoundMachine},
    run::status::list_workers,
    store::RunRecord,
};
use masks::KeyAnnouncement;
use proto::v1;
use std::collections::BTreeSet;

/// The timeout for a worker to send its keys. Capped at half the round's deadline.
const KEY_EXCHANGE_TIMEOUT_MS: Millis = 10_000;

/// Returns the key-exchange timeout of a run.
pub(super) fn key_exchange_timeout_ms(rules: &MachineSettings) -> Millis {
    KEY_EXCHANGE_TIMEOUT_MS.min(rules.deadline_ms / 2)
}

/// The key exchanges in progress.
#[derive(Debug, Default)]
pub(crate) struct KeyExchange {
    /// Workers that were asked for their keys, and for which the others wait.
    greeting: BTreeSet<String>,
    /// Workers that missed the timeout. They are admitted when their keys arrive.
    late: BTreeSet<String>,
    /// Workers that have sent their keys and are not yet admitted.
    ready: BTreeSet<String>,
}

impl KeyExchange {
    /// Records a request to a worker. Returns whether no other request was pending.
    pub(crate) fn ask(&mut self, worker: String) -> bool {
        let is_first = self.greeting.is_empty();
        self.late.remove(&worker);
        self.greeting.insert(worker);
        is_first
    }

    /// Returns whether any request is pending.
    pub(super) fn is_waiting(&self) -> bool {
        !self.greeting.is_empty()
    }

    /// Names the workers whose keys are pending.
    pub(super) fn reason_to_wait(&self) -> Option<String> {
        Some(format!("waiting for the masking keys of {}", list_workers(self.greeting.iter())?))
    }

    /// Stops waiting for a worker's keys. Returns whether they had been requested.
    pub(super) fn stop_asking(&mut self, worker: &str) -> bool {
        self.greeting.remove(worker) || self.late.remove(worker)
    }

    /// Forgets a worker that will not send keys. Returns whether they had been requested.
    pub(super) fn dismiss(&mut self, worker: &str) -> bool {
        self.ready.remove(worker);
        self.stop_asking(worker)
    }

    /// Stops waiting for the workers that have not answered, and returns their names.
    pub(crate) fn expire(&mut self) -> BTreeSet<String> {
        let silent = std::mem::take(&mut self.greeting);
        self.late.extend(silent.iter().cloned());
        silent
    }

    /// Takes the workers that are ready to be admitted. Returns `None` while a request is pending.
    pub(super) fn take_ready(&mut self) -> Option<BTreeSet<String>> {
        self.greeting.is_empty().then(|| std::mem::take(&mut self.ready))
    }

    /// Validates a worker's keys and adds them to the record.
    ///
    /// # Errors
    /// Explains why the worker cannot take part with these keys.
    pub(crate) fn accept(
        &mut self,
        worker: &str,
        said: &v1::Introduction,
        record: &mut RunRecord,
        machine: &RoundMachine,
    ) -> Result<(), String> {
        let introduction = self.check(worker, said, record, machine)?;
        record.secure.get_or_insert_default().introductions.insert(worker.to_owned(), introduction);
        self.ready.insert(worker.to_owned());
        Ok(())
    }

    fn check(
        &self,
        worker: &str,
        said: &v1::Introduction,
        record: &RunRecord,
        machine: &RoundMachine,
    ) -> Result<KeyAnnouncement, String> {
        let introduction = proto::secure::parse_introduction(said).map_err(|error| error.to_string())?;
        if introduction.worker != worker || !introduction.is_valid(&record.id) {
            return Err("its keys are not signed for this run and its name".to_owned());
        }
        let known = record.secure.iter().flat_map(|secure| secure.introductions.values());
        let is_same = |other: &&KeyAnnouncement| {
            other.worker != worker
                && (other.mask_key == introduction.mask_key
                    || other.vouching_key == introduction.vouching_key)
        };
        let is_there = |other: &&KeyAnnouncement| {
            machine.is_connected(&other.worker) || self.ready.contains(&other.worker)
        };
        match known.filter(is_there).find(is_same) {
            None => Ok(introduction),
            Some(other) => Err(format!(
                "it shows the keys of `{}`; each worker needs a `state_dir` of its own, not a copy of another's",
                other.worker
            )),
        }
    }
}
