//! Client states that begin anew: after a restore the coordinator lacks rounds of which workers keep the state, and a
//! worker may lose its own for good.
//!
//! All workers begin with an empty state then, and so do the server's vectors that are means of such states: SCAFFOLD's
//! `c` stays the mean of all `c_i`, as it does in a new run. That is done while nobody trains, so that no update counts
//! that was made with a void state.

use super::{Shared, resume::ResumeError};
use crate::{
    machine::{Machine, Member, Phase},
    store::{RunRecord, Store},
};
use algorithms::Vectors;
use proto::event::RunEvent;
use std::sync::Arc;

/// A reset that was asked for.
#[derive(Debug, Default)]
pub(super) struct DueReset {
    /// Why, while it is due.
    reason: Option<String>,
    /// Whether the run goes on by itself after a pause that was made for it.
    resumes: bool,
    /// Whether one was done since the coordinator was started: a folder is put back only while it is stopped.
    is_done: bool,
}

impl DueReset {
    /// Whether the run is held for the reset alone, and not on an operator's word.
    pub(super) fn holds_run(&self) -> bool {
        self.resumes
    }

    /// Notes that the run is paused for the reset.
    pub(super) fn hold_run(&mut self) {
        self.resumes = true;
    }

    /// Ends the hold on the run; tells whether there was one.
    pub(super) fn release_run(&mut self) -> bool {
        std::mem::take(&mut self.resumes)
    }

    /// Whether a reset was asked for and is not done.
    pub(super) fn is_due(&self) -> bool {
        self.reason.is_some()
    }

    /// Asks for a reset as soon as nobody trains. `is_restored`: a worker knows more rounds than there are, of which one
    /// reset is enough.
    pub(super) fn want(&mut self, run: &Shared, reason: String, is_restored: bool) {
        if check_reset(run).is_ok() && !(is_restored && self.is_done) {
            self.reason = Some(reason);
        }
    }

    /// The record after the reset that is due, if one is, and the event that tells of it.
    pub(super) async fn apply(
        &mut self,
        store: &Arc<Store>,
        record: RunRecord,
    ) -> Result<(RunRecord, Option<RunEvent>), ResumeError> {
        let Some(reason) = self.reason.take() else { return Ok((record, None)) };
        let record = with_empty_states(store, &record).await?;
        self.is_done = true;
        let event = RunEvent::StatesReset { round: record.round, reason };
        Ok((record, Some(event)))
    }
}

/// Refuses to reset client states where there are none, or where a promise depends on who was counted when.
pub(crate) fn check_reset(run: &Shared) -> Result<(), ResumeError> {
    if !run.spec.has_client_state(run.algorithm.as_ref()) {
        return Err(ResumeError::NoStates);
    }
    if run.spec.privacy.is_some() { Err(ResumeError::PrivateStates) } else { Ok(()) }
}

/// The record with which every worker begins with an empty client state.
async fn with_empty_states(store: &Arc<Store>, record: &RunRecord) -> Result<RunRecord, ResumeError> {
    let store = Arc::clone(store);
    let mut record = record.clone();
    let reset = move || -> Result<RunRecord, String> {
        let algorithm = record.laid_out().map_err(|error| error.to_string())?;
        let length = record.length as usize;
        let empty = |name: &&'static str| {
            let values = vec![algorithm.initial(name); algorithm.length_of(name, length)];
            ((*name).to_owned(), Arc::new(values))
        };
        if record.has_model() {
            let anew: Vectors = algorithm.mirrored().iter().map(empty).collect();
            record.vectors.extend(store.blobs().put_all(&anew).map_err(|error| error.to_string())?);
        }
        record.void_client_states();
        Ok(record)
    };
    let reset = tokio::task::spawn_blocking(reset).await.map_err(|error| error.to_string());
    reset.flatten().map_err(ResumeError::Damaged)
}

/// Whether no worker makes an update.
pub(super) fn is_quiet(machine: &Machine) -> bool {
    if machine.rules().secure && machine.opening().is_some() {
        // Workers mask one update for a round, and would not make another one.
        return false;
    }
    let trains =
        |(worker, member): (&String, &Member)| *member == Member::Training && machine.is_connected(worker);
    match machine.phase() {
        Phase::Waiting | Phase::Paused => true,
        Phase::Training => !machine.cohort().iter().any(trains),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::{Event, Opening, Restored, Rules};
    use proto::spec::RunSpec;

    #[test]
    fn a_secure_round_that_was_paused_is_finished_before_states_begin_anew() {
        let is_quiet_with = |rest: &str| {
            let text = "name='r'\nrounds=3\n[model]\nkind='flat'\nparameters=4\n[data]\nname='none'\n";
            let spec = RunSpec::from_toml(&format!("{text}{rest}")).unwrap();
            let cohort = ["a", "b", "c"].map(str::to_owned).to_vec();
            let opening = Some(Opening { round: 0, cohort, secret: None });
            let restored = Restored { paused: true, opening, ..Restored::default() };
            let mut machine = Machine::new(Rules::from(&spec), restored);
            machine.handle(Event::Start, 0);
            is_quiet(&machine)
        };
        assert_eq!(["", "[secure]\n"].map(is_quiet_with), [true, false]);
    }
}
