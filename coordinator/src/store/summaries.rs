//! The summary of a run that has ended, and the row counts that its sites have reported.
//!
//! Like [`super::event_causes`], both are series in the table of events. They become durable with the next commit.

use super::{
    Store, StoreError,
    backend::{Query, Writer},
    decode, encode,
    tables::EVENTS,
};
use causes::RowTally;
use std::collections::BTreeMap;
use summary::ResultSummary;

fn series(run: &str) -> [String; 2] {
    [format!("{run}/summary"), format!("{run}/rows")]
}

/// Writes the summary that belongs to the event with this sequence number. It replaces an earlier one.
pub(crate) fn save(
    store: &Store,
    run: &str,
    sequence: u64,
    summary: &ResultSummary,
) -> Result<(), StoreError> {
    let [name, _] = series(run);
    store
        .database
        .write_unsynced(vec![(EVENTS.id, ((name.as_str(), 0).into(), encode(&(sequence, summary))))])
}

/// Reads the summary with the sequence number of its event. Runs that ended under older releases have none.
pub(crate) fn read(store: &Store, run: &str) -> Option<(u64, ResultSummary)> {
    let [name, _] = series(run);
    let read = || -> Result<_, StoreError> {
        store
            .database
            .begin_read()?
            .get(EVENTS, (name.as_str(), 0))?
            .map(|row| decode("summary", &row))
            .transpose()
    };
    read().inspect_err(|error| tracing::error!(%error, "a summary cannot be read")).ok().flatten()
}

/// Writes a site's row counts. They replace its earlier ones.
pub(crate) fn save_rows(store: &Store, run: &str, site: &str, rows: &RowTally) -> Result<(), StoreError> {
    let [_, name] = series(run);
    // The shared store has signed keys.
    let key = (name.as_str(), algorithms::seed::hash_name(site) >> 2);
    store.database.write_unsynced(vec![(EVENTS.id, (key.into(), encode(&(site, rows))))])
}

/// Reads the row counts by site.
pub(crate) fn read_rows(store: &Store, run: &str) -> Result<BTreeMap<String, RowTally>, StoreError> {
    let [_, name] = series(run);
    let reader = store.database.begin_read()?;
    reader
        .scan(EVENTS, (name.as_str(), 0)..=(name.as_str(), u64::MAX))
        .map(|row| decode("row counts", &row?.1))
        .collect()
}

pub(super) fn delete(transaction: &dyn Writer, run: &str) -> Result<(), StoreError> {
    series(run).iter().try_for_each(|name| {
        transaction.delete(EVENTS.id, (name.as_str(), 0).into(), (name.as_str(), u64::MAX).into())
    })
}
