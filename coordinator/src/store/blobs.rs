//! A content-addressed store for vectors. Each file is written, synced and renamed to its digest, and never
//! changes under that name. A resumed download therefore cannot mix two models.
//!
//! A large file that is no longer needed is kept and overwritten with a new vector, because allocating new
//! page cache and disk blocks costs more than the copy.

use super::{
    StoreError,
    chunk_pool::{ChunkPool, SharedChunks},
    vector_io::{VectorHasher, hash, read, write},
};
use algorithms::Vectors;
use bytes::Bytes;
use platform::{
    files,
    fs::{FileExt, read_cached},
    sync::lock,
};
use proto::{
    chunk::{bytes_of, chunk},
    digest::Digest,
    limits::CHUNK_BYTES,
    v1::Chunk,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

/// The newest vectors up to this size are cached in memory, because reading a file for each of a thousand
/// workers costs more than a few MiB. Larger vectors come from the page cache.
const CACHED_BYTES: usize = 1024 * 1024;
const CACHED_VECTORS: usize = 8;
/// Files below this size are deleted instead of reused, because they are cheap to allocate.
const SPARE_BYTES: u64 = 256 * 1024;
/// The number of unused files kept for reuse: a model, its momentum, its rounding error and its encoding.
const SPARE_FILES: usize = 4;

/// The durable home of vectors, if the directory is only a cache.
pub(super) trait VectorOrigin: std::fmt::Debug + Send + Sync + std::panic::RefUnwindSafe {
    /// Downloads a vector into an unnamed file, if it exists. Exports and backups therefore do not fill the directory.
    fn download(&self, digest: Digest) -> Result<Option<File>, StoreError>;

    /// Returns whether a run refers to a vector that is known to be gone.
    fn is_lost(&self, digest: Digest) -> bool;

    /// Returns the size of a run's vectors.
    fn stored_bytes(&self, run: &str) -> u64;
}

/// A directory of vector files, each named by its digest.
#[derive(Debug)]
pub struct BlobStore {
    dir: PathBuf,
    origin: Option<Arc<dyn VectorOrigin>>,
    recent: Mutex<Vec<(Digest, Arc<Vec<f32>>)>>,
    /// The chunk checksums of the newest vectors, computed once for all downloads.
    checksums: Mutex<Vec<(Digest, Arc<[u32]>)>>,
    pool: Arc<ChunkPool>,
    /// Vectors that were written but that no run refers to yet, which another run's commit must not delete.
    /// They are reference-counted, because two runs may write the same vector.
    unnamed: Mutex<BTreeMap<Digest, usize>>,
    /// The vectors that the next collection examines.
    marked: Mutex<BTreeSet<Digest>>,
    files: Mutex<BlobFiles>,
    partials: AtomicU64,
}

/// The open and spare files. Locked whenever a file is opened, renamed or deleted.
#[derive(Debug, Default)]
struct BlobFiles {
    /// Files that are being read, and so must not be reused.
    open: BTreeMap<Digest, Weak<File>>,
    /// Large unused files that are kept for reuse, with their lengths.
    spare: Vec<(u64, PathBuf)>,
}

/// Reads a stored vector in chunks for a download.
#[derive(Debug)]
pub struct BlobReader {
    source: BlobSource,
    length: u64,
    checksums: Option<Arc<[u32]>>,
    shared: Arc<SharedChunks>,
    pool: Arc<ChunkPool>,
}

#[derive(Debug)]
enum BlobSource {
    Memory(Bytes),
    File(Arc<File>),
}

impl BlobStore {
    /// Opens or creates the directory, and removes partial files left by a crash.
    pub fn open(dir: PathBuf) -> Result<Self, StoreError> {
        let fail =
            |error: std::io::Error| StoreError::Directory { path: dir.clone(), detail: error.to_string() };
        fs::create_dir_all(&dir).map_err(fail)?;
        for entry in fs::read_dir(&dir).map_err(fail)? {
            let path = entry.map_err(fail)?.path();
            if path.extension().is_some_and(|extension| extension == "partial") {
                fs::remove_file(path).map_err(fail)?;
            }
        }
        Ok(Self {
            dir,
            origin: None,
            recent: Mutex::default(),
            checksums: Mutex::default(),
            pool: Arc::default(),
            unnamed: Mutex::default(),
            marked: Mutex::default(),
            files: Mutex::default(),
            partials: AtomicU64::new(0),
        })
    }

    #[cfg(feature = "connectors")]
    pub(super) fn with_origin(self, origin: Arc<dyn VectorOrigin>) -> Self {
        Self { origin: Some(origin), ..self }
    }

    /// Returns whether the durable copies are in object storage.
    pub(crate) fn is_cache(&self) -> bool {
        self.origin.is_some()
    }

    /// Returns the size of a run's vectors in object storage, or `None` for the embedded store.
    pub(crate) fn remote_bytes(&self, run: &str) -> Option<u64> {
        self.origin.as_ref().map(|origin| origin.stored_bytes(run))
    }

    fn download_if_uncached(&self, digest: Digest) -> Result<Option<File>, StoreError> {
        self.origin
            .as_ref()
            .filter(|_| !self.path(digest).exists())
            .map_or(Ok(None), |origin| origin.download(digest))
    }

    /// Returns whether a vector that a run refers to is gone.
    pub fn is_missing(&self, digest: Digest) -> bool {
        self.origin.as_ref().is_none_or(|origin| origin.is_lost(digest))
            && self.path(digest).try_exists().is_ok_and(|exists| !exists)
    }

    /// Returns the path of a vector's file.
    pub(super) fn path(&self, digest: Digest) -> PathBuf {
        self.dir.join(digest.to_string())
    }

    fn partial(&self) -> PathBuf {
        let number = self.partials.fetch_add(1, Ordering::Relaxed);
        self.dir.join(format!("{number}.partial"))
    }

    fn files(&self) -> MutexGuard<'_, BlobFiles> {
        lock(&self.files)
    }

    /// Opens a vector's file. Its content does not change while it is open.
    fn file(&self, digest: Digest) -> std::io::Result<Arc<File>> {
        let shared = |files: &BlobFiles| files.open.get(&digest).and_then(Weak::upgrade);
        if let Some(file) = shared(&self.files()) {
            return Ok(file);
        }
        let downloaded = self.download_if_uncached(digest).map_err(std::io::Error::other)?;
        let mut files = self.files();
        // Another thread may have opened it meanwhile.
        if let Some(file) = shared(&files) {
            return Ok(file);
        }
        let file = Arc::new(downloaded.map_or_else(|| File::open(self.path(digest)), Ok)?);
        files.open.retain(|_, file| file.strong_count() > 0);
        files.open.insert(digest, Arc::downgrade(&file));
        Ok(file)
    }

    /// Opens a vector's file for a backup.
    ///
    /// # Errors
    /// Fails if the file does not exist.
    pub fn open_file(&self, digest: Digest) -> Result<Arc<File>, StoreError> {
        self.file(digest)
            .map_err(|error| StoreError::Blob { digest, detail: format!("cannot be opened: {error}") })
    }

    /// Deletes the unused files that are kept for reuse.
    pub fn shrink(&self) -> Result<(), StoreError> {
        let spare = std::mem::take(&mut self.files().spare);
        let failed = spare.into_iter().find_map(|(_, path)| fs::remove_file(path).err());
        failed.map_or(Ok(()), |error| Err(self.failed(&error)))
    }

    pub(super) fn failed(&self, error: &std::io::Error) -> StoreError {
        StoreError::Directory { path: self.dir.clone(), detail: error.to_string() }
    }

    fn unnamed(&self) -> MutexGuard<'_, BTreeMap<Digest, usize>> {
        lock(&self.unnamed)
    }

    /// Ends the protection of newly written vectors. From now on, they survive only if they are passed to
    /// [`Self::retain`].
    pub fn mark_referenced(&self, digests: &BTreeSet<Digest>) {
        let mut unnamed = self.unnamed();
        for digest in digests {
            if let Some(count) = unnamed.get_mut(digest) {
                *count -= 1;
                if *count == 0 {
                    unnamed.remove(digest);
                    self.mark_for_collection(*digest);
                }
            }
        }
    }

    /// Writes a vector durably and returns its digest. [`Self::retain`] does not delete it before
    /// [`Self::mark_referenced`] is called.
    pub fn put(&self, vector: &Arc<Vec<f32>>) -> Result<Digest, StoreError> {
        let digest = self.put_bytes(bytemuck::cast_slice(vector))?;
        if size_of_val(&vector[..]) <= CACHED_BYTES {
            remember(&self.recent, digest, Arc::clone(vector));
        }
        Ok(digest)
    }

    /// Writes a vector given as bytes, like `put`, without caching it in memory.
    pub fn put_bytes(&self, bytes: &[u8]) -> Result<Digest, StoreError> {
        let partial = self.scratch_path(bytes.len() as u64);
        let mut hasher = VectorHasher::default();
        // Hash while writing: the disk is slower, and only the final name needs the digest.
        let (written, ()) = rayon::join(|| write(&partial, bytes, self.is_cache()), || hasher.update(bytes));
        self.publish(&partial, written, hasher)
    }

    /// Returns the path at which to write a vector of `length` bytes. It may hold a spare file of that length.
    pub(super) fn scratch_path(&self, length: u64) -> PathBuf {
        self.spare(length).unwrap_or_else(|| self.partial())
    }

    /// Renames a synced file to its digest, or removes it if `written` is an error.
    pub(super) fn publish(
        &self,
        partial: &Path,
        written: std::io::Result<()>,
        hasher: VectorHasher,
    ) -> Result<Digest, StoreError> {
        let (digest, sums) = hasher.finish();
        *self.unnamed().entry(digest).or_default() += 1;
        let place = || {
            written?;
            platform::fs::rename(partial, self.path(digest))?;
            if self.is_cache() { Ok(()) } else { files::sync_folder(&self.dir) }
        };
        place().map_err(|error| {
            // Best effort: the next startup also removes the file.
            let _ = fs::remove_file(partial);
            // Undo the reference, which counts only successful writes.
            self.mark_referenced(&BTreeSet::from([digest]));
            StoreError::Blob { digest, detail: format!("cannot be written: {error}") }
        })?;
        remember(&self.checksums, digest, sums);
        Ok(digest)
    }

    /// Writes several vectors durably. Equal vectors share one file and one reference.
    pub fn put_all(&self, vectors: &Vectors) -> Result<BTreeMap<String, Digest>, StoreError> {
        self.collect_digests(vectors.iter().map(|(name, vector)| Ok((name.clone(), self.put(vector)?))))
    }

    /// Collects the results of writing vectors. Keeps one reference to each distinct vector, or none on failure.
    pub(crate) fn collect_digests(
        &self,
        written: impl Iterator<Item = Result<(String, Digest), StoreError>>,
    ) -> Result<BTreeMap<String, Digest>, StoreError> {
        let mut digests = BTreeMap::new();
        let mut distinct = BTreeSet::new();
        for result in written {
            let (name, digest) = result.inspect_err(|_| self.mark_referenced(&distinct))?;
            if !distinct.insert(digest) {
                self.mark_referenced(&BTreeSet::from([digest]));
            }
            digests.insert(name, digest);
        }
        Ok(digests)
    }

    /// Returns the chunk checksums of a vector that this process wrote recently.
    pub(super) fn known_checksums(&self, digest: Digest) -> Option<Arc<[u32]>> {
        recall(&self.checksums, digest)
    }

    /// Takes a spare file of this length.
    fn spare(&self, length: u64) -> Option<PathBuf> {
        let spare = &mut self.files().spare;
        let at = spare.iter().position(|(held, _)| *held == length)?;
        Some(spare.swap_remove(at).1)
    }

    fn cached(&self, digest: Digest) -> Option<Arc<Vec<f32>>> {
        recall(&self.recent, digest)
    }

    /// Reads a whole vector into memory from `buffer` and verifies it. Uses the cached chunk checksums if
    /// this process wrote the vector, and otherwise its digest.
    pub fn get(
        &self,
        digest: Digest,
        buffer: impl FnOnce() -> Vec<f32>,
    ) -> Result<Arc<Vec<f32>>, StoreError> {
        if let Some(vector) = self.cached(digest) {
            return Ok(vector);
        }
        let fail = |detail: String| StoreError::Blob { digest, detail };
        let file = self.file(digest).map_err(|e| fail(format!("cannot be opened: {e}")))?;
        let length = file.metadata().map_err(|e| fail(e.to_string()))?.len();
        if length % 4 != 0 {
            return Err(fail(format!("its size of {length} bytes is not a multiple of 4")));
        }
        let mut vector = buffer();
        vector.resize(length as usize / 4, 0.0);
        let sums = recall(&self.checksums, digest);
        let chunks = (length as usize).div_ceil(CHUNK_BYTES);
        if sums.as_ref().is_some_and(|sums| sums.len() != chunks) {
            return Err(fail(format!("the file is damaged: it has {length} bytes")));
        }
        read(&file, 0, bytemuck::cast_slice_mut(&mut vector), sums.as_deref()).map_err(fail)?;
        if sums.is_none() {
            let got = hash(bytemuck::cast_slice(&vector));
            if got != digest {
                return Err(fail(format!("the file is damaged: its digest is {got}")));
            }
        }
        Ok(Arc::new(vector))
    }

    /// Checks a vector's file against its digest.
    pub fn verify(&self, digest: Digest) -> Result<(), StoreError> {
        let fail = |detail: String| StoreError::Blob { digest, detail };
        let path = self.path(digest);
        let file = self
            .download_if_uncached(digest)?
            .map_or_else(|| File::open(&path), Ok)
            .map_err(|e| fail(format!("{} cannot be opened: {e}", path.display())))?;
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(file).map_err(|e| fail(format!("{} cannot be read: {e}", path.display())))?;
        let got = Digest(*hasher.finalize().as_bytes());
        if got != digest {
            return Err(fail(format!("{} is damaged: its digest is {got}", path.display())));
        }
        Ok(())
    }

    /// Opens a vector for a download. Returns `None` if it is not stored.
    pub fn reader(&self, digest: Digest) -> Result<Option<BlobReader>, StoreError> {
        if let Some(vector) = self.cached(digest) {
            let bytes = bytes_of(&vector);
            return Ok(Some(self.reading(digest, bytes.len() as u64, BlobSource::Memory(bytes))));
        }
        let fail = |error: std::io::Error| StoreError::Blob { digest, detail: error.to_string() };
        match self.file(digest) {
            Ok(file) => {
                let length = file.metadata().map_err(fail)?.len();
                Ok(Some(self.reading(digest, length, BlobSource::File(file))))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(fail(error)),
        }
    }

    fn reading(&self, digest: Digest, length: u64, source: BlobSource) -> BlobReader {
        let checksums = recall(&self.checksums, digest);
        BlobReader {
            source,
            length,
            checksums,
            shared: self.pool.shared_chunks(digest),
            pool: Arc::clone(&self.pool),
        }
    }

    /// Deletes every vector that is not in `keep`, except newly written ones that are still protected.
    pub fn retain(&self, keep: &BTreeSet<Digest>) -> Result<(), StoreError> {
        self.mark_all_for_collection()?;
        self.collect(|digest| keep.contains(digest)).map(drop)
    }

    /// Makes earlier deletions durable, without keeping files for reuse.
    pub(crate) fn sync_deletions(&self) -> Result<(), StoreError> {
        self.shrink()?;
        files::sync_folder(&self.dir).map_err(|error| self.failed(&error))
    }

    /// Has the next [`Self::collect`] examine a vector.
    pub(crate) fn mark_for_collection(&self, digest: Digest) {
        lock(&self.marked).insert(digest);
    }

    /// Marks every file in the directory, including those that an earlier process left.
    pub(crate) fn mark_all_for_collection(&self) -> Result<(), StoreError> {
        for entry in fs::read_dir(&self.dir).map_err(|error| self.failed(&error))? {
            let name = entry.map_err(|error| self.failed(&error))?.file_name();
            if let Some(digest) = name.to_str().and_then(|name| name.parse().ok()) {
                self.mark_for_collection(digest);
            }
        }
        Ok(())
    }

    /// Deletes the marked vectors that are neither needed nor newly written, and returns their size in bytes. A vector
    /// that cannot be deleted stays marked.
    pub(crate) fn collect(&self, is_needed: impl Fn(&Digest) -> bool) -> Result<u64, StoreError> {
        // Hold the lock throughout, so that a concurrent write is either protected or happens afterwards.
        let unnamed = self.unnamed();
        let is_kept = |digest: &Digest| is_needed(digest) || unnamed.contains_key(digest);
        // Also evict deleted vectors from the memory cache.
        lock(&self.recent).retain(|(digest, _)| is_kept(digest));
        let marked = std::mem::take(&mut *lock(&self.marked));
        let mut freed = Ok(0);
        for digest in marked.into_iter().filter(|digest| !is_kept(digest)) {
            let length = fs::metadata(self.path(digest)).map(|file| file.len());
            match length.and_then(|length| self.discard(digest, length).map(|()| length)) {
                Ok(length) => freed = freed.map(|bytes| bytes + length),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => {
                    self.mark_for_collection(digest);
                    freed = Err(self.failed(&error));
                }
            }
        }
        freed
    }

    fn discard(&self, digest: Digest, length: u64) -> std::io::Result<()> {
        let mut files = self.files();
        let read = files.open.get(&digest).is_some_and(|file| file.strong_count() > 0);
        if read || length < SPARE_BYTES {
            return fs::remove_file(self.path(digest));
        }
        let spare = self.partial();
        platform::fs::rename(self.path(digest), &spare)?;
        files.spare.push((length, spare));
        if files.spare.len() > SPARE_FILES {
            fs::remove_file(files.spare.remove(0).1)?;
        }
        Ok(())
    }
}

impl BlobReader {
    /// Reads like [`Self::chunk`], but returns `None` if that would wait for the disk.
    pub fn cached_chunk(&self, offset: u64) -> Option<Chunk> {
        let BlobSource::File(file) = &self.source else { return self.chunk(offset).ok()? };
        let whole = |buffer: &mut [u8]| (read_cached(file, buffer, offset)? == buffer.len()).then_some(());
        self.shared.get_or_read(offset, || {
            let data = self.pool.fill(self.size_at(offset), |buffer| whole(buffer).ok_or(())).ok()?;
            Some(self.summed(offset, data))
        })
    }

    fn size_at(&self, offset: u64) -> usize {
        self.length.saturating_sub(offset).min(CHUNK_BYTES as u64) as usize
    }

    /// Returns the vector's size in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Reads the chunk at this offset. Returns `None` at the end.
    pub fn chunk(&self, offset: u64) -> std::io::Result<Option<Chunk>> {
        let size = self.size_at(offset);
        if size == 0 {
            return Ok(None);
        }
        let data = match &self.source {
            BlobSource::Memory(bytes) => bytes.slice(offset as usize..offset as usize + size),
            BlobSource::File(file) => self.pool.fill(size, |buffer| file.read_exact_at(buffer, offset))?,
        };
        Ok(Some(self.summed(offset, data)))
    }

    fn summed(&self, offset: u64, data: Bytes) -> Chunk {
        let known = self.checksums.as_ref().filter(|_| offset.is_multiple_of(CHUNK_BYTES as u64));
        match known.and_then(|sums| sums.get((offset / CHUNK_BYTES as u64) as usize)) {
            Some(&crc32c) => Chunk { offset, data, crc32c },
            None => chunk(offset, data),
        }
    }
}

fn remember<T>(kept: &Mutex<Vec<(Digest, T)>>, digest: Digest, value: T) {
    let mut kept = lock(kept);
    kept.retain(|(held, _)| *held != digest);
    kept.push((digest, value));
    if kept.len() > CACHED_VECTORS {
        kept.remove(0);
    }
}

fn recall<T: Clone>(kept: &Mutex<Vec<(Digest, T)>>, digest: Digest) -> Option<T> {
    let kept = lock(kept);
    kept.iter().find(|(held, _)| *held == digest).map(|(_, value)| value.clone())
}
