//! Retains and exports the model of the best round so far.

use super::{SimulationError, round::AsyncCheckpoint, server::SimulatedCoordinator};
use algorithms::{MODEL, Vectors, model_buffers::BUFFERS};
use coordinator::store::{RunRecord, Store};
use proto::{digest::Digest, event::BestRound};
use std::{collections::BTreeMap, sync::Arc};

/// The best round of a simulation.
#[derive(Debug, Clone, PartialEq)]
pub struct BestModel {
    /// The round number and its metric value.
    pub found: BestRound,
    /// The model in the safetensors format.
    pub model: Vec<u8>,
}

/// Returns the server vectors that make up a model.
pub(super) fn model_vectors(server: &Vectors) -> Vectors {
    [MODEL, BUFFERS]
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), Arc::clone(server.get(name)?))))
        .collect()
}

/// Returns the digests of the best round's vectors.
pub(super) fn best_digests(record: &RunRecord) -> impl Iterator<Item = (&String, &Digest)> {
    record.selected.best().and_then(|(best, _)| record.selected.models.get(&best.round)).into_iter().flatten()
}

/// Loads the best round's vectors from the checkpoint of an interrupted simulation.
pub(super) fn load_best(
    record: &RunRecord,
    paused: Option<&AsyncCheckpoint>,
    store: &Store,
) -> Result<Vectors, SimulationError> {
    if let Some(paused) = paused {
        return Ok(paused.best());
    }
    let mut vectors = Vectors::new();
    for (name, digest) in best_digests(record) {
        // Older releases did not store the buffers.
        if name != BUFFERS || !store.blobs().is_missing(*digest) {
            vectors.insert(name.clone(), store.blobs().get(*digest, Vec::new)?);
        }
    }
    Ok(vectors)
}

/// Returns the best round with its serialised model.
pub(super) fn best_model(server: &SimulatedCoordinator<'_>) -> Result<Option<BestModel>, SimulationError> {
    let criterion = server.spec.evaluation.best.as_ref();
    let (Some(criterion), Some(weights), Some((scored, digest))) =
        (criterion, server.best.get(MODEL), server.record.selected.best())
    else {
        return Ok(None);
    };
    let found = BestRound::new(criterion, scored);
    if server.vectors.contains_key(BUFFERS) && !server.best.contains_key(BUFFERS) {
        tracing::warn!(
            target: training::UPDATE_WARNINGS,
            "the best model lacks its buffers, such as BatchNorm statistics, because the checkpoint did not have them; \
             simulate again with a new `--out` folder"
        );
    }
    let metadata = BTreeMap::from([
        ("round".to_owned(), found.round.to_string()),
        ("digest".to_owned(), digest.to_string()),
    ]);
    Ok(Some(BestModel { found, model: server.model_file(weights, server.best.get(BUFFERS), metadata)? }))
}
