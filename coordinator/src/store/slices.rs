//! Reads and writes stored vectors slice by slice, with the same checks and durability as whole vectors.

use super::{
    BlobStore, StoreError,
    vector_io::{SyncingFile, VectorHasher, read},
};
use proto::digest::Digest;
use std::{
    fs::{self, File},
    ops::Range,
    path::PathBuf,
    sync::Arc,
};

/// Reads verified slices of a stored vector.
#[derive(Debug)]
pub(crate) struct SliceReader {
    digest: Digest,
    file: Arc<File>,
    checksums: Option<Arc<[u32]>>,
}

impl SliceReader {
    /// Opens a vector. If its chunk checksums are unknown, as after a restart, verifies the whole file first.
    pub(crate) fn open(blobs: &BlobStore, digest: Digest) -> Result<Self, StoreError> {
        let checksums = blobs.known_checksums(digest);
        if checksums.is_none() {
            blobs.verify(digest)?;
        }
        Ok(Self { digest, file: blobs.open_file(digest)?, checksums })
    }

    /// Reads a range of elements, which must consist of whole chunks of the file.
    pub(crate) fn read(&self, range: Range<usize>) -> Result<Vec<f32>, StoreError> {
        let mut values = vec![0.0; range.len()];
        read(&self.file, range.start * 4, bytemuck::cast_slice_mut(&mut values), self.checksums.as_deref())
            .map_err(|detail| StoreError::Blob { digest: self.digest, detail })?;
        Ok(values)
    }
}

/// Writes a new vector. Dropping an unfinished writer removes its file.
#[derive(Debug)]
pub(crate) struct SliceWriter<'a> {
    blobs: &'a BlobStore,
    path: PathBuf,
    file: SyncingFile,
    hasher: VectorHasher,
    /// The number of elements still to be written.
    missing: usize,
}

impl<'a> SliceWriter<'a> {
    /// Starts a vector of `length` elements.
    pub(crate) fn create(blobs: &'a BlobStore, length: usize) -> Result<Self, StoreError> {
        let path = blobs.scratch_path(length as u64 * 4);
        let file = SyncingFile::open(&path, blobs.is_cache()).map_err(|error| blobs.failed(&error))?;
        Ok(Self { blobs, path, file, hasher: VectorHasher::default(), missing: length })
    }

    pub(crate) fn append(&mut self, values: &[f32]) -> Result<(), StoreError> {
        let bytes = bytemuck::cast_slice(values);
        self.missing -= values.len();
        self.hasher.update(bytes);
        self.file.append(bytes).map_err(|error| self.blobs.failed(&error))
    }

    /// Makes the vector durable and returns its digest, like [`BlobStore::put`].
    pub(crate) fn finish(mut self) -> Result<Digest, StoreError> {
        assert_eq!(self.missing, 0, "a reused file must be overwritten completely");
        self.blobs.publish(&self.path, self.file.sync(), std::mem::take(&mut self.hasher))
    }
}

impl Drop for SliceWriter<'_> {
    fn drop(&mut self) {
        // A finished file has been renamed, and its old name is never used again.
        let _ = fs::remove_file(&self.path);
    }
}
