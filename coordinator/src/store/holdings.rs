//! Stores which data sets and models each worker offered, so that a run still expects an absent site after a restart.
//!
//! The rows are a series in the table of events. They become durable with the next commit.

use super::{Store, StoreError, backend::Query, decode, encode, tables::EVENTS};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// No run has this ID.
const SERIES: &str = "/holdings";

/// The names that a worker offered when it last connected.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Holdings {
    pub(crate) datasets: Vec<String>,
    pub(crate) models: Vec<String>,
    /// The data that delivered code may read.
    pub(crate) code_data: Vec<String>,
    /// The protocol version of the coordinator that wrote the row, or 0 before version 2.
    #[serde(default)]
    pub(crate) protocol: u32,
    /// Whether the worker was connected when the coordinator was upgraded, and has not connected since.
    #[serde(default)]
    pub(crate) awaits_upgrade: bool,
}

/// Writes the holdings of these workers.
pub(crate) fn save(store: &Store, workers: &[(String, Holdings)]) -> Result<(), StoreError> {
    // The shared store has signed keys.
    let row = |worker: &(String, Holdings)| {
        (EVENTS.id, ((SERIES, algorithms::seed::hash_name(&worker.0) >> 2).into(), encode(worker)))
    };
    store.database.write_unsynced(workers.iter().map(row).collect())
}

/// Reads the holdings by worker.
pub(crate) fn read(store: &Store) -> Result<BTreeMap<String, Holdings>, StoreError> {
    let reader = store.database.begin_read()?;
    reader.scan(EVENTS, (SERIES, 0)..=(SERIES, u64::MAX)).map(|row| decode("holdings", &row?.1)).collect()
}
