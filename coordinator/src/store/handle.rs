//! Manages the database file and recovers from I/O errors. After one error, redb rejects all further work and
//! loses its unsynced writes. This module keeps those rows in memory until they are durable, and rewrites the
//! file.
//!
//! Reopening the same file would be unsafe. Linux marks pages that it failed to write as clean, so a later
//! sync succeeds without them (fsync(2)) and the database would be damaged at the next start. Copying the
//! file writes every page again. A write that only lacked space loses no pages, so the file is then reopened in place.

use super::{
    backend::Row,
    embedded::put,
    reserve::{FileFaults, ReservedFile, SpaceReserve},
    tables::TableId,
};
use platform::{files, sync::lock};
use redb::{
    BackendError, Database, DatabaseError, ReadTransaction, ReadableDatabase, StorageBackend, StorageError,
    TransactionError, WriteTransaction, backends::FileBackend,
};
use std::{
    cell::Cell,
    fs::{self, File},
    io::{self, Read, Write},
    ops::Bound,
    panic,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, Once, PoisonError, RwLock, RwLockReadGuard, atomic::Ordering},
};

/// The size of redb's page cache. The default is 1 GiB, but the coordinator rarely reads what it wrote.
pub(super) const CACHE_BYTES: usize = 128 * 1024;

/// Length of the magic number with which redb's header begins.
const MAGIC_BYTES: usize = 9;
/// Length of the page that holds the header.
const PAGE_BYTES: usize = 4096;
/// An upper bound on the size of an empty database.
const NEW_BYTES: u64 = 4 << 20;

/// The file extension of an unfinished copy.
const COPY: &str = "partial";
/// The number of bytes copied at a time.
const PART: usize = 1 << 20;

/// Unsynced rows. A crash may lose them, but an I/O error must not.
#[derive(Debug)]
struct UnsyncedRows {
    number: u64,
    rows: Vec<(TableId, Row)>,
}

#[derive(Debug, Default)]
struct UnsyncedQueue {
    next: u64,
    rows: Vec<UnsyncedRows>,
}

/// The database of a store. `database` is `None` if the last attempt to reopen it failed.
#[derive(Debug)]
pub(super) struct DatabaseHandle {
    file: PathBuf,
    database: RwLock<Option<Database>>,
    owed: Mutex<UnsyncedQueue>,
    pub(super) reserve: Arc<SpaceReserve>,
    faults: Arc<FileFaults>,
}

impl DatabaseHandle {
    /// Opens or creates the file and checks every page that is in use.
    pub(super) fn open(file: &Path) -> Result<Self, DatabaseError> {
        let handle = Self {
            file: file.to_owned(),
            database: RwLock::default(),
            owed: Mutex::default(),
            reserve: Arc::new(SpaceReserve::new(file)),
            faults: Arc::default(),
        };
        let database = handle.open_file(file, true)?;
        // Remove an unfinished copy left by a crash.
        let _ = fs::remove_file(file.with_extension(COPY));
        Ok(Self { database: RwLock::new(Some(database)), ..handle })
    }

    fn open_file(&self, path: &Path, may_create: bool) -> Result<Database, DatabaseError> {
        let file = File::options().read(true).write(true).create(may_create).truncate(false).open(path)?;
        if !may_create && file.metadata()?.len() == 0 {
            return Err(damaged("it is empty"));
        }
        let file = ReservedFile::new(file, Arc::clone(&self.reserve), Arc::clone(&self.faults));
        open_checked(|| Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(file))
    }

    pub(super) fn file(&self) -> &Path {
        &self.file
    }

    fn database(&self) -> RwLockReadGuard<'_, Option<Database>> {
        self.database.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn owed(&self) -> MutexGuard<'_, UnsyncedQueue> {
        lock(&self.owed)
    }

    /// Starts a read transaction, first reopening the file if an earlier I/O error closed it.
    pub(super) fn read_transaction(&self) -> Result<ReadTransaction, TransactionError> {
        // Waiting for the lock could deadlock, because the caller may have a write transaction open.
        if self.faults.has_failed.load(Ordering::SeqCst)
            && let Ok(mut slot) = self.database.try_write()
        {
            self.reopen(&mut slot)?;
        }
        self.database().as_ref().ok_or(StorageError::PreviousIo)?.begin_read()
    }

    /// Starts a write transaction, first rewriting the file if an earlier I/O error closed it.
    pub(super) fn write_transaction(&self) -> Result<WriteTransaction, TransactionError> {
        // On a full disk, the next transaction tries again.
        let _ = self.reserve.refill();
        let begin = || self.database().as_ref().ok_or(StorageError::PreviousIo)?.begin_write();
        match begin() {
            Err(TransactionError::Storage(_)) => {
                self.reopen(&mut self.database.write().unwrap_or_else(PoisonError::into_inner))?;
                begin()
            }
            begun => begun,
        }
    }

    /// Remembers rows that were written without a sync, or could not be written.
    pub(super) fn remember_unsynced(&self, rows: Vec<(TableId, Row)>) {
        let mut owed = self.owed();
        let number = owed.next;
        owed.next += 1;
        owed.rows.push(UnsyncedRows { number, rows });
    }

    /// Returns the number of the next unsynced rows. All earlier rows become durable with the open
    /// transaction.
    pub(super) fn mark(&self) -> u64 {
        self.owed().next
    }

    /// Forgets the unsynced rows numbered below `mark`, which are now durable.
    pub(super) fn forget_synced(&self, mark: u64) {
        self.owed().rows.retain(|rows| rows.number >= mark);
    }

    fn reopen(&self, slot: &mut Option<Database>) -> Result<(), TransactionError> {
        let fails =
            |database: &Database| matches!(database.try_begin_write(), Err(TransactionError::Storage(_)));
        if slot.as_ref().is_some_and(|database| !fails(database)) {
            return Ok(());
        }
        // Close the database first, because it locks its file. Never create the file: a vanished database is
        // not an empty one.
        *slot = None;
        let needs_copy = self.faults.may_have_lost_pages.load(Ordering::SeqCst);
        let database = if needs_copy { self.open_copy() } else { self.open_file(&self.file, false) };
        let database = database.map_err(|error| {
            io::Error::other(format!("{} cannot be written again: {error}", self.file.display()))
        });
        let database = database.map_err(StorageError::Io)?;
        self.rewrite(&database).map_err(|error| {
            StorageError::Io(io::Error::other(format!("unsynced data cannot be written: {error}")))
        })?;
        tracing::info!(file = %self.file.display(), needs_copy, "reopened the database file");
        self.faults.may_have_lost_pages.store(false, Ordering::SeqCst);
        self.faults.has_failed.store(false, Ordering::SeqCst);
        *slot = Some(database);
        Ok(())
    }

    /// Replaces the database file with a copy of itself, and opens the copy.
    fn open_copy(&self) -> Result<Database, DatabaseError> {
        let copy = self.file.with_extension(COPY);
        // An incomplete copy would occupy the last free space.
        copy_bytes(&self.file, &copy).inspect_err(|_| drop(fs::remove_file(&copy)))?;
        // Open and thereby lock the copy before another process can find it under the real name.
        let database = self.open_file(&copy, false)?;
        platform::fs::rename(&copy, &self.file)?;
        files::sync_folder(self.file.parent().unwrap_or(Path::new(".")))?;
        Ok(database)
    }

    fn rewrite(&self, database: &Database) -> Result<(), super::StoreError> {
        let mut owed = self.owed();
        let transaction = database.begin_write()?;
        for (table, row) in owed.rows.iter().flat_map(|unsynced| &unsynced.rows) {
            put(&transaction, *table, row)?;
        }
        transaction.commit()?;
        owed.rows.clear();
        Ok(())
    }
}

/// Truncates a file whose creation was interrupted by a crash, so that it is created again. redb sets a new
/// file's length first and its magic number last, and rejects a file without one. A file that another process
/// is creating is locked, and is left alone.
pub(super) fn empty_if_unfinished(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    if file.metadata()?.len() > NEW_BYTES {
        return Ok(());
    }
    // redb locks byte ranges, which `File::try_lock` would not notice.
    let file = FileBackend::new(file);
    let empty = || -> Result<(), BackendError> {
        if file.try_lock_range(Bound::Unbounded, Bound::Unbounded)? {
            let mut bytes = vec![0; file.len()?.min(NEW_BYTES + 1) as usize];
            file.read(0, &mut bytes)?;
            let mut outside_header = bytes.iter().take(MAGIC_BYTES).chain(bytes.iter().skip(PAGE_BYTES));
            if outside_header.all(|byte| *byte == 0) {
                file.set_len(0)?;
            }
        }
        Ok(())
    };
    // Unlock explicitly, because a child process between fork and exec shares the descriptor.
    empty().and(file.close()).map_err(io::Error::other)
}

/// Copies a file byte by byte, because `fs::copy` may share disk blocks instead.
fn copy_bytes(from: &Path, to: &Path) -> io::Result<()> {
    let mut from = File::open(from)?;
    let mut to = File::create(to)?;
    let mut part = vec![0; PART];
    loop {
        match from.read(&mut part)? {
            0 => return to.sync_all(),
            read => to.write_all(&part[..read])?,
        }
    }
}

/// Opens a file and checks every page that is in use.
fn open_checked(open: impl FnOnce() -> Result<Database, DatabaseError>) -> Result<Database, DatabaseError> {
    checked(|| {
        let mut database = open()?;
        if !database.check_integrity()? {
            return Err(damaged(
                "it was rolled back to the last intact commit; restart to continue from there",
            ));
        }
        Ok(database)
    })
}

fn damaged(detail: &str) -> DatabaseError {
    StorageError::Corrupted(format!("it is damaged: {detail}")).into()
}

thread_local! {
    static QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Opens a database and converts panics to errors. redb decodes some pages of a cleanly closed file before
/// verifying them, and panics if they are damaged.
fn checked(open: impl FnOnce() -> Result<Database, DatabaseError>) -> Result<Database, DatabaseError> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let other = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !QUIET.get() {
                other(info);
            }
        }));
    });
    QUIET.set(true);
    let opened = panic::catch_unwind(panic::AssertUnwindSafe(open));
    QUIET.set(false);
    opened.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        Err(damaged(
            text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("its pages are invalid"),
        ))
    })
}
