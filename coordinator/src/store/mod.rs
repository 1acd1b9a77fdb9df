//! The coordinator's crash-safe storage. Runs, event logs and metrics are in a database, and vectors are files
//! ([`BlobStore`]). The database is embedded (redb) by default. With PostgreSQL, the files are a cache of object storage.
//!
//! A commit first writes and syncs the new vectors under their digests, and then replaces the run's record in
//! one transaction. A crash therefore leaves either the old round or the new one. Events between commits are
//! written without a sync, so a crash may lose the latest events but never run state. An I/O error loses
//! nothing, because the database is rewritten at the next write ([`handle`]).

mod access;
pub(crate) mod administration;
pub(crate) mod allowances;
pub(crate) mod analysis;
pub(crate) mod audited;
mod backend;
mod backup;
mod best_round;
mod blobs;
mod budget;
pub(crate) mod charged_runs;
mod chunk_pool;
pub(crate) mod code;
pub(crate) mod csv_headers;
mod damage;
mod deletion;
mod directory;
mod embedded;
pub(crate) mod evaluations;
pub(crate) mod event_causes;
pub(crate) mod event_json;
mod handle;
mod history;
pub(crate) mod holdings;
mod incarnations;
mod initial_model;
mod last_seen;
mod ledger;
pub(crate) mod loss;
mod newer_release;
pub(crate) mod projects;
mod reconciliation;
pub(crate) mod record;
mod reserve;
mod rollback;
mod run_index;
mod screening;
mod secure;
#[cfg(feature = "connectors")]
pub(crate) mod shared;
mod slices;
pub(crate) mod summaries;
mod tables;
mod unloadable;
mod vector_io;

pub use crate::config::store::StoreSettings;
pub use access::{AccessStore, AccessTables, CertificateSubject, SubjectRecord, TokenRecord};
pub(crate) use administration::SharedStoreStatus;
pub use administration::{MigrationReport, migrate_store};
pub use administration::{confirm_copy, confirm_loss, forget_sign_in, inspect_shared_store};
pub use analysis::AnalysisProgress;
pub(crate) use analysis::{
    AnalysisCheckpoint, SHARED_REPORT, begin_analysis, note_excluded_sites, read_report, store_shared_report,
};
pub use backup::{StoreSnapshot, take_backup_time};
pub use best_round::BestRoundModels;
pub use blobs::{BlobReader, BlobStore};
pub(crate) use damage::{describe_missing, is_damage, load_verified_runs, verify_vectors};
pub(crate) use deletion::{
    Tombstone, delete_run_rows, finish_sweep, is_sweep_pending, tombstone, tombstones,
};
pub use directory::check_database_present;
pub use history::{ReplacedRun, RunHistory, ServerState, SiteComparison};
pub(crate) use incarnations::{AssignedRounds, begin_incarnation};
pub use initial_model::{InitialModelError, begin_run, newest_model};
pub use last_seen::{last_seen, set_last_seen};
pub use ledger::{LedgerCharge, ReleaseOutcome};
pub(crate) use reconciliation::{read_origin, save_reconciliation};
pub use record::{ModelFile, RunRecord, StoredEvent, StoredRunState};
pub(crate) use rollback::{ClaimContext, is_new_claim, record_claim, run_number};
pub use rollback::{MissingRounds, RoundsClaim, charge_missing_rounds, detect_rollback, missing};
pub(crate) use run_index::{read_run, take_log_length};
pub(crate) use screening::request_screening;
pub use secure::{SecureState, StoredMaskedSet};
pub(crate) use slices::{SliceReader, SliceWriter};
pub(crate) use unloadable::{count_load, forget_loads, has_crashed};

use backend::{Backend, Order, Query, Row, Writer, key_range};
use proto::{digest::Digest, event::RoundMetrics};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};
use tables::{EVENTS, META, METRICS, QUARANTINE, RUNS, TableId};

/// The database's file name in a data directory.
pub(crate) const DATABASE: &str = "starling.redb";
/// The name prefix of the temporary directories in which earlier releases assembled backups.
pub(crate) const COPIES: &str = ".backup-";
/// The database's file name after `starling store migrate`.
const MIGRATED_DATABASE: &str = "starling.redb.migrated";
/// The empty file that marks a data directory as the cache of a shared store.
const CACHE_MARKER: &str = "shared-store";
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
    #[error("store: {}", self.problem())]
    Database(#[from] redb::Error),
    /// A record cannot be read.
    #[error("store: {}", self.problem())]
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

impl StoreError {
    /// Describes the error for a sentence that has already named the store.
    pub fn problem(&self) -> String {
        match self {
            Self::Database(error) => describe_database_error(error),
            Self::Record { what, detail } => {
                format!("record of {what} {}", newer_release::describe_record(detail))
            }
            other => other.to_string(),
        }
    }

    /// Returns whether the `[store]` settings are at fault, so that a restart cannot help.
    pub fn is_misconfiguration(&self) -> bool {
        matches!(self, Self::Database(redb::Error::Io(error)) if error.kind() == std::io::ErrorKind::InvalidInput && error.get_ref().is_some())
    }
}

/// Describes a fault in the `[store]` settings. [`StoreError`] is exhaustive, so it has no variant of its own.
pub(crate) fn misconfigured(detail: impl std::fmt::Display) -> StoreError {
    redb::Error::Io(std::io::Error::new(std::io::ErrorKind::InvalidInput, detail.to_string())).into()
}

/// Leaves out redb's prefix for the errors that only use its type.
fn describe_database_error(error: &redb::Error) -> String {
    match error {
        redb::Error::Io(cause) if cause.get_ref().is_some() => cause.to_string(),
        other => other.to_string(),
    }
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
    database: Box<dyn Backend>,
    epoch: u64,
    /// Whether this process has led before, so that loading the runs again does not indicate a crash.
    is_reopened: bool,
    blobs: BlobStore,
    budgets: BTreeMap<String, privacy::PrivacyBudget>,
    ledgers: ledger::JournalCache,
    pub(crate) projects: std::sync::Arc<crate::projects::ProjectRegistry>,
    index: std::sync::Mutex<Option<run_index::RunIndex>>,
    history: u64,
    /// The number of rounds of each run when the store was opened.
    begun: BTreeMap<String, u64>,
}

impl Store {
    /// Opens or creates the store of a data directory.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        let database = Box::new(directory::open_database(dir)?);
        Self::with_backend(dir, database, BlobStore::open(dir.join(VECTORS))?)
    }

    fn with_backend(dir: &Path, database: Box<dyn Backend>, blobs: BlobStore) -> Result<Self, StoreError> {
        let fail = |detail: String| StoreError::Directory { path: dir.to_owned(), detail };
        for entry in std::fs::read_dir(dir).map_err(|error| fail(error.to_string()))?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(COPIES) {
                // Remove a temporary backup that a crash left behind.
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }
        let transaction = database.begin_write()?;
        let history = rollback::prepare(&*transaction)?;
        match transaction.get(META, "format")? {
            None => {
                transaction.insert(META, "format", FORMAT)?;
                loss::record_creation(&*transaction)?;
            }
            Some(FORMAT) => {}
            Some(other) => return Err(fail(newer_release::describe_format(other))),
        }
        let begun = rollback::rounds_at_startup(&*transaction)?;
        transaction.commit()?;
        Ok(Self {
            projects: projects::load(&*database)?.into(),
            folder: dir.to_owned(),
            database,
            epoch: 0,
            is_reopened: false,
            blobs,
            budgets: BTreeMap::new(),
            ledgers: ledger::JournalCache::default(),
            index: None.into(),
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

    /// Returns the epoch of this coordinator's lease, which grows with each takeover. The embedded store has 0.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the leader's view of a shared store, or `None` for the embedded one.
    pub(crate) fn shared_status(&self) -> Option<SharedStoreStatus> {
        self.database.shared_status()
    }

    /// Returns the vector store.
    pub fn blobs(&self) -> &BlobStore {
        &self.blobs
    }

    /// Returns the access control tables and the audit log.
    pub fn access(&self) -> AccessStore<'_> {
        AccessStore { database: &*self.database }
    }

    /// Returns all runs in order of submission. A run that cannot be decoded appears as a failed run without a model.
    pub fn runs(&self) -> Result<Vec<RunRecord>, StoreError> {
        let reader = self.database.begin_read()?;
        let mut runs = Vec::new();
        for row in reader.scan(RUNS, ..) {
            let (id, bytes) = row?;
            runs.push(unloadable::decode_run(&*reader, &id.name, &bytes)?);
        }
        runs.sort_by_key(|run| run.number);
        Ok(runs)
    }

    /// Allocates a unique run number.
    pub fn next_number(&self) -> Result<u64, StoreError> {
        let transaction = self.database.begin_write()?;
        let number = transaction.get(META, "run")?.unwrap_or(0) + 1;
        transaction.insert(META, "run", number)?;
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

    /// Saves like [`Self::save`], and runs `more` in the same transaction.
    fn save_with(
        &self,
        record: &RunRecord,
        events: &[StoredEvent],
        metrics: Option<&RoundMetrics>,
        more: impl FnOnce(&dyn Writer) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        if metrics.is_some() {
            // Further rounds must not use up the space that a deletion needs.
            self.database.check_headroom()?;
        }
        if record.is_placeholder() {
            return Ok(());
        }
        self.database.stage(record)?;
        let transaction = self.database.begin_write()?;
        transaction.insert(RUNS, &record.id, encode(record))?;
        log_rows(&record.id, events, metrics).try_for_each(|(table, row)| transaction.put(table, row))?;
        more(&*transaction)?;
        run_index::commit_indexed(self, record, || transaction.commit())
    }

    /// Appends events and metrics without a sync. They become durable with the next [`Self::save`]. After an
    /// error, the caller must pass the events again, while the store retries the metrics itself.
    pub fn append(
        &self,
        run: &str,
        events: &[StoredEvent],
        metrics: Option<&RoundMetrics>,
    ) -> Result<(), StoreError> {
        self.database.write_unsynced(log_rows(run, events, metrics).collect())
    }

    /// Returns at most `limit` events of a run, starting at sequence number `from`.
    pub fn events(&self, run: &str, from: u64, limit: usize) -> Result<Vec<StoredEvent>, StoreError> {
        self.events_within(run, from, limit, usize::MAX)
    }

    /// Returns the sequence number of a run's next event.
    pub fn next_sequence(&self, run: &str) -> Result<u64, StoreError> {
        let reader = self.database.begin_read()?;
        Ok(reader.last(EVENTS, (run, 0)..=(run, u64::MAX))?.map_or(0, |(key, _)| key.number + 1))
    }

    /// Returns all metrics of a run, in round order.
    pub fn metrics(&self, run: &str) -> Result<Vec<RoundMetrics>, StoreError> {
        let reader = self.database.begin_read()?;
        reader
            .scan(METRICS, (run, 0)..=(run, u64::MAX))
            .map(|row| {
                let (_, bytes) = row?;
                decode(run, &bytes)
            })
            .collect()
    }

    /// Returns the metrics of at most `limit` rounds, starting at `round`.
    ///
    /// # Errors
    /// Fails if they cannot be read.
    pub fn metrics_from(&self, run: &str, round: u64, limit: usize) -> Result<Vec<RoundMetrics>, StoreError> {
        let reader = self.database.begin_read()?;
        let rows = reader.scan(METRICS, (run, round)..=(run, u64::MAX)).take(limit);
        rows.map(|row| decode(run, &row?.1)).collect()
    }

    /// Returns the metrics of the last `limit` rounds, in round order.
    ///
    /// # Errors
    /// Fails if they cannot be read.
    pub fn last_metrics(&self, run: &str, limit: usize) -> Result<Vec<RoundMetrics>, StoreError> {
        let reader = self.database.begin_read()?;
        let rows =
            reader.rows(METRICS.id, &key_range(&((run, 0)..=(run, u64::MAX))), Order::Descending, limit)?;
        rows.iter().rev().map(|(_, bytes)| decode(run, bytes)).collect()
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
        let reader = self.database.begin_read()?;
        let mut events = Vec::new();
        let mut read = 0;
        for row in reader.scan(EVENTS, (run, from)..=(run, u64::MAX)).take(limit) {
            let (_, row) = row?;
            events.push(decode(run, &row)?);
            read += row.len();
            if read >= bytes {
                break;
            }
        }
        drop(reader);
        for event in &mut events {
            event_causes::complete(self, run, event);
        }
        Ok(events)
    }

    /// Returns the quarantined workers. A quarantine in one run is listed as `RUN/WORKER`.
    pub fn quarantined(&self) -> Result<BTreeSet<String>, StoreError> {
        let reader = self.database.begin_read()?;
        reader.scan(QUARANTINE, ..).map(|row| Ok(row?.0.name)).collect()
    }

    /// Puts a worker into quarantine or releases it.
    pub fn set_quarantine(&self, worker: &str, on: bool) -> Result<(), StoreError> {
        audited::set_quarantine_audited(self, worker, on, None)
    }
}

/// Encodes a run's events and metrics.
fn log_rows(
    run: &str,
    events: &[StoredEvent],
    metrics: Option<&RoundMetrics>,
) -> impl Iterator<Item = (TableId, Row)> {
    let metrics = metrics.map(|metrics| (METRICS.id, ((run, metrics.round).into(), encode(metrics))));
    events.iter().map(move |event| (EVENTS.id, ((run, event.sequence).into(), encode(event)))).chain(metrics)
}

fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).expect("records have string keys")
}

fn decode<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(bytes)
        .map_err(|error| StoreError::Record { what: what.to_owned(), detail: error.to_string() })
}

pub(crate) mod audit;
#[cfg(test)]
mod fixture;
pub(crate) mod json;
pub(crate) mod placeholder;
pub(crate) mod reconciler;
#[cfg(test)]
mod tests;
pub(crate) mod vector_references;
