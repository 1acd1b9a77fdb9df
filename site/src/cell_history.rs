//! Stores the cells of the site's exact analyses, with which later ones are compared.

use super::data_description::{read, write};
use crate::Config;
use analyses::disclosure::levels::{CellFindings, LevelHistory};
use std::collections::BTreeMap;
use training::TrainError;

/// File in the state directory with the [`LevelHistory`] of each data set. It never leaves the site.
const FILE: &str = "levels.json";

fn read_all(config: &Config) -> Result<BTreeMap<String, LevelHistory>, TrainError> {
    read(&config.state_dir.join(FILE))
}

/// Returns the history of a data set.
pub fn load(config: &Config, dataset: &str) -> Result<LevelHistory, TrainError> {
    Ok(read_all(config)?.remove(dataset).unwrap_or_default())
}

/// Adds the run of `findings` to the history of a data set.
pub fn remember(config: &Config, dataset: &str, findings: &CellFindings) -> Result<(), TrainError> {
    let mut histories = read_all(config)?;
    histories.entry(dataset.to_owned()).or_default().add(findings);
    write(&config.state_dir.join(FILE), &histories)
}
