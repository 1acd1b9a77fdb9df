//! Checks, fills and confirms a store from outside a coordinator, and describes its state.

#[cfg(feature = "connectors")]
use super::shared::{Candidate, check_cache_folder, migration::migrate};
use super::{DATABASE, Store, StoreError, loss, misconfigured};
use crate::Config;
use serde::Serialize;
use std::path::Path;

const NO_STORE: &str =
    "the configuration has no [store] section; give that of a coordinator with a shared store";

/// The leader's view of a shared store.
#[derive(Debug)]
pub(crate) struct SharedStoreStatus {
    pub(crate) ready_standbys: u64,
    /// The warnings of the latest readiness check.
    pub(crate) warnings: Vec<String>,
    pub(crate) pending_deletions: usize,
    /// The cause of the latest failure, until no deletion is pending.
    pub(crate) deletion_failure: Option<String>,
    /// Set while the database is an unconfirmed copy.
    pub(crate) copy_warning: Option<&'static str>,
}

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
    config: &Config,
    from: &Path,
    progress: &mut dyn FnMut(&str),
) -> Result<MigrationReport, StoreError> {
    match &config.store {
        None => Err(misconfigured("the configuration has no [store] section; add one that names the target")),
        #[cfg(feature = "connectors")]
        Some(settings) => migrate(settings, from, progress),
        #[cfg(not(feature = "connectors"))]
        Some(_) => Err(missing_connectors()),
    }
}

/// Describes the shared store without changing it, and lists the problems that would not keep a coordinator from leading.
/// Given the names of the coordinator's data sets, it also lists what the leader offers and this coordinator lacks.
/// Returns `None` for an embedded store.
#[cfg_attr(not(feature = "connectors"), allow(unused_variables, reason = "there is no shared store"))]
pub fn inspect_shared_store(
    config: &Config,
    data_sets: Option<&[String]>,
) -> Result<Option<(&'static str, Vec<String>)>, StoreError> {
    match &config.store {
        None => Ok(None),
        #[cfg(feature = "connectors")]
        Some(settings) => {
            let state = Candidate::new(settings)?.with_config(config, data_sets).inspect()?;
            check_cache_folder(&config.data_dir).map(|()| Some(state))
        }
        #[cfg(not(feature = "connectors"))]
        Some(_) => Err(missing_connectors()),
    }
}

/// Confirms that the configured database replaces the one that it was copied from. Returns false if it is no copy.
#[cfg_attr(not(feature = "connectors"), allow(unused_variables, reason = "there is no shared store"))]
pub fn confirm_copy(config: &Config, is_forced: bool) -> Result<bool, StoreError> {
    match &config.store {
        None => Err(misconfigured(NO_STORE)),
        #[cfg(feature = "connectors")]
        Some(settings) => Candidate::new(settings)?.confirm_copy(is_forced),
        #[cfg(not(feature = "connectors"))]
        Some(_) => Err(missing_connectors()),
    }
}

/// Confirms that the configured store replaces a lost one, whose certificates it then accepts.
pub fn confirm_loss(config: &Config) -> Result<(), StoreError> {
    match &config.store {
        None if !config.data_dir.join(DATABASE).exists() => Err(misconfigured(format!(
            "{} holds no store, so there is nothing to confirm; check `data_dir`, or start the server once",
            config.data_dir.display()
        ))),
        None => loss::confirm(&Store::open(&config.data_dir)?),
        #[cfg(feature = "connectors")]
        Some(settings) => Candidate::new(settings)?.change_while_idle(loss::confirm),
        #[cfg(not(feature = "connectors"))]
        Some(_) => Err(missing_connectors()),
    }
}

/// Lets the next leader require less sign-in than the last one. Returns false if that one required none.
pub fn forget_sign_in(config: &Config) -> Result<bool, StoreError> {
    match &config.store {
        None => Err(misconfigured(NO_STORE)),
        #[cfg(feature = "connectors")]
        Some(settings) => Candidate::new(settings)?.forget_sign_in(),
        #[cfg(not(feature = "connectors"))]
        Some(_) => Err(missing_connectors()),
    }
}

#[cfg(not(feature = "connectors"))]
pub(crate) fn missing_connectors() -> StoreError {
    misconfigured("[store] needs a binary built with `--features connectors`")
}
