//! Retains and exports the model of the best round so far.

use super::{SimulationError, round::AsyncCheckpoint, server::SimulatedCoordinator};
use algorithms::evaluation::EvaluationSummary;
use algorithms::{MODEL, Vectors, model_buffers::BUFFERS};
use coordinator::store::{RunRecord, Store};
use proto::{digest::Digest, event::BestRound};
use std::path::Path;
use std::{collections::BTreeMap, sync::Arc};

/// The best round of a simulation.
#[derive(Debug, Clone, PartialEq)]
pub struct BestModel {
    /// The round number and its metric value.
    pub found: BestRound,
    /// The model in the safetensors format.
    pub model: Vec<u8>,
    /// The clients' pooled evaluation of that round, with its curves.
    pub evaluation: Option<EvaluationSummary>,
}

/// The file in the checkpoint with the best round and its evaluation. The records keep only the last round's curves.
const EVALUATION: &str = "best-evaluation.json";

/// Keeps the evaluation of a round that has just become the best.
pub(super) fn keep_evaluation(
    folder: &Path,
    round: u64,
    evaluation: &EvaluationSummary,
) -> Result<(), SimulationError> {
    let path = folder.join(EVALUATION);
    let json = serde_json::json!([round, evaluation]).to_string();
    std::fs::write(&path, json).map_err(|error| SimulationError::file(path, error))
}

fn kept_evaluation(folder: &Path, round: u64) -> Option<EvaluationSummary> {
    let (kept, evaluation): (u64, _) =
        serde_json::from_slice(&std::fs::read(folder.join(EVALUATION)).ok()?).ok()?;
    (kept == round).then_some(evaluation)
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
    let evaluation = kept_evaluation(&server.folder, found.round);
    Ok(Some(BestModel {
        found,
        evaluation,
        model: server.model_file(weights, server.best.get(BUFFERS), metadata)?,
    }))
}
