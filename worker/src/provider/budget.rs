//! The budget of a provider: how many inputs this worker has ever asked for.
//!
//! It is counted before a question leaves. So that not every question waits for the disk, a block is made durable first and
//! then used up; a crash loses the rest of a block, and never counts too little. Whoever holds the state directory's lock
//! writes it.
//!
//! Who takes part in a private run may be a secret that its promise rests on, so that metrics tell of other runs alone: of
//! whole blocks, since an exact count would show when a private run has used up a block and the file was written.

use page::table::count;
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Folder of the budgets within the state directory.
const FOLDER: &str = "queries";
/// Inputs that are made durable ahead.
const BLOCK: u64 = 1_000;

/// Inputs that were asked for, or may have been.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Count {
    /// Queries of all runs.
    queries: u64,
    /// Queries of runs that are not private.
    #[serde(default)]
    open: u64,
}

/// Budget of one provider.
#[derive(Debug)]
pub(super) struct Budget {
    name: String,
    file: PathBuf,
    limit: u64,
    used: Count,
    /// Count in the file; at least `used`.
    reserved: Count,
}

fn file(state_dir: &Path, provider: &str) -> PathBuf {
    state_dir.join(FOLDER).join(format!("{provider}.json"))
}

fn read(file: &Path) -> io::Result<Count> {
    match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Count::default()),
        read => Ok(serde_json::from_slice(&read?)?),
    }
}

/// Inputs that a provider was asked for according to a state directory, at most a block too many while a worker runs.
///
/// # Errors
/// If the file cannot be read or is damaged.
pub fn used(state_dir: &Path, provider: &str) -> io::Result<u64> {
    Ok(read(&file(state_dir, provider))?.queries)
}

/// Inputs that runs without `[privacy]` have asked a provider for, in whole blocks: what everybody may know.
///
/// # Errors
/// If the file cannot be read or is damaged.
pub(crate) fn used_openly(state_dir: &Path, provider: &str) -> io::Result<u64> {
    Ok(read(&file(state_dir, provider))?.open.next_multiple_of(BLOCK))
}

impl Budget {
    /// Reads what is used up of `limit`.
    ///
    /// # Errors
    /// If that cannot be known.
    pub(super) fn open(state_dir: &Path, name: &str, limit: u64) -> Result<Self, String> {
        let file = file(state_dir, name);
        let unknown = |error: io::Error| {
            format!("{}: {error}; without it nobody knows how much was asked of `{name}`", file.display())
        };
        let used = read(&file).map_err(unknown)?;
        fs::create_dir_all(state_dir.join(FOLDER)).map_err(unknown)?;
        Ok(Self { name: name.to_owned(), file, limit, used, reserved: used })
    }

    /// Counts `queries` that are about to leave, for a private run or another.
    ///
    /// # Errors
    /// If they are too many, or cannot be made durable; they must not leave then.
    pub(super) fn take(&mut self, queries: u64, is_private: bool) -> Result<(), String> {
        self.admit(queries)?;
        let due = Count {
            queries: self.used.queries + queries,
            open: self.used.open + if is_private { 0 } else { queries },
        };
        if due.queries > self.reserved.queries || due.open > self.reserved.open {
            let reserved = Count {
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

    /// Takes back what was counted and never asked.
    pub(super) fn give_back(&mut self, queries: u64, is_private: bool) {
        self.used.queries -= queries;
        self.used.open -= if is_private { 0 } else { queries };
    }

    /// Whether so many more may be asked.
    ///
    /// # Errors
    /// Says how many are used of how many.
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
            "{name}: {used} of {limit} queries used{more}; the worker's owner allows for more with `queries` in \
             [provider.{name}]"
        ))
    }

    fn write(&self, count: Count) -> io::Result<()> {
        files::replace_file(&self.file, files::SHARED, |to| Ok(serde_json::to_writer(to, &count)?))
    }
}

impl Drop for Budget {
    /// Gives the rest of the block back.
    fn drop(&mut self) {
        if self.used != self.reserved
            && let Err(error) = self.write(self.used)
        {
            tracing::warn!(provider = self.name, %error, "the rest of a block of queries is lost");
        }
    }
}
