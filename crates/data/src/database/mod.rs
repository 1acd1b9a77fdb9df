//! Data sets that are queries on SQLite or PostgreSQL.
//!
//! A driver streams the result into a snapshot, which is one more format of table file. A worker stores one snapshot for
//! each run. Other commands hold it in memory.

mod keys;
#[cfg(feature = "connectors")]
mod postgresql;
#[cfg(feature = "connectors")]
mod result_writer;
#[cfg(feature = "connectors")]
mod sqlite;

pub(crate) use keys::{DatabaseKeys, add_sql_kind};

use crate::{DataError, DataSource, TableReadError, TableSource, table::TableOptions};
use std::{io::Write, path::Path};

/// The start of a snapshot's first line. A space and a letter for each column may follow: `t` for text, and otherwise `-`.
/// The further lines are tab-separated text with a header and decimal points.
const SNAPSHOT_MAGIC: &[u8] = b"\x01starling query result 1";

/// Returns the length of a snapshot's first line and its columns of text, or `None` for any other file.
pub(crate) fn snapshot_head(file: &[u8]) -> Option<(usize, Vec<usize>)> {
    let line = file.strip_prefix(SNAPSHOT_MAGIC)?.split_inclusive(|byte| *byte == b'\n').next()?;
    Some((SNAPSHOT_MAGIC.len() + line.len(), memchr::memchr_iter(b't', &line[1..]).collect()))
}

/// The reason that a query failed. Its text has no SQL, credentials or cells, so a worker may log it.
#[derive(thiserror::Error)]
#[error("{summary}")]
pub struct QueryError {
    summary: String,
    /// The database's own message, which may quote a part of the query, a user name or a cell.
    detail: Option<String>,
}

impl std::fmt::Debug for QueryError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.summary)
    }
}

impl QueryError {
    /// What other machines may learn about a failed query.
    pub const PUBLIC_MESSAGE: &str =
        "this site cannot query its database; its owner finds the cause in the log";

    fn new(summary: impl Into<String>) -> Self {
        Self { summary: summary.into(), detail: None }
    }
}

/// A query, and the destination of its result.
type QueryOutput<'a> = (&'a str, &'a mut (dyn Write + Send));

/// A data set with `kind = "sql"`.
#[derive(Debug)]
pub struct DatabaseSource<'a> {
    path: &'a Path,
    options: &'a TableOptions,
    keys: DatabaseKeys,
}

impl<'a> DatabaseSource<'a> {
    /// Returns `None` unless the source is a query.
    pub fn from_source(source: &'a DataSource) -> Option<Self> {
        let DataSource::Table(table) = source else { return None };
        Self::new(&table.path, &table.keys)
    }

    pub(crate) fn new(path: &'a Path, options: &'a TableOptions) -> Option<Self> {
        let keys = options.database.clone();
        (keys != DatabaseKeys::default()).then_some(Self { path, options, keys })
    }

    /// Whether the database is a server and not a file.
    pub fn is_server(&self) -> bool {
        self.keys.url.is_some()
    }

    /// Whether both sources have the same server address and database.
    pub fn shares_server_with(&self, other: &Self) -> bool {
        self.is_server() && self.keys.server() == other.keys.server()
    }

    /// Streams the results of `query` and of any `test_query`, which run in one read-only transaction.
    ///
    /// # Errors
    /// Fails if the database cannot be read, or if this build has no drivers.
    pub fn write_snapshot(
        &self,
        train: &mut (dyn Write + Send),
        test: &mut (dyn Write + Send),
    ) -> Result<(), QueryError> {
        let mut outputs: Vec<QueryOutput<'_>> = vec![(self.keys.query_for(false), train)];
        if self.keys.test_query.is_some() {
            outputs.push((self.keys.query_for(true), test));
        }
        self.execute(outputs)
    }

    /// Returns the table that reads what [`Self::write_snapshot`] wrote to these files. It has no database keys.
    pub fn snapshot_source(&self, train: &Path, test: &Path) -> DataSource {
        DataSource::Table(TableSource {
            path: train.to_owned(),
            test: self.keys.test_query.as_ref().map(|_| test.to_owned()),
            keys: self.options.without_database(),
        })
    }

    /// Returns a snapshot of one split. The error includes the database's own message.
    pub(crate) fn read(&self, held_out: bool) -> Result<Vec<u8>, DataError> {
        let mut bytes = Vec::new();
        self.execute(vec![(self.keys.query_for(held_out), &mut bytes)]).map_err(|error| {
            let detail = error.detail.map_or_default(|detail| format!(": {detail}"));
            DataError::table(self.path)(TableReadError::failed_query(error.summary + &detail))
        })?;
        Ok(bytes)
    }

    #[cfg(feature = "connectors")]
    fn execute(&self, outputs: Vec<QueryOutput<'_>>) -> Result<(), QueryError> {
        self.keys.check(self.path).map_err(QueryError::new)?;
        let Some(url) = &self.keys.url else { return sqlite::execute(self, outputs) };
        // The driver starts an async runtime, which panics on a thread that already runs one.
        std::thread::scope(|scope| scope.spawn(|| postgresql::execute(self, url, outputs)).join())
            .unwrap_or_else(|_| Err(QueryError::new("the PostgreSQL driver failed unexpectedly")))
    }

    #[cfg(not(feature = "connectors"))]
    fn execute(&self, _outputs: Vec<QueryOutput<'_>>) -> Result<(), QueryError> {
        self.keys.check(self.path).map_err(QueryError::new)?;
        Err(QueryError::new(
            "this build of Starling cannot query databases: use a release, or build it with `--features connectors`",
        ))
    }
}
