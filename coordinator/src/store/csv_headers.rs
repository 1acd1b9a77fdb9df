//! Stores the digest of the CSV header with which a run without a schema was trained.

use super::{Store, StoreError, backend::Query, tables::META};

pub(super) fn key(run: &str) -> String {
    format!("csv header/{run}")
}

pub(crate) fn load(store: &Store, run: &str) -> Result<Option<u64>, StoreError> {
    store.database.begin_read()?.get(META, &key(run))
}

pub(crate) fn save(store: &Store, run: &str, digest: u64) -> Result<(), StoreError> {
    let transaction = store.database.begin_write()?;
    transaction.insert(META, &key(run), digest)?;
    transaction.commit()
}
