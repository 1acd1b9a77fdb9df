//! Caches the digests of live vectors, so that a vector that is stored, sent and reported is hashed only
//! once.

use platform::sync::lock;
use proto::digest::Digest;
use std::sync::{Arc, Mutex, Weak};

/// Digests keyed by vector address. The weak reference prevents the address from being reused, and forces a
/// modified vector to move.
#[derive(Debug, Default)]
pub(crate) struct DigestCache(Mutex<Vec<(Weak<Vec<f32>>, Digest)>>);

impl DigestCache {
    /// Returns a vector's digest, computing it on first use.
    pub(crate) fn get_or_compute(&self, vector: &Arc<Vec<f32>>) -> Digest {
        let here = |(of, _): &&(Weak<Vec<f32>>, Digest)| std::ptr::eq(of.as_ptr(), Arc::as_ptr(vector));
        let found = self.lock().iter().find(here).map(|(_, digest)| *digest);
        found.unwrap_or_else(|| {
            let digest = Digest::hash_vector(vector);
            self.insert(vector, digest);
            digest
        })
    }

    /// Caches a digest that was computed elsewhere.
    pub(crate) fn insert(&self, vector: &Arc<Vec<f32>>, digest: Digest) {
        let mut known = self.lock();
        known.retain(|(of, _)| of.strong_count() > 0);
        known.push((Arc::downgrade(vector), digest));
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<(Weak<Vec<f32>>, Digest)>> {
        lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_vector_has_another_digest() {
        let digests = DigestCache::default();
        let mut vector = Arc::new(vec![1.0; 100]);
        let before = digests.get_or_compute(&vector);
        assert_eq!((before, digests.get_or_compute(&vector)), (Digest::hash_vector(&vector), before));
        Arc::make_mut(&mut vector)[7] = 2.0;
        assert_eq!(digests.get_or_compute(&vector), Digest::hash_vector(&vector));
        assert_ne!(digests.get_or_compute(&vector), before);
        drop(vector);
        // A new vector may reuse a dropped vector's address.
        for value in 0..50 {
            let other = Arc::new(vec![value as f32; 100]);
            assert_eq!(digests.get_or_compute(&other), Digest::hash_vector(&other));
        }
        assert!(digests.lock().len() <= 2, "those that nobody holds are forgotten");
    }
}
