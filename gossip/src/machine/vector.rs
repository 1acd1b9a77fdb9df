//! The long vectors of a state. They are shared, so that a copy of a state, a message or the model to train from
//! costs nothing, and they are changed in place where nobody else holds them.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::{ops::Deref, sync::Arc};

/// A vector that is copied when it is changed while somebody else holds it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Vector<T>(Arc<Vec<T>>);

impl<T> Vector<T> {
    /// The vector, for whoever wants to hold it, too.
    pub fn shared(&self) -> Arc<Vec<T>> {
        Arc::clone(&self.0)
    }

    /// The vector's memory, unless somebody else holds it.
    pub fn into_vec(self) -> Option<Vec<T>> {
        Arc::into_inner(self.0)
    }
}

impl<T: Clone> Vector<T> {
    pub(super) fn edit(&mut self) -> &mut Vec<T> {
        Arc::make_mut(&mut self.0)
    }
}

impl<T> From<Vec<T>> for Vector<T> {
    fn from(values: Vec<T>) -> Self {
        Self(Arc::new(values))
    }
}

impl<T> From<Arc<Vec<T>>> for Vector<T> {
    fn from(values: Arc<Vec<T>>) -> Self {
        Self(values)
    }
}

impl<T> Deref for Vector<T> {
    type Target = [T];
    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T: Serialize> Serialize for Vector<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.as_slice().serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Vector<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self::from)
    }
}

/// Memory of vectors that are not needed any more.
#[derive(Debug, Clone, Default)]
pub(super) struct Pool<T> {
    spare: Vec<Vec<T>>,
    /// Number of vectors that the last round sent.
    pub(super) in_use: usize,
}

impl<T> Pool<T> {
    /// Memory for a vector: used before, or none yet.
    pub(super) fn fresh(&mut self) -> Vec<T> {
        self.spare.pop().unwrap_or_default()
    }

    /// Keeps the memory of a vector that is not needed any more, for as many as a round trains, sends and receives.
    pub(super) fn recycle(&mut self, vector: Vector<T>) {
        if self.spare.len() < 3 * self.in_use
            && let Some(memory) = vector.into_vec()
        {
            self.spare.push(memory);
        }
    }

    /// Memory beyond what the next round sends.
    pub(super) fn surplus(&mut self) -> Option<Vec<T>> {
        if self.spare.len() > self.in_use { self.spare.pop() } else { None }
    }
}
