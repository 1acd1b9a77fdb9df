//! Arguments shared by the worker and peer daemons.

use super::{
    config::ConfigLayers,
    lifecycle::ShutdownArgs,
    log::{self, LogArgs},
};
use causes::CommandError;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(crate) struct DaemonArgs {
    /// Configuration file (TOML); see worker.toml or peer.toml in deploy/samples. Optional if a training
    /// script starts this process [default without --name: worker.toml or peer.toml]
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Name, unique within the federation or run
    #[arg(long)]
    name: Option<String>,
    /// Folder that stores state between rounds
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Number of training threads; 0 uses one per core
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    pub(crate) life: ShutdownArgs,
}

/// The usual name of a worker's configuration file.
pub(crate) const WORKER_FILE: &str = "worker.toml";

impl DaemonArgs {
    /// Uses `file` if neither a configuration nor a name is given.
    pub(crate) fn default_to(&mut self, file: &str) -> Result<(), CommandError> {
        if self.config.is_none() && self.name.is_none() {
            self.config = Some(usual_file(file)?);
        }
        Ok(())
    }

    /// Initialises logging and reads the configuration, with these flags as overrides.
    pub(crate) fn layers(&self) -> Result<ConfigLayers, CommandError> {
        log::init(&self.log)?;
        let layers = self
            .config
            .as_ref()
            .map_or_else(|| Ok(ConfigLayers::without_file()), |file| ConfigLayers::read(file));
        Ok(layers?
            .flag("name", self.name.as_ref())
            .flag("state_dir", self.state_dir.as_ref())
            .flag("threads", self.threads))
    }
}

/// Returns the path of a configuration file in the working directory, for a command without --config.
pub(crate) fn usual_file(name: &str) -> Result<PathBuf, CommandError> {
    let text =
        || format!("there is no {name} in this folder; give --config FILE, or see `starling init --help`");
    Some(PathBuf::from(name)).filter(|file| file.exists()).ok_or_else(|| CommandError::usage(text()))
}
