//! Stores the latest private run that each worker was charged for, by which a worker notices a lost privacy ledger.
//!
//! The rows are a series in the table of events. They become durable with the next commit, and outlive their runs.

use super::{Store, StoreError, backend::Query, decode, encode, tables::EVENTS};
use spec::{RunSpec, code, pretrained::is_pretrained};
use std::{collections::BTreeMap, sync::Mutex};

/// No run has this ID.
const SERIES: &str = "/charged-runs";

fn number(worker: &str) -> u64 {
    // The shared store has signed keys.
    algorithms::seed::hash_name(worker) >> 2
}

/// Returns a worker's runs in the form of `Welcome.charged_runs`.
pub(crate) fn read(store: &Store, worker: &str) -> Result<BTreeMap<String, String>, StoreError> {
    let row = store.database.begin_read()?.get(EVENTS, (SERIES, number(worker)))?;
    row.map_or_else(|| Ok(BTreeMap::new()), |bytes| decode("charged runs", &bytes))
}

/// Records that an update of `worker` was accepted in a run that workers are charged for.
pub(crate) fn save(store: &Store, worker: &str, run: &str, spec: &RunSpec) -> Result<(), StoreError> {
    /// Concurrent runs change the same row.
    static WRITING: Mutex<()> = Mutex::new(());
    let installed = spec.external().filter(|_| !is_pretrained(spec) && code::digest(spec).is_none());
    let key = installed
        .map_or_else(|| spec.data.name.clone(), |model| format!("{}{}", proto::MODEL_KEY, model.name));
    let _one_at_a_time = platform::sync::lock(&WRITING);
    let mut runs = read(store, worker)?;
    if runs.insert(key, run.to_owned()).is_some_and(|known| known == run) {
        return Ok(());
    }
    store.database.write_unsynced(vec![(EVENTS.id, ((SERIES, number(worker)).into(), encode(&runs)))])
}
