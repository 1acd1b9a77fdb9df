//! Sets disk space aside for the embedded database, so that it stays writable when the disk fills up.
//!
//! An export needs an audit entry, and a deletion needs a transaction before it frees anything. When a write to the
//! database finds no space, the reserve file is shortened and the write is repeated, so redb never sees the error.

use crate::system::disk::free_bytes;
use platform::{
    fs::{allocate, disk_full_error, disk_space},
    sync::lock,
};
use redb::{BackendError, StorageBackend, backends::FileBackend};
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    ops::Bound,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
};

/// The reserve's file name in a data directory.
const RESERVE: &str = "reserve";
const RESERVE_MAX_BYTES: u64 = 16 << 20;
/// On a small file system, the reserve is its size divided by this number.
const DISK_DIVISOR: u64 = 8;
/// The amount released at a time. It is small, because another writer may take it first.
const RELEASE_BYTES: u64 = 16 << 10;

/// A file that only occupies space.
#[derive(Debug)]
pub(super) struct SpaceReserve {
    path: PathBuf,
    /// The intended size in bytes, or 0 if this process does not refill the file. Locked while the file is resized.
    target: Mutex<u64>,
}

impl SpaceReserve {
    /// Refers to the reserve next to a database file, without creating it.
    pub(super) fn new(database: &Path) -> Self {
        Self { path: database.with_file_name(RESERVE), target: Mutex::new(0) }
    }

    fn target(&self) -> MutexGuard<'_, u64> {
        lock(&self.target)
    }

    fn folder(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("."))
    }

    fn length(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |metadata| metadata.len())
    }

    /// Creates the reserve if there is space, and keeps it filled from now on.
    pub(super) fn enable(&self) {
        let disk = disk_space(self.folder()).map_or(0, |disk| disk.total);
        *self.target() = (disk / DISK_DIVISOR).min(RESERVE_MAX_BYTES);
        // In a copied directory, the file may be sparse.
        let _ = self.allocate(self.length());
        if let Err(error) = self.refill() {
            tracing::warn!(file = %self.path.display(), %error, "the reserve for a full disk is incomplete");
        }
    }

    /// Restores the reserve's full size, if that much space is free.
    pub(super) fn refill(&self) -> io::Result<()> {
        let target = self.target();
        match target.saturating_sub(self.length()) {
            0 => Ok(()),
            missing if free_bytes(self.folder()) < Some(missing) => Err(disk_full_error()),
            _ => self.allocate(*target),
        }
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        let mut file = File::options().create(true).append(true).open(&self.path)?;
        if allocate(&file, length)? {
            return Ok(());
        }
        // A file system may compress zeros.
        let mut filler = blake3::Hasher::new().finalize_xof().take(length.saturating_sub(self.length()));
        io::copy(&mut filler, &mut file).map(drop)
    }

    /// Fails if the disk is full and half of the reserve is used up.
    pub(super) fn check_headroom(&self) -> io::Result<()> {
        let remaining = || self.length().saturating_add(free_bytes(self.folder()).unwrap_or(0));
        match self.refill() {
            Err(error) if is_out_of_space(&error) && remaining() < *self.target() / 2 => Err(error),
            _ => Ok(()),
        }
    }

    /// Repeats a write while it lacks space and the reserve has some.
    fn supply(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let mut written = write();
        while written.as_ref().is_err_and(is_out_of_space) {
            // A concurrent refill would take the space back.
            let _resizing = self.target();
            let length = self.length();
            let shorten = |file: File| file.set_len(length.saturating_sub(RELEASE_BYTES));
            if length == 0 || File::options().write(true).open(&self.path).and_then(shorten).is_err() {
                break;
            }
            written = write();
        }
        written
    }
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// The errors that the database file has had since it was last opened successfully.
#[derive(Debug, Default)]
pub(super) struct FileFaults {
    /// Whether redb has seen any error.
    pub(super) has_failed: AtomicBool,
    /// Whether the disk may lack pages that were written. A write that is refused for lack of space loses none.
    pub(super) may_have_lost_pages: AtomicBool,
}

/// A database file that uses the reserve when the disk is full.
#[derive(Debug)]
pub(super) struct ReservedFile {
    file: FileBackend,
    reserve: Arc<SpaceReserve>,
    faults: Arc<FileFaults>,
}

impl ReservedFile {
    pub(super) fn new(file: File, reserve: Arc<SpaceReserve>, faults: Arc<FileFaults>) -> Self {
        Self { file: FileBackend::new(file), reserve, faults }
    }

    fn record_fault(&self, may_lose_pages: bool) {
        self.faults.may_have_lost_pages.fetch_or(may_lose_pages, Ordering::SeqCst);
        self.faults.has_failed.store(true, Ordering::SeqCst);
    }

    fn change(&self, write: impl Fn() -> Result<(), BackendError>) -> Result<(), BackendError> {
        let written = self.reserve.supply(|| Ok(write()?));
        Ok(written.inspect_err(|error| self.record_fault(!is_out_of_space(error)))?)
    }
}

macro_rules! delegate_locks {
    ($($method:ident -> $output:ty),*) => {$(
        fn $method(&self, start: Bound<u64>, end: Bound<u64>) -> Result<$output, BackendError> {
            self.file.$method(start, end)
        }
    )*};
}

impl StorageBackend for ReservedFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out).inspect_err(|_| self.record_fault(true))
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.change(|| self.file.set_len(len))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.file.sync_data().inspect_err(|_| self.record_fault(true))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.change(|| self.file.write(offset, data))
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    delegate_locks!(
        try_lock_range -> bool, try_lock_shared_range -> bool, query_lock_range -> bool,
        lock_range -> (), lock_shared_range -> (), unlock_range -> ()
    );
}
