//! Services that a sweep needs from the program that runs it: signals, progress display and model providers.

use causes::CommandError;
use engine::ScoreProvider;
use platform::channel::Socket;
use proto::event::RunEvent;
use spec::RunSpec;
use std::sync::Arc;

/// The program that runs a sweep.
pub trait SweepHost: Sync {
    /// Returns whether each trial is compared with training alone.
    fn compares(&self) -> bool {
        false
    }

    /// Compares a trial's model with another kind of model, and returns the result for the trial's summary.
    fn compare_other_model(
        &self,
        _setup: &crate::training::SimulationSetup,
        _comparison: &crate::cross_validation::Comparison,
    ) -> Option<serde_json::Value> {
        None
    }

    /// Returns one process for each site if the sweep simulates a code bundle. They may write below `folder`.
    fn site_code(&self, _run: &RunSpec, _folder: &std::path::Path) -> Result<Option<SiteCode>, CommandError> {
        Ok(None)
    }

    /// Returns the devices of custom and pretrained models.
    fn devices(&self) -> super::SelectedDevices {
        super::SelectedDevices::default()
    }

    /// Registers a handler for the first termination signal. The handler receives a description of the signal.
    fn on_signal(&self, handler: Box<dyn FnOnce(&'static str) + Send>) -> Result<(), CommandError>;

    /// Returns the socket to the parent process, if that process serves a custom model.
    fn parent_socket(&self) -> Result<Option<Socket>, CommandError>;

    /// Returns the number of threads that the user chose for the parent process. With 0, the process keeps its own.
    fn requested_threads(&self) -> usize {
        0
    }

    /// Returns true if queries to a black-box model are charged to a budget. Trials then run one at a time.
    fn has_query_budget(&self) -> bool;

    /// Returns the provider of the run's black-box model, or `None` if the run has no such model. `is_new` is true if no
    /// query of this trial has been charged yet.
    fn respondent(
        &self,
        run: &RunSpec,
        clients: usize,
        is_new: bool,
    ) -> Result<Option<BlackBoxModel>, CommandError>;
}

/// Progress display of one trial.
pub trait TrialProgress {
    /// Reports that the trial starts after `committed` rounds. With `quiet`, no message is shown.
    fn resume(&self, committed: u64, quiet: bool);

    /// Updates the display after an event of the run.
    fn event(&mut self, event: &RunEvent);

    /// Shows a message without disturbing the display.
    fn note(&self, text: &str);

    /// Removes the display.
    fn finish(&self);
}

/// Creates the progress display for a trial of `rounds` rounds. With `quiet`, the display is hidden.
pub type ProgressFactory = fn(rounds: u64, quiet: bool) -> Box<dyn TrialProgress>;

/// A black-box model and its version.
#[derive(Debug, Clone)]
pub struct BlackBoxModel {
    /// The model that answers queries.
    pub answers: Arc<dyn ScoreProvider>,
    /// Digest of a saved model, or the provider's name.
    pub version: String,
}

/// The processes that run a code bundle on each site's data.
#[derive(Debug)]
pub struct SiteCode {
    /// Each site's name, its command, and the folder for its model's state.
    pub sites: Vec<(String, training::objective::ProcessCommand, std::path::PathBuf)>,
    /// Identifies the code and the data.
    pub digest: String,
    /// The initial weights, unless the first site supplies them.
    pub weights: Option<std::sync::Arc<proto::model::InitialModelData>>,
}

impl SiteCode {
    /// The folder of a trial in which the sites' processes work. They start before the trial claims its folder.
    pub const FOLDER: &str = "site-outputs";
}
