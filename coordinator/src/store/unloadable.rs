//! Reads runs whose rows cannot be decoded, and counts the starts that a run has not survived.

use super::{
    RunRecord, Store, StoreError,
    backend::{Query, Reader},
    decode,
    placeholder::empty_placeholder,
    tables::{META, METRICS},
};
use serde_json::Value;

/// Decodes a run's row, or returns a placeholder with whatever is still legible.
pub(super) fn decode_run(reader: &dyn Reader, id: &str, bytes: &[u8]) -> Result<RunRecord, StoreError> {
    let why = match decode(id, bytes) {
        Ok(record) => return Ok(record),
        Err(error) => error.to_string(),
    };
    // Any digest may name a vector file, even if the row is no longer JSON.
    let text = String::from_utf8_lossy(bytes);
    let mut record = empty_placeholder(id, &why, text.split('"').filter_map(|value| value.parse().ok()));
    let json: Value = serde_json::from_slice(bytes).unwrap_or_default();
    let measured = reader.last(METRICS, (id, 0)..=(id, u64::MAX))?.map_or(0, |(key, _)| key.number + 1);
    record.round = json["round"].as_u64().unwrap_or(measured);
    record.spec.rounds = json["spec"]["rounds"].as_u64().unwrap_or(record.round).max(1);
    record.members = serde_json::from_value(json["members"].clone()).unwrap_or_default();
    record.history.origin = json["history"]["origin"].as_str().map(str::to_owned);
    Ok(record)
}

/// The keys of the round in which a run was last loaded, and of how often it was loaded in that round.
fn load_keys(run: &str) -> [String; 2] {
    [format!("load round/{run}"), format!("load count/{run}")]
}

/// Counts that a run is being loaded. Returns how often that has happened before in this round, since [`forget_loads`].
pub(crate) fn count_load(store: &Store, record: &RunRecord) -> Result<u64, StoreError> {
    let ([round, count], transaction) = (load_keys(&record.id), store.database.begin_write()?);
    let is_same_round = transaction.get(META, &round)? == Some(record.round);
    let before = transaction.get(META, &count)?.filter(|_| is_same_round).unwrap_or(0);
    if store.is_reopened {
        return Ok(before.saturating_sub(1));
    }
    transaction.insert(META, &round, record.round)?;
    transaction.insert(META, &count, before + 1)?;
    transaction.commit().map(|()| before)
}

/// Returns whether a coordinator has loaded a run, in any round, and has not stopped cleanly since. Call it before
/// [`count_load`].
pub(crate) fn has_crashed(store: &Store, run: &str) -> Result<bool, StoreError> {
    let [_, count] = load_keys(run);
    // A later term finds the load that this process has counted itself.
    Ok(store.database.begin_read()?.get(META, &count)?.unwrap_or(0) > u64::from(store.is_reopened))
}

/// Resets the count of [`count_load`].
pub(crate) fn forget_loads(store: &Store, run: &str) -> Result<(), StoreError> {
    let transaction = store.database.begin_write()?;
    load_keys(run).iter().try_for_each(|key| transaction.remove(META, key))?;
    transaction.commit()
}
