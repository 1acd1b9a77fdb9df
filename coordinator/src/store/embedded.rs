//! Implements the store's [`Backend`] with redb.

use super::{
    StoreError,
    backend::{Backend, KeyRange, Order, Reader, Row, RowKey, SeriesKey, Writer},
    handle::DatabaseHandle,
    tables::{EVENTS, Layout, Progress, TableId},
};
use redb::{
    AccessGuard, Durability, ReadTransaction, ReadableTable, ReadableTableMetadata, StorageError,
    TableDefinition, TableError, Value, WriteTransaction,
};
use std::time::UNIX_EPOCH;

/// A type of key in the database file.
trait FileKey: redb::Key + 'static {
    fn from_row(key: &RowKey) -> Self::SelfType<'_>;
    fn to_row(key: Self::SelfType<'_>) -> RowKey;
}

macro_rules! file_key {
    ($type:ty, $key:pat => $value:expr) => {
        impl FileKey for $type {
            fn from_row($key: &RowKey) -> Self::SelfType<'_> {
                $value
            }

            fn to_row(key: Self::SelfType<'_>) -> RowKey {
                key.into()
            }
        }
    };
}
file_key!(&'static str, key => &key.name);
file_key!(u64, key => key.number);
file_key!(SeriesKey<'static>, key => (&key.name, key.number));
file_key!((), _ => {});

/// Calls a function with the redb definition of a table, followed by the other arguments.
macro_rules! with_definition {
    ($function:ident($table:expr $(, $argument:expr)*)) => {{
        let name = $table.name;
        match $table.layout {
            Layout::NameToBytes => $function(TableDefinition::<&str, &[u8]>::new(name) $(, $argument)*),
            Layout::NameToNumber => $function(TableDefinition::<&str, u64>::new(name) $(, $argument)*),
            Layout::NumberToBytes => $function(TableDefinition::<u64, &[u8]>::new(name) $(, $argument)*),
            Layout::NumberToNumber => $function(TableDefinition::<u64, u64>::new(name) $(, $argument)*),
            Layout::SeriesToBytes => $function(TableDefinition::<SeriesKey, &[u8]>::new(name) $(, $argument)*),
            Layout::SeriesToProgress => $function(TableDefinition::<SeriesKey, Progress>::new(name) $(, $argument)*),
            Layout::SingleRow => $function(TableDefinition::<(), &[u8]>::new(name) $(, $argument)*),
        }
    }};
}

impl Backend for DatabaseHandle {
    fn begin_read(&self) -> Result<Box<dyn Reader + Send + Sync>, StoreError> {
        Ok(Box::new(self.read_transaction()?))
    }

    fn begin_write(&self) -> Result<Box<dyn Writer + '_>, StoreError> {
        let transaction = self.write_transaction()?;
        Ok(Box::new(EmbeddedWriter { transaction, handle: self, mark: self.mark() }))
    }

    fn write_unsynced(&self, mut rows: Vec<(TableId, Row)>) -> Result<(), StoreError> {
        let write = || -> Result<(), StoreError> {
            self.check_headroom()?;
            let mut transaction = self.write_transaction()?;
            transaction.set_durability(Durability::None)?;
            rows.iter().try_for_each(|(table, row)| put(&transaction, *table, row))?;
            Ok(transaction.commit()?)
        };
        let written = write();
        // After an error, the caller passes its events again.
        rows.retain(|(table, _)| written.is_ok() || *table != EVENTS.id);
        self.remember_unsynced(rows);
        written
    }

    fn enable_reserve(&self) {
        self.reserve.enable();
    }

    fn check_headroom(&self) -> Result<(), StoreError> {
        self.reserve.check_headroom().map_err(|error| StoreError::Directory {
            path: self.file().parent().unwrap_or(self.file()).to_owned(),
            detail: format!("{error}; enlarge the disk, or free space with `starling run delete`"),
        })
    }

    /// Prefers the creation time, because inode numbers are reused, and some network file systems change them with each
    /// mount.
    fn identity(&self) -> Result<u64, StoreError> {
        let metadata = std::fs::metadata(self.file()).map_err(StorageError::Io)?;
        let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(created.filter(|time| !time.is_zero()).map_or_else(
            || platform::fs::FileVersion::new(self.file(), &metadata).id().index(),
            |time| time.as_nanos() as u64,
        ))
    }
}

impl Reader for ReadTransaction {
    fn rows(
        &self,
        table: TableId,
        range: &KeyRange,
        order: Order,
        limit: usize,
    ) -> Result<Vec<Row>, StoreError> {
        with_definition!(read_committed(table, self, Selection { range, order, limit }))
    }
}

struct EmbeddedWriter<'a> {
    transaction: WriteTransaction,
    handle: &'a DatabaseHandle,
    /// The unsynced rows before this number become durable with the transaction.
    mark: u64,
}

impl Reader for EmbeddedWriter<'_> {
    fn rows(
        &self,
        table: TableId,
        range: &KeyRange,
        order: Order,
        limit: usize,
    ) -> Result<Vec<Row>, StoreError> {
        with_definition!(read_pending(table, &self.transaction, Selection { range, order, limit }))
    }
}

impl Writer for EmbeddedWriter<'_> {
    fn put(&self, table: TableId, row: Row) -> Result<(), StoreError> {
        put(&self.transaction, table, &row)
    }

    fn delete(&self, table: TableId, first: RowKey, last: RowKey) -> Result<(), StoreError> {
        with_definition!(delete(table, &self.transaction, &first, &last))
    }

    fn count(&self, table: TableId) -> Result<u64, StoreError> {
        with_definition!(count(table, &self.transaction))
    }

    fn commit(self: Box<Self>) -> Result<(), StoreError> {
        self.transaction.commit()?;
        self.handle.forget_synced(self.mark);
        Ok(())
    }
}

/// Writes a row in a redb transaction.
pub(super) fn put(transaction: &WriteTransaction, table: TableId, row: &Row) -> Result<(), StoreError> {
    if with_definition!(replace(table, transaction, row))? && table.is_insert_only() {
        let detail = format!("entry {} exists, and the table is insert-only", row.0.number);
        return Err(StoreError::Record { what: table.name.to_owned(), detail });
    }
    Ok(())
}

/// Returns whether the key existed.
fn replace<K: FileKey, V: Value>(
    table: TableDefinition<K, V>,
    transaction: &WriteTransaction,
    row: &Row,
) -> Result<bool, StoreError> {
    Ok(transaction.open_table(table)?.insert(K::from_row(&row.0), V::from_bytes(&row.1))?.is_some())
}

fn delete<K: FileKey, V: Value>(
    table: TableDefinition<K, V>,
    transaction: &WriteTransaction,
    first: &RowKey,
    last: &RowKey,
) -> Result<(), StoreError> {
    Ok(transaction.open_table(table)?.retain_in(K::from_row(first)..=K::from_row(last), |_, _| false)?)
}

fn count<K: FileKey, V: Value>(
    table: TableDefinition<K, V>,
    transaction: &WriteTransaction,
) -> Result<u64, StoreError> {
    Ok(transaction.open_table(table)?.len()?)
}

fn read_committed<K: FileKey, V: Value>(
    table: TableDefinition<K, V>,
    transaction: &ReadTransaction,
    selection: Selection<'_>,
) -> Result<Vec<Row>, StoreError> {
    match transaction.open_table(table) {
        // A table is created with its first row.
        Err(TableError::TableDoesNotExist(_)) => Ok(Vec::new()),
        opened => selection.read(&opened?),
    }
}

fn read_pending<K: FileKey, V: Value>(
    table: TableDefinition<K, V>,
    transaction: &WriteTransaction,
    selection: Selection<'_>,
) -> Result<Vec<Row>, StoreError> {
    selection.read(&transaction.open_table(table)?)
}

#[derive(Clone, Copy)]
struct Selection<'a> {
    range: &'a KeyRange,
    order: Order,
    limit: usize,
}

impl Selection<'_> {
    fn read<K: FileKey, V: Value + 'static>(
        self,
        table: &impl ReadableTable<K, V>,
    ) -> Result<Vec<Row>, StoreError> {
        let (start, end) = self.range;
        let rows = table.range((start.as_ref().map(K::from_row), end.as_ref().map(K::from_row)))?;
        let owned = |row: redb::Result<(AccessGuard<'_, K>, AccessGuard<'_, V>)>| {
            let (key, value) = row?;
            Ok((K::to_row(key.value()), V::as_bytes(&value.value()).as_ref().to_vec()))
        };
        match self.order {
            Order::Ascending => rows.take(self.limit).map(owned).collect(),
            Order::Descending => rows.rev().take(self.limit).map(owned).collect(),
        }
    }
}
