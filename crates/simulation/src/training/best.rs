//! Retains and exports the model of the best round so far.

use super::{SimulationError, round::AsyncCheckpoint};
use algorithms::Vector;
use coordinator::store::{RunRecord, Store};
use engine::{Model, save_safetensors};
use proto::{event::BestRound, spec::RunSpec};
use std::collections::BTreeMap;

/// The best round of a simulation.
#[derive(Debug, Clone, PartialEq)]
pub struct BestModel {
    /// The round number and its metric value.
    pub found: BestRound,
    /// The model in the safetensors format.
    pub model: Vec<u8>,
}

/// Loads the best model from the checkpoint of an interrupted simulation.
pub(super) fn load_best(
    record: &RunRecord,
    paused: Option<&AsyncCheckpoint>,
    store: &Store,
) -> Result<Option<Vector>, SimulationError> {
    match (record.selected.best(), paused) {
        (Some(_), Some(paused)) => Ok(paused.best()),
        (Some((_, digest)), None) => Ok(Some(store.blobs().get(digest, Vec::new)?)),
        (None, _) => Ok(None),
    }
}

/// Returns the best round with its serialised model. `weights` are that round's weights, and `notes` is extra
/// file metadata.
pub(super) fn best_model(
    spec: &RunSpec,
    record: &RunRecord,
    model: &Model,
    weights: Option<&Vector>,
    notes: &BTreeMap<String, String>,
) -> Result<Option<BestModel>, SimulationError> {
    let criterion = spec.evaluation.best.as_ref();
    let (Some(criterion), Some(w), Some((scored, digest))) = (criterion, weights, record.selected.best())
    else {
        return Ok(None);
    };
    let found = BestRound::new(criterion, scored);
    let mut metadata = BTreeMap::from([
        ("format".to_owned(), "pt".to_owned()),
        ("name".to_owned(), spec.name.clone()),
        ("round".to_owned(), found.round.to_string()),
        ("digest".to_owned(), digest.to_string()),
    ]);
    metadata.extend(notes.clone());
    let model =
        save_safetensors(model, w, &metadata).map_err(|error| SimulationError::Failed(error.to_string()))?;
    Ok(Some(BestModel { found, model }))
}
