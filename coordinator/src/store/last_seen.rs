//! Stores when each worker was last seen, so that a worker that does not reconnect after a restart is still
//! listed.

use super::{Store, StoreError, backup::TableCopier};
use redb::{ReadableTable, TableDefinition, WriteTransaction};
use std::collections::BTreeMap;

const SEEN: TableDefinition<&str, u64> = TableDefinition::new("seen");
/// Workers that have not been seen for this long are forgotten.
const MEMORY_MS: u64 = 90 * 24 * 3600 * 1000;

/// Creates the table.
pub(super) fn prepare(transaction: &WriteTransaction) -> Result<(), StoreError> {
    transaction.open_table(SEEN)?;
    Ok(())
}

pub(super) fn copy(copying: &TableCopier<'_>) -> Result<(), StoreError> {
    copying.table(SEEN)
}

/// Returns the time at which each worker was last seen, in milliseconds since 1970.
///
/// # Errors
/// Fails if the table cannot be read.
pub fn last_seen(store: &Store) -> Result<BTreeMap<String, u64>, StoreError> {
    let table = store.database.begin_read()?.open_table(SEEN)?;
    table
        .iter()?
        .map(|row| row.map(|(name, at)| (name.value().to_owned(), at.value())))
        .map(|row| Ok(row?))
        .collect()
}

/// Stores when these workers were last seen, and removes workers not seen in the 90 days before `now_ms`.
///
/// # Errors
/// Fails if the table cannot be written.
pub fn set_last_seen(store: &Store, workers: &BTreeMap<String, u64>, now_ms: u64) -> Result<(), StoreError> {
    let transaction = store.database.begin_write()?;
    {
        let mut table = transaction.open_table(SEEN)?;
        for (name, at) in workers {
            table.insert(name.as_str(), at)?;
        }
        table.retain(|_, at| now_ms.saturating_sub(at) < MEMORY_MS)?;
    }
    transaction.commit()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_absent_workers_are_forgotten() {
        let folder = tempfile::tempdir().unwrap();
        let at = |ago_days: u64| MEMORY_MS * 2 - ago_days * 24 * 3600 * 1000;
        let workers = BTreeMap::from([("a".to_owned(), at(1)), ("b".to_owned(), at(100))]);
        set_last_seen(&Store::open(folder.path()).unwrap(), &workers, at(0)).unwrap();
        let store = Store::open(folder.path()).unwrap();
        assert_eq!(last_seen(&store).unwrap(), BTreeMap::from([("a".to_owned(), at(1))]));
        set_last_seen(&store, &BTreeMap::from([("c".to_owned(), at(0))]), at(0)).unwrap();
        assert_eq!(last_seen(&store).unwrap().into_keys().collect::<Vec<_>>(), ["a", "c"], "others stay");
    }
}
