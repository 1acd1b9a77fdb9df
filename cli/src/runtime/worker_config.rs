//! Reads a worker's configuration, for the daemon and for commands that act on its behalf.

use super::config::ConfigLayers;
use crate::terminal::exit::CommandError;

/// Extracts and validates a worker's configuration.
pub(crate) fn configure(layers: &ConfigLayers) -> Result<::worker::Settings, CommandError> {
    let mut config: ::worker::Settings = layers.extract()?;
    config.read_token().map_err(CommandError::usage)?;
    config.check().map_err(CommandError::usage)?;
    Ok(config)
}
