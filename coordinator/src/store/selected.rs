//! The best round of a run, with the models that are kept for it.

use algorithms::{
    MODEL,
    evaluation::{Scored, Selection},
};
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Best round of a run with `evaluation.best`, and the models that are kept for it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Selected {
    /// Values of the evaluated rounds, as far as the choice needs them.
    #[serde(default)]
    pub selection: Selection,
    /// Model and buffers after the best round, and after those whose evaluation is not known.
    #[serde(default)]
    pub models: BTreeMap<u64, BTreeMap<String, Digest>>,
}

impl Selected {
    /// Whether there is nothing to keep.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Every vector that is kept.
    pub fn digests(&self) -> impl Iterator<Item = &Digest> {
        self.models.values().flat_map(BTreeMap::values)
    }

    /// The best round and its model.
    pub fn best(&self) -> Option<(Scored, Digest)> {
        let best = self.selection.best()?;
        Some((best, *self.models.get(&best.round)?.get(MODEL)?))
    }
}
