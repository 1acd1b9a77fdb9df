//! Keeps the record of which clients contributed beside the checkpoint, so that a resumed simulation has the same summary.

use super::{STATE, SimulationError};
use platform::files;
use std::path::Path;
use summary::Participation;

const FILE: &str = "participation.json";

/// Reads the record of the simulation in `folder`. It is empty if there is none.
pub fn read_participation(folder: &Path) -> Participation {
    let bytes = std::fs::read(folder.join(STATE).join(FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Writes the record to the checkpoint folder `state`. It may be ahead of the checkpoint.
pub(crate) fn write(state: &Path, participation: &Participation) -> Result<(), SimulationError> {
    let path = state.join(FILE);
    files::replace_file(&path, files::SHARED, |out| Ok(serde_json::to_writer(out, participation)?))
        .map_err(|error| SimulationError::file(&path, error))
}
