//! Connects a sweep to this process: its signals, its terminal and the providers named on the command line.

use super::Args;
use crate::{life, progress::Board, worker::parent};
use experiments::{
    ExperimentError,
    sweep::{Respondent, SweepHost, TrialProgress},
};
use proto::{event::RunEvent, spec::RunSpec};
use std::os::unix::net::UnixStream;
use tokio_util::sync::CancellationToken;

impl SweepHost for Args {
    fn on_signal(&self, handler: Box<dyn FnOnce(&'static str) + Send>) -> Result<(), ExperimentError> {
        Ok(life::on_signal(handler)?)
    }

    fn parent_socket(&self) -> Result<Option<UnixStream>, ExperimentError> {
        Ok(parent::find(None, &CancellationToken::new())?.map(|parent| parent.line))
    }

    fn has_query_budget(&self) -> bool {
        self.asked.has_budget()
    }

    fn respondent(
        &self,
        run: &RunSpec,
        clients: usize,
        is_new: bool,
    ) -> Result<Option<Respondent>, ExperimentError> {
        Ok(self.asked.of_simulation(run, clients, is_new)?)
    }
}

/// Creates the progress bar of one trial.
pub(super) fn progress_bar(rounds: u64, quiet: bool) -> Box<dyn TrialProgress> {
    Box::new(Board::new(rounds, 0, !quiet))
}

impl TrialProgress for Board {
    fn resume(&self, committed: u64, quiet: bool) {
        Board::resume(self, committed, quiet);
    }

    fn event(&mut self, event: &RunEvent) {
        Board::event(self, event);
    }

    fn note(&self, text: &str) {
        Board::note(self, text);
    }

    fn finish(&self) {
        Board::finish(self);
    }
}
