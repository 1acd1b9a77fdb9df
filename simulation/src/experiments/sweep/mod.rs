//! Plans and runs parameter sweeps. [`Sweep::read`] expands a run file into trials, and [`run`] simulates them. Several
//! processes can share one output folder, and an interrupted sweep can be resumed.

mod claims;
pub mod clients;
mod custom_model;
mod data;
mod devices;
mod host;
mod origins;
mod peers;
mod plan;
mod queue;
pub(crate) mod result_summary;
mod runner;
mod scale_survey;
mod settings;
mod status;
mod stored_trial;
mod trial;
pub mod unlearning;

pub use data::{DataArg, DatasetCache, LoadedDataset, pretrained_source};
pub use devices::{DeviceArg, SelectedDevices};
pub use host::SiteCode;
pub use host::{BlackBoxModel, ProgressFactory, SweepHost, TrialProgress};
pub use plan::{IMPLIED_PARTITION, Seeds, Sweep, SweepAxis, Trial};
pub use runner::{SweepOutcome, check_complete, run};
pub use status::trial_status;

use crate::experiments::Notify;
use ::data::TableOptions;
use engine::cuda::Placement;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// Data, resources and output of a sweep.
#[derive(Debug, Clone)]
pub struct SweepOptions {
    /// Locations of the data sets.
    pub data: Vec<DataArg>,
    /// Settings for reading tabular data.
    pub table_keys: TableOptions,
    /// Number of procedural digits to generate when the run needs no data files.
    pub examples: u32,
    /// Command that serves a custom model.
    pub model: Option<String>,
    /// Number of processes started with that command. 0 starts one for each GPU if the model allows it, or else one.
    pub processes: u16,
    /// Total number of threads, at least 1.
    pub threads: usize,
    /// Device and precision for training built-in models.
    pub placement: Placement,
    /// Number of trials that run concurrently.
    pub parallel: u16,
    /// Time after which the sweep stops between two rounds.
    pub time_limit: Option<Duration>,
    /// Output folder.
    pub out: PathBuf,
    /// Minimum time between two checkpoints, in seconds.
    pub checkpoint: u64,
    /// Memory for client state, in MB. The rest is kept in files.
    pub state_memory: u64,
    /// Derives privacy noise from the seed. This is for tests and gives no privacy.
    pub reproducible_noise: bool,
    /// Names or numbers of the trials to run. An empty list selects all trials.
    pub only: Vec<String>,
    /// Suppresses progress output. Warnings are still reported.
    pub quiet: bool,
    /// Receives warnings and status messages.
    pub notify: Notify,
    /// Creates the progress display of each trial.
    pub progress: ProgressFactory,
}

impl SweepOptions {
    fn folder(&self, points: &[Trial], at: usize) -> PathBuf {
        trial_folder(&self.out, points, at)
    }
}

/// Returns the folder of the trial at index `at`. A single trial writes directly to `out`.
pub fn trial_folder(out: &Path, points: &[Trial], at: usize) -> PathBuf {
    if points.len() > 1 { out.join(&points[at].name) } else { out.to_owned() }
}
