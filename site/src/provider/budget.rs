//! A provider's query budget: the total number of inputs that this worker has ever sent to it.
//!
//! Queries are counted before they are sent. To avoid a disk write per query, a block of queries is reserved
//! durably and then used up. A crash loses the rest of the block, so the count is never too low. Only the
//! holder of the state directory's lock writes the file.
//!
//! A privacy guarantee may rely on participation being secret, so metrics only cover non-private runs. They
//! report whole blocks, because an exact count would reveal when a private run caused the file to be written.

use page::table::count;
use platform::files;
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Folder of the budgets within the state directory.
const FOLDER: &str = "queries";
/// Number of queries reserved per disk write.
const BLOCK: u64 = 1_000;

/// Numbers of queries that were sent or may have been sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct QueryCount {
    /// Queries of all runs.
    queries: u64,
    /// Queries of runs that are not private.
    #[serde(default)]
    open: u64,
}

/// Budget of one provider.
#[derive(Debug)]
pub(super) struct QueryBudget {
    name: String,
    file: PathBuf,
    limit: u64,
    used: QueryCount,
    /// Count stored in the file, which is at least `used`.
    reserved: QueryCount,
}

fn file(state_dir: &Path, provider: &str) -> PathBuf {
    state_dir.join(FOLDER).join(format!("{provider}.json"))
}

fn read(file: &Path) -> io::Result<QueryCount> {
    match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(QueryCount::default()),
        read => Ok(serde_json::from_slice(&read?)?),
    }
}

/// Reads a provider's query count from a state directory. While a worker runs, the count may be up to one
/// block too high.
///
/// # Errors
/// Fails if the file is unreadable or corrupt.
pub fn used(state_dir: &Path, provider: &str) -> io::Result<u64> {
    Ok(read(&file(state_dir, provider))?.queries)
}

/// Returns the query count of runs without `[privacy]`, rounded up to whole blocks. This value is safe to
/// publish.
///
/// # Errors
/// Fails if the file is unreadable or corrupt.
pub fn public_query_count(state_dir: &Path, provider: &str) -> io::Result<u64> {
    Ok(read(&file(state_dir, provider))?.open.next_multiple_of(BLOCK))
}

impl QueryBudget {
    /// Loads a provider's budget with the given `limit`.
    ///
    /// # Errors
    /// Fails if the stored count cannot be read.
    pub(super) fn open(state_dir: &Path, name: &str, limit: u64) -> Result<Self, String> {
        let file = file(state_dir, name);
        let unknown = |error: io::Error| {
            format!(
                "{}: {error}; without this file, the number of queries sent to `{name}` is unknown",
                file.display()
            )
        };
        let used = read(&file).map_err(unknown)?;
        fs::create_dir_all(state_dir.join(FOLDER)).map_err(unknown)?;
        Ok(Self { name: name.to_owned(), file, limit, used, reserved: used })
    }

    /// Counts `queries` that are about to be sent.
    ///
    /// # Errors
    /// Fails if they exceed the budget or the count cannot be stored. They must then not be sent.
    pub(super) fn take(&mut self, queries: u64, is_private: bool) -> Result<(), String> {
        self.admit(queries)?;
        let due = QueryCount {
            queries: self.used.queries + queries,
            open: self.used.open + if is_private { 0 } else { queries },
        };
        if due.queries > self.reserved.queries || due.open > self.reserved.open {
            let reserved = QueryCount {
                queries: due.queries.saturating_add(BLOCK).min(self.limit),
                open: due.open.next_multiple_of(BLOCK).max(self.reserved.open),
            };
            self.write(reserved).map_err(|error| format!("{}: {error}", self.file.display()))?;
            self.reserved = reserved;
            tracing::info!(provider = self.name, used = due.queries, of = self.limit, "queries");
        }
        self.used = due;
        Ok(())
    }

    /// Refunds queries that were counted but never processed.
    pub(super) fn refund(&mut self, queries: u64, is_private: bool) {
        self.used.queries -= queries;
        self.used.open -= if is_private { 0 } else { queries };
    }

    /// Checks that `queries` more queries fit the budget.
    ///
    /// # Errors
    /// Reports the number used and the limit.
    pub(super) fn admit(&self, queries: u64) -> Result<(), String> {
        let Self { name, limit, used, .. } = self;
        let used = used.queries;
        let left = limit.saturating_sub(used);
        if queries <= left {
            return Ok(());
        }
        let used = count(used);
        let limit = count(*limit);
        let queries = count(queries);
        let more = if left == 0 { String::new() } else { format!(", and {queries} more are needed") };
        Err(format!(
            "{name}: {used} of {limit} queries used{more}; the worker's owner can allow more with `queries` in \
             [provider.{name}]"
        ))
    }

    fn write(&self, count: QueryCount) -> io::Result<()> {
        files::replace_file(&self.file, files::SHARED, |to| Ok(serde_json::to_writer(to, &count)?))
    }
}

impl Drop for QueryBudget {
    /// Refunds the unused part of the reserved block.
    fn drop(&mut self) {
        if self.used != self.reserved
            && let Err(error) = self.write(self.used)
        {
            tracing::warn!(provider = self.name, %error, "the rest of a block of queries is lost");
        }
    }
}
