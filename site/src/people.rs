//! Records which data sets have a `person` column, for `starling privacy release`. That command charges the worker's
//! ledgers without reading its configuration.

use super::data_description::{read, write};
use crate::WorkerError;
use data::DataSource;
use std::{collections::BTreeMap, path::Path};
use training::TrainError;

/// File next to the ledgers that maps the name of each such data set to its paths.
const FILE: &str = "person-tables.json";

pub(crate) fn absolute_paths(source: &DataSource) -> Vec<String> {
    source
        .paths()
        .into_iter()
        .filter_map(|path| Some(path.canonicalize().ok()?.display().to_string()))
        .collect()
}

/// Stores the data sets that have a `person` column.
pub fn record(ledger_dir: &Path, datasets: &BTreeMap<String, DataSource>) -> Result<(), WorkerError> {
    let file = ledger_dir.join(FILE);
    let tables = datasets.iter().filter(|(_, source)| source.person_column().is_some());
    let tables: BTreeMap<_, _> = tables.map(|(name, source)| (name, absolute_paths(source))).collect();
    if tables.is_empty() && !file.exists() {
        return Ok(());
    }
    write(&file, &tables)
        .map_err(|error| WorkerError::StateDir { path: ledger_dir.to_owned(), problem: error.to_string() })
}

/// Returns whether the last worker in `state_dir` had a `person` column for the data set `name`, or for a file of `source`.
///
/// # Errors
/// Fails if the worker's record cannot be read.
pub fn had_person_column(state_dir: &Path, name: &str, source: &DataSource) -> Result<bool, TrainError> {
    let tables: BTreeMap<String, Vec<String>> = read(&state_dir.join(FILE))?;
    let paths = absolute_paths(source);
    Ok(tables.contains_key(name) || tables.values().flatten().any(|path| paths.contains(path)))
}
