//! Caches downloaded vectors by digest, so that a vector that a run still needs is not downloaded again.

use algorithms::Vector;
use proto::digest::Digest;
use spec::names::RunId;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Vectors by digest, kept while the latest assignment of any run refers to them.
#[derive(Debug, Default)]
pub struct VectorCache {
    vectors: BTreeMap<Digest, Vector>,
    named: BTreeMap<RunId, BTreeSet<Digest>>,
    /// Allocation of the last dropped vector, reused for the next download.
    spare: Vec<f32>,
}

impl VectorCache {
    /// Returns the vector if it is cached.
    pub fn get(&self, digest: &Digest) -> Option<Vector> {
        self.vectors.get(digest).cloned()
    }

    /// Sets the vectors that `run` needs and drops those that no run needs. Call this before downloading, so
    /// that the old and new models are not in memory together.
    pub fn keep(&mut self, run: &RunId, digests: impl IntoIterator<Item = Digest>) {
        self.named.insert(run.clone(), digests.into_iter().collect());
        self.sweep();
    }

    /// Adds one vector to those that `run` needs.
    pub fn keep_also(&mut self, run: &RunId, digest: Digest) {
        self.named.entry(run.clone()).or_default().insert(digest);
    }

    /// Caches a vector that a run needs.
    pub fn insert(&mut self, digest: Digest, vector: Vector) {
        self.vectors.insert(digest, vector);
    }

    /// Returns a cached vector that `run` no longer needs. It is copied only if it is still in use elsewhere.
    pub(super) fn take(&mut self, run: &RunId, digest: &Digest) -> Option<Vec<f32>> {
        let vector = self.get(digest)?;
        if let Some(named) = self.named.get_mut(run) {
            named.remove(digest);
        }
        self.sweep();
        Some(Arc::unwrap_or_clone(vector))
    }

    /// Returns a buffer of `length` elements with unspecified content.
    pub fn take_buffer(&mut self, length: usize) -> Vec<f32> {
        let mut room = std::mem::take(&mut self.spare);
        room.resize(length, 0.0);
        room
    }

    /// Drops the vectors that only `run` needed.
    pub fn forget(&mut self, run: &RunId) {
        self.named.remove(run);
        self.sweep();
        self.spare = Vec::new();
    }

    fn sweep(&mut self) {
        let named: BTreeSet<&Digest> = self.named.values().flatten().collect();
        for (_, dropped) in self.vectors.extract_if(.., |digest, _| !named.contains(digest)) {
            if let Ok(spare) = Arc::try_unwrap(dropped) {
                self.spare = spare;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreferenced_vectors_are_evicted() {
        let (a, b): (RunId, RunId) = ("a".parse().unwrap(), "b".parse().unwrap());
        let [one, two] = [Digest::hash(b"1"), Digest::hash(b"2")];
        let mut cache = VectorCache::default();
        cache.keep(&a, [one]);
        cache.keep(&b, [one]);
        cache.insert(one, Arc::new(vec![1.0]));
        cache.keep(&a, [two]);
        assert!(cache.get(&one).is_some(), "b still names it");
        cache.forget(&b);
        assert!(cache.get(&one).is_none());
    }

    #[test]
    fn the_memory_of_an_evicted_vector_is_reused() {
        let run: RunId = "a".parse().unwrap();
        let mut cache = VectorCache::default();
        cache.keep(&run, [Digest::hash(b"1")]);
        let vector = vec![1.0; 9];
        let at = vector.as_ptr();
        cache.insert(Digest::hash(b"1"), Arc::new(vector));
        cache.keep(&run, [Digest::hash(b"2")]);
        let room = cache.take_buffer(7);
        assert_eq!((room.len(), room.as_ptr()), (7, at));
        assert_eq!(cache.take_buffer(3), [0.0; 3], "given once");
    }
}
