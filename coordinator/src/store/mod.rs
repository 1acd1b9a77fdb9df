//! The coordinator's crash-safe storage. Runs, event logs and metrics are in one embedded database (redb),
//! and vectors are files next to it ([`BlobStore`]).
//!
//! A commit first writes and syncs the new vectors under their digests, and then replaces the run's record in
//! one transaction. A crash therefore leaves either the old round or the new one. Events between commits are
//! written without a sync, so a crash may lose the latest events but never run state. An I/O error loses
//! nothing, because the database is rewritten at the next write ([`handle`]).

mod access;
mod analysis;
mod backup;
mod best_round;
mod blobs;
mod budget;
mod chunk_pool;
mod damage;
mod deletion;
mod directory;
pub(crate) mod evaluations;
mod handle;
mod history;
mod incarnations;
mod initial_model;
mod last_seen;
mod ledger;
mod reconciliation;
mod record;
mod rollback;
mod secure;
mod size_round;
mod slices;
mod vector_io;

pub use crate::compat::in_store::*;
pub use access::{AccessStore, AccessTables, CertificateSubject, SubjectRecord, TokenRecord};
pub(crate) use analysis::{AnalysisCheckpoint, begin_analysis, note_excluded_sites, read_report};
pub use analysis::{AnalysisProgress, complete_report};
pub use backup::{StoreSnapshot, take_backup_time};
pub use best_round::BestRoundModels;
pub use blobs::{BlobReader, BlobStore};
pub(crate) use damage::{describe_missing, is_damage, load_verified_runs, verify_vectors};
pub(crate) use deletion::{
    Tombstone, delete_run_rows, finish_sweep, is_sweep_pending, tombstone, tombstones,
};
pub use directory::check_database_present;
pub use history::{ReplacedRun, RunHistory, ServerState};
pub(crate) use incarnations::{AssignedRounds, begin_incarnation};
pub use initial_model::{InitialModelError, begin_run, newest_model};
pub use last_seen::{last_seen, set_last_seen};
pub use ledger::{LedgerCharge, ReleaseOutcome};
pub(crate) use reconciliation::{read_origin, save_reconciliation};
pub use record::{ModelFile, RunRecord, StoredEvent, StoredRunState};
pub(crate) use rollback::{ClaimContext, is_new_claim, record_claim, run_number};
pub use rollback::{MissingRounds, RoundsClaim, charge_missing_rounds, detect_rollback, missing};
pub use secure::{SecureState, StoredMaskedSet};
pub(crate) use size_round::request_sizes;
pub(crate) use slices::{SliceReader, SliceWriter};

use crate::access::audit::AuditNote;
use handle::DatabaseHandle;
use proto::{digest::Digest, event::RoundMetrics};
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

/// The database's file name in a data directory.
pub(crate) const DATABASE: &str = "starling.redb";
/// The name prefix of temporary directories for backups in progress.
pub(crate) const COPIES: &str = ".backup-";
const FORMAT: u64 = 1;
/// The folder of the vector files in a data directory.
const VECTORS: &str = "vectors";

/// An error from the store. The failed operation has changed nothing.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The data directory cannot be used.
    #[error("data directory {}: {detail}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The problem and how to fix it.
        detail: String,
    },
    /// Another process has the data directory open.
    #[error(
        "data directory {}: is in use by another coordinator{holder}; stop that process, or give each coordinator \
         and relay its own `data_dir`",
        path.display()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
        /// A description of that process, if known.
        holder: String,
    },
    /// The database of a directory that was used before is missing, empty or corrupt.
    #[error(
        "data directory {}: {detail}; restore a backup. Starting with an empty directory instead would forget \
         all runs, privacy ledgers and revocations",
        path.display()
    )]
    DatabaseLost {
        /// The directory.
        path: PathBuf,
        /// What is wrong with the database file.
        detail: String,
    },
    /// The database failed.
    #[error("store: {0}")]
    Database(#[from] redb::Error),
    /// A record cannot be read.
    #[error("store: record of {what} is damaged: {detail}")]
    Record {
        /// The name of the record.
        what: String,
        /// The decoding error.
        detail: String,
    },
    /// A vector's file cannot be read or written.
    #[error("vector {digest}: {detail}")]
    Blob {
        /// The vector's digest.
        digest: Digest,
        /// The underlying error.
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

/// A data directory: the database and the vector files.
#[derive(Debug)]
pub struct Store {
    folder: PathBuf,
    database: DatabaseHandle,
    blobs: BlobStore,
    budgets: BTreeMap<String, privacy::PrivacyBudget>,
    ledgers: ledger::JournalCache,
    history: u64,
    /// The number of rounds of each run when the store was opened.
    begun: BTreeMap<String, u64>,
}

impl Store {
    /// Opens or creates the store of a data directory.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        let fail = |detail: String| StoreError::Directory { path: dir.to_owned(), detail };
        let database = directory::open_database(dir)?;
        for entry in std::fs::read_dir(dir).map_err(|error| fail(error.to_string()))?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(COPIES) {
                // Remove a temporary backup that a crash left behind.
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }
        let transaction = database.begin_write()?;
        let history = rollback::prepare(&transaction)?;
        {
            transaction.open_table(RUNS)?;
            transaction.open_table(EVENTS)?;
            transaction.open_table(METRICS)?;
            transaction.open_table(evaluations::EVALUATIONS)?;
            transaction.open_table(QUARANTINE)?;
            access::prepare(&transaction)?;
            ledger::prepare(&transaction)?;
            last_seen::prepare(&transaction)?;
            deletion::prepare(&transaction)?;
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
        let begun = rollback::rounds_at_startup(&transaction)?;
        transaction.commit()?;
        let blobs = BlobStore::open(dir.join(VECTORS))?;
        Ok(Self {
            folder: dir.to_owned(),
            database,
            blobs,
            budgets: BTreeMap::new(),
            ledgers: ledger::JournalCache::default(),
            history,
            begun,
        })
    }

    /// Returns the data directory.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the history id, a random number that only this store and its copies share.
    pub fn history(&self) -> u64 {
        self.history
    }

    /// Returns the vector store.
    pub fn blobs(&self) -> &BlobStore {
        &self.blobs
    }

    /// Returns the access control tables and the audit log.
    pub fn access(&self) -> AccessStore<'_> {
        AccessStore { database: &self.database }
    }

    /// Returns all runs in order of submission.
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

    /// Allocates a unique run number.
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

    /// Durably writes a run's record, together with new events and optionally a round's metrics.
    pub fn save(
        &self,
        record: &RunRecord,
        events: &[StoredEvent],
        metrics: Option<&RoundMetrics>,
    ) -> Result<(), StoreError> {
        self.save_with(record, events, metrics, |_| Ok(()))
    }

    /// Durably writes a run's record together with an audit entry.
    ///
    /// # Errors
    /// Fails if the store does. Nothing is written then.
    pub(crate) fn save_with_audit(
        &self,
        record: &RunRecord,
        events: &[StoredEvent],
        note: AuditNote,
        time_ms: u64,
    ) -> Result<(), StoreError> {
        self.save_with(record, events, None, |transaction| access::tables(transaction)?.note(note, time_ms))
    }

    /// Saves like [`Self::save`], and runs `more` in the same transaction.
    fn save_with(
        &self,
        record: &RunRecord,
        events: &[StoredEvent],
        metrics: Option<&RoundMetrics>,
        more: impl FnOnce(&WriteTransaction) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let transaction = self.database.begin_write()?;
        let mark = self.database.mark();
        transaction.open_table(RUNS)?.insert(record.id.as_str(), encode(record).as_slice())?;
        write_events(&transaction, &record.id, events)?;
        write_metrics(&transaction, &record.id, metrics)?;
        more(&transaction)?;
        transaction.commit()?;
        self.database.forget_synced(mark);
        Ok(())
    }

    /// Appends events and metrics without a sync. They become durable with the next [`Self::save`]. After an
    /// error, the caller must pass the events again, while the store retries the metrics itself.
    pub fn append(
        &self,
        run: &str,
        events: &[StoredEvent],
        metrics: Option<&RoundMetrics>,
    ) -> Result<(), StoreError> {
        let write = || -> Result<(), StoreError> {
            let mut transaction = self.database.begin_write()?;
            transaction.set_durability(Durability::None)?;
            write_events(&transaction, run, events)?;
            write_metrics(&transaction, run, metrics)?;
            Ok(transaction.commit()?)
        };
        let written = write();
        self.database.remember_unsynced(run, if written.is_ok() { events } else { &[] }, metrics);
        written
    }

    /// Returns at most `limit` events of a run, starting at sequence number `from`.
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

    /// Returns the sequence number of a run's next event.
    pub fn next_sequence(&self, run: &str) -> Result<u64, StoreError> {
        let table = self.database.begin_read()?.open_table(EVENTS)?;
        let last = table.range((run, 0)..=(run, u64::MAX))?.next_back().transpose()?;
        Ok(last.map_or(0, |(key, _)| key.value().1 + 1))
    }

    /// Returns all metrics of a run, in round order.
    pub fn metrics(&self, run: &str) -> Result<Vec<RoundMetrics>, StoreError> {
        let table = self.database.begin_read()?.open_table(METRICS)?;
        table
            .range((run, 0)..=(run, u64::MAX))?
            .map(|row| {
                let (_, bytes) = row?;
                decode(run, bytes.value())
            })
            .collect()
    }

    /// Returns the metrics of at most `limit` rounds, starting at `round`.
    ///
    /// # Errors
    /// Fails if they cannot be read.
    pub fn metrics_from(&self, run: &str, round: u64, limit: usize) -> Result<Vec<RoundMetrics>, StoreError> {
        let table = self.database.begin_read()?.open_table(METRICS)?;
        let rows = table.range((run, round)..=(run, u64::MAX))?.take(limit);
        rows.map(|row| decode(run, row?.1.value())).collect()
    }

    /// Returns the metrics of the last `limit` rounds, in round order.
    ///
    /// # Errors
    /// Fails if they cannot be read.
    pub fn last_metrics(&self, run: &str, limit: usize) -> Result<Vec<RoundMetrics>, StoreError> {
        let table = self.database.begin_read()?.open_table(METRICS)?;
        let rows = table.range((run, 0)..=(run, u64::MAX))?.rev().take(limit);
        let mut lines =
            rows.map(|row| decode(run, row?.1.value())).collect::<Result<Vec<_>, StoreError>>()?;
        lines.reverse();
        Ok(lines)
    }

    /// Returns at most `limit` events starting at `from`, and stops once their size reaches `bytes`. A single
    /// event can be large, because it may list a cohort of thousands.
    ///
    /// # Errors
    /// Fails if they cannot be read.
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

    /// Returns the quarantined workers.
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
    metrics: Option<&RoundMetrics>,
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
