//! The best round of a run, with the models that are kept for it.

use algorithms::{
    MODEL,
    evaluation::{ModelSelection, RoundScore},
};
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Best round of a run with `evaluation.best`, and the models that are kept for it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct BestRoundModels {
    /// The scores of the evaluated rounds that the selection still needs.
    #[serde(default)]
    pub selection: ModelSelection,
    /// The model and buffers of the best round, and of rounds whose evaluation is pending.
    #[serde(default)]
    pub models: BTreeMap<u64, BTreeMap<String, Digest>>,
}

impl BestRoundModels {
    /// Returns whether the selection is empty.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the digests of all kept vectors.
    pub fn digests(&self) -> impl Iterator<Item = &Digest> {
        self.models.values().flat_map(BTreeMap::values)
    }

    /// Returns the best round and the digest of its model.
    pub fn best(&self) -> Option<(RoundScore, Digest)> {
        let best = self.selection.best()?;
        Some((best, *self.models.get(&best.round)?.get(MODEL)?))
    }
}
