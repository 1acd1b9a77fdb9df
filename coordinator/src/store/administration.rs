//! Checks and fills a shared store from outside a coordinator.

#[cfg(feature = "connectors")]
use super::shared::{Candidate, check_cache_folder, migration::migrate};
use super::{StoreError, misconfigured};
use crate::Settings;
use serde::Serialize;
use std::path::Path;

/// What [`migrate_store`] has copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MigrationReport {
    /// The number of runs.
    pub runs: usize,
    /// The number of distinct vectors.
    pub vectors: usize,
    /// The number of rows in all tables.
    pub rows: u64,
    /// Whether the source is a backup, which stays usable.
    pub is_backup: bool,
}

/// Copies the embedded store or backup in `from` into the empty store that `config` names, and verifies the copy.
/// Passes a description of each step to `progress`. An interrupted migration can be repeated.
///
/// # Errors
/// Fails if either store is in use, if the target is not empty, or if a run is damaged.
#[cfg_attr(
    not(feature = "connectors"),
    expect(unused_variables, reason = "only reports the missing feature")
)]
pub fn migrate_store(
    config: &Settings,
    from: &Path,
    progress: &mut dyn FnMut(&str),
) -> Result<MigrationReport, StoreError> {
    match &config.added_keys().store {
        None => Err(misconfigured("the configuration has no [store] section; add one that names the target")),
        #[cfg(feature = "connectors")]
        Some(settings) => migrate(settings, from, progress),
        #[cfg(not(feature = "connectors"))]
        Some(_) => Err(missing_connectors()),
    }
}

/// Connects to the shared store without changing its records, and describes its state. Returns `None` for an embedded store.
///
/// # Errors
/// Names the service or the setting that would keep a coordinator from leading.
pub fn check_shared_store(config: &Settings) -> Result<Option<&'static str>, StoreError> {
    match &config.added_keys().store {
        None => Ok(None),
        #[cfg(feature = "connectors")]
        Some(settings) => {
            let state = Candidate::new(settings)?.with_common_settings(config)?.inspect()?;
            check_cache_folder(&config.data_dir).map(|()| Some(state))
        }
        #[cfg(not(feature = "connectors"))]
        Some(_) => Err(missing_connectors()),
    }
}

#[cfg(not(feature = "connectors"))]
pub(crate) fn missing_connectors() -> StoreError {
    misconfigured("[store] needs a binary built with `--features connectors`")
}
