//! Reads, writes and hashes large vectors in cache-sized parts, in parallel.

use proto::{chunk::checksums, digest::Digest, limits::CHUNK_BYTES};
use rayon::prelude::*;
use std::{
    fs::{File, OpenOptions},
    io::Write,
    os::unix::fs::FileExt,
    path::Path,
    sync::{Arc, mpsc},
    thread,
};

/// The size of one part in bytes: large enough to use all cores, and small enough for their caches.
const PART: usize = 4 * CHUNK_BYTES;

/// Reads from the page cache without blocking, and returns the number of bytes read.
#[cfg(target_os = "linux")]
pub(super) fn read_cached(file: &File, into: &mut [u8], offset: u64) -> Option<usize> {
    use rustix::io::{ReadWriteFlags, preadv2};
    preadv2(file, &mut [std::io::IoSliceMut::new(into)], offset, ReadWriteFlags::NOWAIT).ok()
}

/// Always returns `None`, because other systems have no non-blocking file read.
#[cfg(not(target_os = "linux"))]
pub(super) fn read_cached(_: &File, _: &mut [u8], _: u64) -> Option<usize> {
    None
}

/// Fills `bytes` from the start of the file in parallel, and verifies each chunk's checksum while it is in
/// the cache.
pub(super) fn read(file: &File, bytes: &mut [u8], sums: Option<&[u32]>) -> Result<(), String> {
    bytes.par_chunks_mut(PART).enumerate().try_for_each(|(number, part)| {
        let at = number * PART;
        file.read_exact_at(part, at as u64).map_err(|error| format!("cannot be read: {error}"))?;
        let Some(sums) = sums else { return Ok(()) };
        let damaged = checksums(part).zip(&sums[at / CHUNK_BYTES..]).position(|(got, wanted)| got != *wanted);
        match damaged {
            Some(chunk) => Err(format!("the file is damaged at byte {}", at + chunk * CHUNK_BYTES)),
            None => Ok(()),
        }
    })
}

/// Durably writes a new file, or overwrites a spare one of the same length. Earlier parts are synced while
/// later ones are still being written.
pub(super) fn write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    /// The number of bytes written before each background sync.
    const AHEAD: usize = 32 * 1024 * 1024;
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
    if bytes.len() > AHEAD {
        let disk = file.try_clone()?;
        thread::scope(|scope| {
            let (sync_sender, sync_requests) = mpsc::channel();
            // Check every sync, because the system reports a failed write only once and a later sync
            // succeeds.
            let begun = scope.spawn(move || sync_requests.iter().try_for_each(|()| disk.sync_data()));
            bytes.chunks(AHEAD).try_for_each(|part| {
                file.write_all(part)?;
                let _ = sync_sender.send(());
                Ok::<_, std::io::Error>(())
            })?;
            drop(sync_sender);
            begun.join().unwrap_or_else(|_| Err(std::io::Error::other("the sync panicked")))
        })?;
    } else {
        file.write_all(bytes)?;
    }
    file.sync_data()
}

/// Computes a vector's digest and chunk checksums in one pass.
pub(super) fn digest_and_checksums(bytes: &[u8]) -> (Digest, Arc<[u32]>) {
    let mut hasher = blake3::Hasher::new();
    let mut sums = Vec::with_capacity(bytes.len().div_ceil(CHUNK_BYTES));
    for part in bytes.chunks(PART) {
        if part.len() == PART {
            hasher.update_rayon(part);
        } else {
            hasher.update(part);
        }
        sums.extend(checksums(part));
    }
    (Digest(*hasher.finalize().as_bytes()), sums.into())
}

pub(super) fn hash(bytes: &[u8]) -> Digest {
    let mut hasher = blake3::Hasher::new();
    if bytes.len() >= 1024 * 1024 {
        hasher.update_rayon(bytes);
    } else {
        hasher.update(bytes);
    }
    Digest(*hasher.finalize().as_bytes())
}
