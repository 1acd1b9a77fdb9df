//! The SQL statements for rows, and the changes that a transaction collects before it sends them.

use crate::store::{
    backend::{KeyRange, Order, Row, RowKey},
    tables::{LEDGER, TableId},
};
use std::{
    collections::BTreeMap,
    fmt::Write,
    ops::{Bound, RangeInclusive},
};
use tokio_postgres::{Client, Error, types::Type};

/// The changes of a transaction. Deletions apply before writes.
#[derive(Default)]
pub(super) struct Changes {
    /// Ranges of keys that each have one name.
    pub(super) deleted: Vec<(TableId, RangeInclusive<RowKey>)>,
    pub(super) written: BTreeMap<TableId, BTreeMap<RowKey, Vec<u8>>>,
}

impl Changes {
    pub(super) fn put(&mut self, table: TableId, row: Row) {
        self.written.entry(table).or_default().insert(row.0, row.1);
    }

    pub(super) fn delete(&mut self, table: TableId, keys: RangeInclusive<RowKey>) {
        assert_eq!(keys.start().name, keys.end().name, "a deletion stays within one series");
        self.written.entry(table).or_default().retain(|key, _| !keys.contains(key));
        self.deleted.push((table, keys));
    }

    pub(super) fn has_charge(&self) -> bool {
        self.written.contains_key(&LEDGER.id)
    }

    /// Calls `commit_records` in `schema.sql`.
    pub(super) async fn apply(
        &self,
        client: &Client,
        [epoch, previous, following]: [i64; 3],
    ) -> Result<bool, Error> {
        let deleted: (Vec<_>, Vec<_>, Vec<_>, Vec<_>) = self
            .deleted
            .iter()
            .map(|(table, keys)| {
                (table.name, keys.start().name.as_bytes(), number(keys.start()), number(keys.end()))
            })
            .collect();
        let written: (Vec<_>, Vec<_>, Vec<_>, Vec<_>) = self
            .written
            .iter()
            .flat_map(|(table, rows)| {
                rows.iter().map(|(key, value)| (table.name, key.name.as_bytes(), number(key), value))
            })
            .collect();
        let rows = client
            .query_typed(
                "SELECT commit_records($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)",
                &[
                    (&epoch, Type::INT8),
                    (&previous, Type::INT8),
                    (&following, Type::INT8),
                    (&deleted.0, Type::TEXT_ARRAY),
                    (&deleted.1, Type::BYTEA_ARRAY),
                    (&deleted.2, Type::BYTEA_ARRAY),
                    (&deleted.3, Type::BYTEA_ARRAY),
                    (&written.0, Type::TEXT_ARRAY),
                    (&written.1, Type::BYTEA_ARRAY),
                    (&written.2, Type::BYTEA_ARRAY),
                    (&written.3, Type::BYTEA_ARRAY),
                ],
            )
            .await?;
        Ok(rows.first().is_some_and(|row| row.get(0)))
    }
}

fn number(key: &RowKey) -> Vec<u8> {
    key.number.to_be_bytes().to_vec()
}

fn key(row: &tokio_postgres::Row) -> RowKey {
    let number = row.get::<_, &[u8]>(1).iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    RowKey { name: String::from_utf8_lossy(row.get(0)).into_owned(), number }
}

pub(super) async fn select(
    client: &Client,
    table: TableId,
    range: &KeyRange,
    order: Order,
    limit: usize,
) -> Result<Vec<Row>, Error> {
    let mut query = "SELECT name, number, value FROM records WHERE kind = $1".to_owned();
    let [start, end] =
        [(&range.0, '>', "$2, $3"), (&range.1, '<', "$4, $5")].map(|(bound, operator, parameters)| {
            let (Bound::Included(key) | Bound::Excluded(key)) = bound else { return None };
            let equal = if matches!(bound, Bound::Included(_)) { "=" } else { "" };
            let _ = write!(query, " AND (name, number) {operator}{equal} ({parameters})");
            Some(key)
        });
    // An index scan stops only at the first column of a row comparison, and would read the rest of a series.
    if start.zip(end).is_some_and(|(start, end)| start.name == end.name) {
        query += " AND name = $2 AND number BETWEEN $3 AND $5";
    }
    let direction = if order == Order::Ascending { "ASC" } else { "DESC" };
    let _ = write!(
        query,
        " ORDER BY name {direction}, number {direction} LIMIT {}",
        limit.min(isize::MAX as usize)
    );
    let [start, end] = [start, end].map(|key| key.map(|key| (key.name.as_bytes(), number(key))).unzip());
    let rows = client
        .query_typed(
            &query,
            &[
                (&table.name, Type::TEXT),
                (&start.0, Type::BYTEA),
                (&start.1, Type::BYTEA),
                (&end.0, Type::BYTEA),
                (&end.1, Type::BYTEA),
            ],
        )
        .await?;
    Ok(rows.iter().map(|row| (key(row), row.get(2))).collect())
}

/// Returns the last key of each series that has rows.
pub(super) async fn last_keys(client: &Client, table: TableId, names: &[&str]) -> Result<Vec<RowKey>, Error> {
    let query = "SELECT series, number FROM unnest($2) AS series, LATERAL \
        (SELECT number FROM records WHERE kind = $1 AND name = series ORDER BY number DESC LIMIT 1) AS newest";
    let names: Vec<&[u8]> = names.iter().map(|name| name.as_bytes()).collect();
    Ok(client
        .query_typed(query, &[(&table.name, Type::TEXT), (&names, Type::BYTEA_ARRAY)])
        .await?
        .iter()
        .map(key)
        .collect())
}
