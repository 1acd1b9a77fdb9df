//! Data that survives `kill -9`: runs, their event logs and metrics in one embedded database (redb), and
//! vectors as files beside it ([`Blobs`]).
//!
//! A round is committed in this order: the new vectors are written and synced under their digests,
//! then one transaction replaces the run's record. Before the transaction the old round is whole,
//! after it the new one; there is no instant between. Events between commits are written without a
//! sync: a crash may lose the last of them, never a fact. An I/O error loses nothing: the database is
//! written anew when the next write is tried ([`handle`]).

mod access;
mod backup;
mod begin;
mod blobs;
mod damage;
mod handle;
mod history;
mod ledger;
mod lost;
mod passes;
mod pool;
mod record;
mod secure;
mod seen;
mod selected;

pub use access::{AccessStore, AccessTables, Holder, HolderRecord, TokenRecord};
pub use backup::{Snapshot, take_copied};
pub use begin::{BeginError, begin_run, newest_model};
pub use blobs::{Blobs, Reader};
pub(crate) use damage::{is_damage, sound_runs, verify_vectors};
pub use history::{History, Replaced, ServerState};
pub use ledger::{Payment, Release};
pub use lost::{Heard, Lost, find_lost, missing, pay_missing};
pub use record::{ModelFile, RunRecord, Stored, StoredEvent};
pub use secure::{ClosingState, SecureState};
pub use seen::{last_seen, set_last_seen};
pub use selected::Selected;

use crate::access::audit::Note;
use handle::Handle;
use proto::{digest::Digest, event::Metrics};
use redb::{Durability, ReadableTable, TableDefinition, WriteTransaction};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

const RUNS: TableDefinition<&str, &[u8]> = TableDefinition::new("runs");
const EVENTS: TableDefinition<(&str, u64), &[u8]> = TableDefinition::new("events");
const METRICS: TableDefinition<(&str, u64), &[u8]> = TableDefinition::new("metrics");
const META: TableDefinition<&str, u64> = TableDefinition::new("meta");
const QUARANTINE: TableDefinition<&str, u64> = TableDefinition::new("quarantine");

/// Name of the database in a data directory.
pub(crate) const DATABASE: &str = "starling.redb";
/// Beginning of the names of folders with copies that are being sent.
pub(crate) const COPIES: &str = ".backup-";
const FORMAT: u64 = 1;
/// File with the process that has the directory open, or had it last.
const HOLDER: &str = "holder";

/// Why the store cannot do what was asked. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The data directory cannot be used.
    #[error("data directory {}: {detail}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// Fault and remedy.
        detail: String,
    },
    /// Another process has the data directory open.
    #[error("data directory {}: is in use by another coordinator{holder}", path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The process, if it has said its name.
        holder: String,
    },
    /// The database failed.
    #[error("store: {0}")]
    Database(#[from] redb::Error),
    /// A record cannot be read.
    #[error("store: record of {what} is damaged: {detail}")]
    Record {
        /// The record.
        what: String,
        /// Answer of the decoder.
        detail: String,
    },
    /// A vector's file failed.
    #[error("vector {digest}: {detail}")]
    Blob {
        /// The vector.
        digest: Digest,
        /// Answer of the database.
        detail: String,
    },
}

macro_rules! from_redb {
    ($($error:ident),*) => {$(
        impl From<redb::$error> for StoreError {
            fn from(error: redb::$error) -> Self {
                Self::Database(error.into())
            }
        }
    )*};
}
from_redb!(TransactionError, TableError, StorageError, CommitError, SetDurabilityError);

/// The database and the vectors.
#[derive(Debug)]
pub struct Store {
    folder: PathBuf,
    database: Handle,
    blobs: Blobs,
    ledgers: ledger::Ledgers,
    history: u64,
    /// Rounds of each run when the store was opened.
    begun: BTreeMap<String, u64>,
}

impl Store {
    /// Opens or creates the store of a data directory.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        let fail = |detail: String| StoreError::Directory { path: dir.to_owned(), detail };
        std::fs::create_dir_all(dir).map_err(|error| fail(format!("cannot be created: {error}")))?;
        let file = dir.join(DATABASE);
        let entries = std::fs::read_dir(dir).map_err(|error| fail(error.to_string()))?.count();
        if !file.exists() && entries > 0 {
            let detail = "is not empty and holds no starling.redb; give an empty or a new directory";
            return Err(fail(detail.to_owned()));
        }
        // A store that was ever opened has `holder` and `vectors` beside its database.
        if entries == 1 {
            handle::empty_if_unfinished(&file)
                .map_err(|error| fail(format!("starling.redb cannot be opened: {error}")))?;
        }
        let database = Handle::open(&file).map_err(|error| match error {
            redb::DatabaseError::DatabaseAlreadyOpen => {
                let holder = std::fs::read_to_string(dir.join(HOLDER)).unwrap_or_default();
                let holder: String = holder.chars().take(80).collect();
                StoreError::InUse { path: dir.to_owned(), holder }
            }
            error => fail(format!("starling.redb cannot be opened: {error}")),
        })?;
        // Only a courtesy to whoever comes next: the lock is the database's.
        let _ = std::fs::write(dir.join(HOLDER), format!(" (process {})", std::process::id()));
        for entry in std::fs::read_dir(dir).map_err(|error| fail(error.to_string()))?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(COPIES) {
                // Remains of a crash; nobody reads it.
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }
        let transaction = database.begin_write()?;
        let history = lost::prepare(&transaction)?;
        {
            transaction.open_table(RUNS)?;
            transaction.open_table(EVENTS)?;
            transaction.open_table(METRICS)?;
            transaction.open_table(QUARANTINE)?;
            access::prepare(&transaction)?;
            ledger::prepare(&transaction)?;
            seen::prepare(&transaction)?;
            let mut meta = transaction.open_table(META)?;
            let format = meta.get("format")?.map(|format| format.value());
            match format {
                None => drop(meta.insert("format", FORMAT)?),
                Some(FORMAT) => {}
                Some(other) => {
                    return Err(fail(format!("has format {other}, this program reads {FORMAT}")));
                }
            }
        }
        let begun = lost::begun(&transaction)?;
        transaction.commit()?;
        let blobs = Blobs::open(dir.join("vectors"))?;
        Ok(Self {
            folder: dir.to_owned(),
            database,
            blobs,
            ledgers: ledger::Ledgers::default(),
            history,
            begun,
        })
    }

    /// The data directory.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Number that the store shares with its copies, and with no other.
    pub fn history(&self) -> u64 {
        self.history
    }

    /// The vectors.
    pub fn blobs(&self) -> &Blobs {
        &self.blobs
    }

    /// The tables that say who may speak, and the audit log.
    pub fn access(&self) -> AccessStore<'_> {
        AccessStore { database: &self.database }
    }

    /// Every run, in order of submission.
    pub fn runs(&self) -> Result<Vec<RunRecord>, StoreError> {
        let table = self.database.begin_read()?.open_table(RUNS)?;
        let mut runs = Vec::new();
        for row in table.iter()? {
            let (id, bytes) = row?;
            runs.push(decode::<RunRecord>(id.value(), bytes.value())?);
        }
        runs.sort_by_key(|run| run.number);
        Ok(runs)
    }

    /// A number that no run has had.
    pub fn next_number(&self) -> Result<u64, StoreError> {
        let transaction = self.database.begin_write()?;
        let number = {
            let mut meta = transaction.open_table(META)?;
            let number = meta.get("run")?.map_or(1, |number| number.value() + 1);
            meta.insert("run", number)?;
            number
        };
        transaction.commit()?;
        Ok(number)
    }

    /// Makes a run's record durable, with the events that led to it and the metrics of a round.
    pub fn save(
        &self,
        record: &RunRecord,
        events: &[StoredEvent],
        metrics: Option<&Metrics>,
    ) -> Result<(), StoreError> {
        self.save_with(record, events, metrics, |_| Ok(()))
    }

    /// Makes a run's record durable together with a line of the audit log.
    ///
    /// # Errors
    /// If the store fails; then nothing was written.
    pub(crate) fn save_noted(
        &self,
        record: &RunRecord,
        events: &[StoredEvent],
        note: Note,
        time_ms: u64,
    ) -> Result<(), StoreError> {
        self.save_with(record, events, None, |transaction| access::tables(transaction)?.note(note, time_ms))
    }

    /// Saves as [`Self::save`] does, with more in the same transaction.
    fn save_with(
        &self,
        record: &RunRecord,
        events: &[StoredEvent],
        metrics: Option<&Metrics>,
        more: impl FnOnce(&WriteTransaction) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let transaction = self.database.begin_write()?;
        let mark = self.database.mark();
        transaction.open_table(RUNS)?.insert(record.id.as_str(), encode(record).as_slice())?;
        write_events(&transaction, &record.id, events)?;
        write_metrics(&transaction, &record.id, metrics)?;
        more(&transaction)?;
        transaction.commit()?;
        self.database.settle(mark);
        Ok(())
    }

    /// Appends to a run's log; durable with the next [`Self::save`]. After an error the caller gives the
    /// events again; the metrics are kept until the disk takes them.
    pub fn append(
        &self,
        run: &str,
        events: &[StoredEvent],
        metrics: Option<&Metrics>,
    ) -> Result<(), StoreError> {
        let write = || -> Result<(), StoreError> {
            let mut transaction = self.database.begin_write()?;
            transaction.set_durability(Durability::None)?;
            write_events(&transaction, run, events)?;
            write_metrics(&transaction, run, metrics)?;
            Ok(transaction.commit()?)
        };
        let written = write();
        self.database.owe(run, if written.is_ok() { events } else { &[] }, metrics);
        written
    }

    /// At most `limit` events of a run from a sequence number on.
    pub fn events(&self, run: &str, from: u64, limit: usize) -> Result<Vec<StoredEvent>, StoreError> {
        let table = self.database.begin_read()?.open_table(EVENTS)?;
        table
            .range((run, from)..=(run, u64::MAX))?
            .take(limit)
            .map(|row| {
                let (_, bytes) = row?;
                decode(run, bytes.value())
            })
            .collect()
    }

    /// The sequence number of the next event of a run.
    pub fn next_sequence(&self, run: &str) -> Result<u64, StoreError> {
        let table = self.database.begin_read()?.open_table(EVENTS)?;
        let last = table.range((run, 0)..=(run, u64::MAX))?.next_back().transpose()?;
        Ok(last.map_or(0, |(key, _)| key.value().1 + 1))
    }

    /// The metrics of a run, in order of rounds.
    pub fn metrics(&self, run: &str) -> Result<Vec<Metrics>, StoreError> {
        let table = self.database.begin_read()?.open_table(METRICS)?;
        table
            .range((run, 0)..=(run, u64::MAX))?
            .map(|row| {
                let (_, bytes) = row?;
                decode(run, bytes.value())
            })
            .collect()
    }

    /// At most `limit` lines of metrics of a run from a round on.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn metrics_from(&self, run: &str, round: u64, limit: usize) -> Result<Vec<Metrics>, StoreError> {
        let table = self.database.begin_read()?.open_table(METRICS)?;
        let rows = table.range((run, round)..=(run, u64::MAX))?.take(limit);
        rows.map(|row| decode(run, row?.1.value())).collect()
    }

    /// The last `limit` lines of metrics of a run, in order.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn last_metrics(&self, run: &str, limit: usize) -> Result<Vec<Metrics>, StoreError> {
        let table = self.database.begin_read()?.open_table(METRICS)?;
        let rows = table.range((run, 0)..=(run, u64::MAX))?.rev().take(limit);
        let mut lines =
            rows.map(|row| decode(run, row?.1.value())).collect::<Result<Vec<_>, StoreError>>()?;
        lines.reverse();
        Ok(lines)
    }

    /// At most `limit` events of a run from a sequence number on, and no more than the first that makes
    /// `bytes` full: a cohort of thousands is one event.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn events_within(
        &self,
        run: &str,
        from: u64,
        limit: usize,
        bytes: usize,
    ) -> Result<Vec<StoredEvent>, StoreError> {
        let table = self.database.begin_read()?.open_table(EVENTS)?;
        let mut events = Vec::new();
        let mut read = 0;
        for row in table.range((run, from)..=(run, u64::MAX))?.take(limit) {
            let (_, row) = row?;
            events.push(decode(run, row.value())?);
            read += row.value().len();
            if read >= bytes {
                break;
            }
        }
        Ok(events)
    }

    /// Workers in quarantine.
    pub fn quarantined(&self) -> Result<BTreeSet<String>, StoreError> {
        let table = self.database.begin_read()?.open_table(QUARANTINE)?;
        table.iter()?.map(|row| Ok(row?.0.value().to_owned())).collect()
    }

    /// Puts a worker into quarantine or releases it.
    pub fn set_quarantine(&self, worker: &str, on: bool) -> Result<(), StoreError> {
        let transaction = self.database.begin_write()?;
        {
            let mut table = transaction.open_table(QUARANTINE)?;
            if on {
                table.insert(worker, 1)?;
            } else {
                table.remove(worker)?;
            }
        }
        transaction.commit()?;
        Ok(())
    }
}

fn write_events(transaction: &WriteTransaction, run: &str, events: &[StoredEvent]) -> Result<(), StoreError> {
    let mut table = transaction.open_table(EVENTS)?;
    for event in events {
        table.insert((run, event.sequence), encode(event).as_slice())?;
    }
    Ok(())
}

fn write_metrics(
    transaction: &WriteTransaction,
    run: &str,
    metrics: Option<&Metrics>,
) -> Result<(), StoreError> {
    if let Some(metrics) = metrics {
        transaction.open_table(METRICS)?.insert((run, metrics.round), encode(metrics).as_slice())?;
    }
    Ok(())
}

fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).expect("records have string keys")
}

fn decode<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(bytes)
        .map_err(|error| StoreError::Record { what: what.to_owned(), detail: error.to_string() })
}

#[cfg(test)]
mod tests;
