//! Counts the references of runs to stored vectors, so that garbage collection visits only what has changed.

use crate::store::{BlobStore, StoreError};
use proto::digest::Digest;
use std::collections::{BTreeMap, BTreeSet};

/// The vectors of each run's last two commits, newest first.
#[derive(Debug, Default)]
pub(crate) struct VectorReferences {
    by_run: BTreeMap<String, [BTreeSet<Digest>; 2]>,
    counts: BTreeMap<Digest, usize>,
}

impl VectorReferences {
    /// Changes a run's sets. The next [`Self::collect`] deletes the vectors that have lost their last reference.
    pub(crate) fn update(
        &mut self,
        blobs: &BlobStore,
        run: &str,
        change: impl FnOnce(&mut [BTreeSet<Digest>; 2]),
    ) {
        let old = self.by_run.remove(run).unwrap_or_default();
        let mut new = old.clone();
        change(&mut new);
        for digest in new.iter().flatten() {
            *self.counts.entry(*digest).or_default() += 1;
        }
        for digest in old.into_iter().flatten() {
            if let Some(count @ 2..) = self.counts.get_mut(&digest) {
                *count -= 1;
            } else {
                self.counts.remove(&digest);
                blobs.mark_for_collection(digest);
            }
        }
        if new.iter().any(|set| !set.is_empty()) {
            self.by_run.insert(run.to_owned(), new);
        }
    }

    /// Drops all references of a run.
    pub(crate) fn remove(&mut self, blobs: &BlobStore, run: &str) {
        self.update(blobs, run, |sets| *sets = Default::default());
    }

    /// Deletes the marked vectors that no run refers to, and returns their size in bytes.
    pub(crate) fn collect(&self, blobs: &BlobStore) -> Result<u64, StoreError> {
        blobs.collect(|digest| self.counts.contains_key(digest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vector_is_deleted_with_its_last_reference_and_the_folder_is_not_scanned() {
        let folder = tempfile::tempdir().unwrap();
        let blobs = BlobStore::open(folder.path().into()).unwrap();
        std::fs::write(folder.path().join(Digest::hash(b"left by a crash").to_string()), [0; 32]).unwrap();
        let [shared, abandoned, _being_committed] =
            [4, 8, 16].map(|size| blobs.put_bytes(&vec![0; size]).unwrap());
        blobs.mark_referenced(&[shared, abandoned].into());
        let mut references = VectorReferences::default();
        for run in ["a", "b"] {
            references.update(&blobs, run, |sets| sets.fill([shared].into()));
        }
        for (run, freed) in [("unknown", 8), ("a", 0), ("b", 4)] {
            references.remove(&blobs, run);
            assert_eq!(references.collect(&blobs).unwrap(), freed);
        }
        blobs.mark_all_for_collection().unwrap();
        assert_eq!(references.collect(&blobs).unwrap(), 32);
    }
}
