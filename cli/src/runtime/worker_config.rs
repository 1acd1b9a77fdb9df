//! Reads a worker's configuration, for the daemon and for commands that act on its behalf.

use super::config::ConfigLayers;
use causes::{CommandError, FailureCode};

/// Extracts and validates a worker's configuration.
pub(crate) fn configure(layers: &ConfigLayers) -> Result<::site::Config, CommandError> {
    let mut config: ::site::Config = layers.extract()?;
    config.read_token().map_err(CommandError::usage)?;
    config.check().map_err(CommandError::usage)?;
    Ok(config)
}

/// Lets a site notice if the directory with its privacy ledgers is lost later.
pub(crate) fn link_ledgers(
    file: Option<&std::path::Path>,
    site: &::site::Config,
) -> Result<(), CommandError> {
    ::site::ledger_loss::link(file, site).map_err(|error| CommandError::new(FailureCode::Create, error))
}
