//! Copy-on-write vectors for a peer's state. Cloning a state, a message or the model shares the vectors, and
//! unshared vectors are modified in place.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::{ops::Deref, sync::Arc};

/// A reference-counted, copy-on-write vector.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CowVector<T>(Arc<Vec<T>>);

impl<T> CowVector<T> {
    /// Returns a shared handle to the vector.
    pub fn shared(&self) -> Arc<Vec<T>> {
        Arc::clone(&self.0)
    }

    /// Returns the underlying `Vec`, or `None` if it is shared.
    pub fn into_vec(self) -> Option<Vec<T>> {
        Arc::into_inner(self.0)
    }
}

impl<T: Clone> CowVector<T> {
    pub(super) fn edit(&mut self) -> &mut Vec<T> {
        Arc::make_mut(&mut self.0)
    }
}

impl<T> From<Vec<T>> for CowVector<T> {
    fn from(values: Vec<T>) -> Self {
        Self(Arc::new(values))
    }
}

impl<T> From<Arc<Vec<T>>> for CowVector<T> {
    fn from(values: Arc<Vec<T>>) -> Self {
        Self(values)
    }
}

impl<T> Deref for CowVector<T> {
    type Target = [T];
    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T: Serialize> Serialize for CowVector<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.as_slice().serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for CowVector<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self::from)
    }
}

/// A pool of reusable vector allocations.
#[derive(Debug, Clone, Default)]
pub(super) struct BufferPool<T> {
    spare: Vec<Vec<T>>,
    /// Number of vectors that the last round sent.
    pub(super) in_use: usize,
}

impl<T> BufferPool<T> {
    /// Returns a recycled buffer, or a new empty one.
    pub(super) fn fresh(&mut self) -> Vec<T> {
        self.spare.pop().unwrap_or_default()
    }

    /// Keeps an unshared vector's allocation for reuse. The pool holds up to three buffers per vector sent,
    /// for training, sending and receiving.
    pub(super) fn recycle(&mut self, vector: CowVector<T>) {
        if self.spare.len() < 3 * self.in_use
            && let Some(memory) = vector.into_vec()
        {
            self.spare.push(memory);
        }
    }

    /// Removes a buffer from the pool if it holds more than the next round needs for sending.
    pub(super) fn surplus(&mut self) -> Option<Vec<T>> {
        if self.spare.len() > self.in_use { self.spare.pop() } else { None }
    }
}
