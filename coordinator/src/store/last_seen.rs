//! Stores when each worker was last seen, so that a worker that does not reconnect after a restart is still
//! listed.

use super::{Store, StoreError, backend::Query, tables::SEEN};
use std::collections::BTreeMap;

/// Workers that have not been seen for this long are forgotten.
const MEMORY_MS: u64 = 90 * 24 * 3600 * 1000;

/// Returns the time at which each worker was last seen, in milliseconds since 1970.
///
/// # Errors
/// Fails if the table cannot be read.
pub fn last_seen(store: &Store) -> Result<BTreeMap<String, u64>, StoreError> {
    let reader = store.database.begin_read()?;
    reader.scan(SEEN, ..).map(|row| row.map(|(name, at)| (name.name, at))).collect()
}

/// Stores when these workers were last seen, and removes workers not seen in the 90 days before `now_ms`.
///
/// # Errors
/// Fails if the table cannot be written.
pub fn set_last_seen(store: &Store, workers: &BTreeMap<String, u64>, now_ms: u64) -> Result<(), StoreError> {
    let transaction = store.database.begin_write()?;
    let is_recent = |at: u64| now_ms.saturating_sub(at) < MEMORY_MS;
    for row in transaction.scan(SEEN, ..) {
        let (worker, at) = row?;
        if !is_recent(at) {
            transaction.remove(SEEN, &worker.name)?;
        }
    }
    for (name, at) in workers.iter().filter(|(_, at)| is_recent(**at)) {
        transaction.insert(SEEN, name, *at)?;
    }
    transaction.commit()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::fixture::TestStore;

    #[test]
    fn long_absent_workers_are_forgotten() {
        let location = TestStore::new();
        let at = |ago_days: u64| MEMORY_MS * 2 - ago_days * 24 * 3600 * 1000;
        let workers = BTreeMap::from([("a".to_owned(), at(1)), ("b".to_owned(), at(100))]);
        set_last_seen(&location.open(), &workers, at(0)).unwrap();
        let store = location.open();
        assert_eq!(last_seen(&store).unwrap(), BTreeMap::from([("a".to_owned(), at(1))]));
        set_last_seen(&store, &BTreeMap::from([("c".to_owned(), at(0))]), at(0)).unwrap();
        assert_eq!(last_seen(&store).unwrap().into_keys().collect::<Vec<_>>(), ["a", "c"], "others stay");
    }
}
