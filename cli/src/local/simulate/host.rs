//! Connects a sweep to this process: its signals, its terminal and the providers named on the command line.

use super::SimulateArgs;
use crate::{
    runtime::{lifecycle, parent},
    terminal::progress::ProgressDisplay,
};
use causes::CommandError;
use platform::channel::Socket;
use proto::event::RunEvent;
use simulation::experiments::sweep::{BlackBoxModel, SweepHost, TrialProgress};
use spec::RunSpec;
use tokio_util::sync::CancellationToken;

impl SweepHost for SimulateArgs {
    fn compares(&self) -> bool {
        self.compare
    }

    fn compare_other_model(
        &self,
        setup: &simulation::training::SimulationSetup,
        comparison: &simulation::cross_validation::Comparison,
    ) -> Option<serde_json::Value> {
        Some(serde_json::json!(super::other_model::OtherModel::trees(self, setup, comparison)?))
    }

    fn site_code(
        &self,
        run: &RunSpec,
        folder: &std::path::Path,
    ) -> Result<Option<simulation::experiments::sweep::SiteCode>, CommandError> {
        self.packed.get().map(|code| code.processes(run, folder)).transpose()
    }

    fn devices(&self) -> simulation::experiments::sweep::SelectedDevices {
        self.selected.get().map_or_default(|selected| (**selected).clone())
    }

    fn on_signal(&self, handler: Box<dyn FnOnce(&'static str) + Send>) -> Result<(), CommandError> {
        lifecycle::on_signal(handler)
    }

    fn parent_socket(&self) -> Result<Option<Socket>, CommandError> {
        Ok(parent::find(None, &CancellationToken::new())?.map(|parent| parent.line))
    }

    fn requested_threads(&self) -> usize {
        self.threads
    }

    fn has_query_budget(&self) -> bool {
        self.asked.has_budget()
    }

    fn respondent(
        &self,
        run: &RunSpec,
        clients: usize,
        is_new: bool,
    ) -> Result<Option<BlackBoxModel>, CommandError> {
        self.asked.for_simulation(run, clients, is_new)
    }
}

/// Creates the progress bar of one trial.
pub(super) fn progress_bar(rounds: u64, quiet: bool) -> Box<dyn TrialProgress> {
    Box::new(ProgressDisplay::new(rounds, 0, !quiet))
}

impl TrialProgress for ProgressDisplay {
    fn resume(&self, committed: u64, quiet: bool) {
        ProgressDisplay::resume(self, committed, quiet);
    }

    fn event(&mut self, event: &RunEvent) {
        ProgressDisplay::event(self, event);
    }

    fn note(&self, text: &str) {
        ProgressDisplay::note(self, text);
    }

    fn finish(&self) {
        ProgressDisplay::finish(self);
    }
}
