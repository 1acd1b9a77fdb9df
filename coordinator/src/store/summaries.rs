//! The summary of a run that has ended, and the facts and descriptions that its sites have sent.
//!
//! Like [`super::event_causes`], they are series in the table of events. They become durable with the next commit.

use super::{
    Store, StoreError,
    backend::{Query, Writer},
    decode, encode,
    tables::EVENTS,
};
use causes::{Note, RowTally};
use std::collections::BTreeMap;
use summary::{Fact, ResultSummary, SiteFacts};

/// Only older releases write the series of rows.
fn series(run: &str) -> [String; 5] {
    ["summary", "facts", "rows", "descriptions", "differences"].map(|name| format!("{run}/{name}"))
}

/// Writes the summary that belongs to the event with this sequence number. It replaces an earlier one.
pub(crate) fn save(
    store: &Store,
    run: &str,
    sequence: u64,
    summary: &ResultSummary,
) -> Result<(), StoreError> {
    let [name, ..] = series(run);
    store
        .database
        .write_unsynced(vec![(EVENTS.id, ((name.as_str(), 0).into(), encode(&(sequence, summary))))])
}

/// Reads the summary with the sequence number of its event. Runs that ended under older releases have none.
pub(crate) fn read(store: &Store, run: &str) -> Option<(u64, ResultSummary)> {
    let [name, ..] = series(run);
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

/// Adds a report to a site's facts, and returns them.
pub(crate) fn update_facts(
    store: &Store,
    run: &str,
    site: &str,
    report: SiteFacts,
) -> Result<SiteFacts, StoreError> {
    let [_, name, ..] = series(run);
    // The shared store has signed keys.
    let key = (name.as_str(), algorithms::seed::hash_name(site) >> 2);
    let row = store.database.begin_read()?.get(EVENTS, key)?;
    let (_, earlier): (String, SiteFacts) =
        row.map(|row| decode("site facts", &row)).transpose()?.unwrap_or_default();
    let mut facts = earlier.clone();
    facts.update(report);
    if facts != earlier {
        save_for_site(store, &name, site, &facts)?;
    }
    Ok(facts)
}

/// Reads the facts of up to `limit` sites.
pub(crate) fn read_facts(
    store: &Store,
    run: &str,
    limit: usize,
) -> Result<BTreeMap<String, SiteFacts>, StoreError> {
    let ([_, facts, rows, ..], reader) = (series(run), store.database.begin_read()?);
    let scan = |name| reader.scan(EVENTS, (name, 0)..=(name, u64::MAX)).take(limit);
    let mut sites = BTreeMap::<String, SiteFacts>::new();
    for row in scan(rows.as_str()) {
        let (site, rows): (String, RowTally) = decode("row counts", &row?.1)?;
        sites.entry(site).or_default().rows = Fact::Known(Some(rows));
    }
    for row in scan(facts.as_str()) {
        let (site, facts) = decode("site facts", &row?.1)?;
        sites.entry(site).or_default().update(facts);
    }
    Ok(sites)
}

fn save_for_site(
    store: &Store,
    series: &str,
    site: &str,
    value: &impl serde::Serialize,
) -> Result<(), StoreError> {
    let key = (series, algorithms::seed::hash_name(site) >> 2);
    store.database.write_unsynced(vec![(EVENTS.id, (key.into(), encode(&(site, value))))])
}

fn read_by_site<T: serde::de::DeserializeOwned>(
    store: &Store,
    series: &str,
    limit: usize,
) -> Result<BTreeMap<String, T>, StoreError> {
    let reader = store.database.begin_read()?;
    let rows = reader.scan(EVENTS, (series, 0)..=(series, u64::MAX)).take(limit);
    rows.map(|row| decode("comparison of sites", &row?.1)).collect()
}

/// Keeps a site's description of its data, with which later sites are compared.
pub(crate) fn save_description(store: &Store, run: &str, site: &str, text: &str) -> Result<(), StoreError> {
    save_for_site(store, &series(run)[3], site, &text)
}

/// Reads the descriptions of up to `limit` sites.
pub(crate) fn read_descriptions(
    store: &Store,
    run: &str,
    limit: usize,
) -> Result<BTreeMap<String, String>, StoreError> {
    read_by_site(store, &series(run)[3], limit)
}

/// Keeps the warnings about a site that has joined late.
pub(crate) fn save_differences(
    store: &Store,
    run: &str,
    site: &str,
    notes: &[Note],
) -> Result<(), StoreError> {
    save_for_site(store, &series(run)[4], site, &notes)
}

pub(crate) fn read_differences(store: &Store, run: &str) -> Result<Vec<Note>, StoreError> {
    Ok(read_by_site::<Vec<Note>>(store, &series(run)[4], usize::MAX)?.into_values().flatten().collect())
}

pub(super) fn delete(transaction: &dyn Writer, run: &str) -> Result<(), StoreError> {
    series(run).iter().try_for_each(|name| {
        transaction.delete(EVENTS.id, (name.as_str(), 0).into(), (name.as_str(), u64::MAX).into())
    })
}
