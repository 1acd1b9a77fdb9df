//! Quarantines of workers, in all runs or in one.
//!
//! A run file can make an honest worker's updates fail validation, by its thresholds or its learning rate. Only an
//! operator's run in the project `default` with the default `[update_validation]` therefore quarantines a worker in
//! all runs.

use super::{Fleet, command::ActorCommand};
use crate::{
    aggregation::shared_run::SharedRun,
    machine::Event,
    store::{
        StoreError,
        audit::{AuditAction, AuditNote},
        audited,
    },
};
use platform::sync::lock;
use proto::v1::{CoordinatorMessage, Notice, coordinator_message::Body};
use spec::{UpdateValidationSpec, project::DEFAULT};

fn key(run: Option<&str>, worker: &str) -> String {
    run.map_or_else(|| worker.to_owned(), |run| format!("{run}/{worker}"))
}

impl Fleet {
    /// Returns the workers that are quarantined in all runs.
    pub(crate) fn quarantined(&self) -> Vec<String> {
        lock(&self.quarantined).iter().filter(|key| !key.contains('/')).cloned().collect()
    }

    /// Returns the workers whose updates a run rejects.
    pub(crate) fn quarantined_in(&self, run: &str) -> Vec<String> {
        let worker = |key: &String| match key.split_once('/') {
            Some((only, worker)) => (only == run).then(|| worker.to_owned()),
            None => Some(key.clone()),
        };
        lock(&self.quarantined).iter().filter_map(worker).collect()
    }

    /// Returns the runs that have their own quarantine of a worker.
    pub(crate) fn runs_quarantining(&self, worker: &str) -> Vec<String> {
        let keys = lock(&self.quarantined);
        let pairs = keys.iter().filter_map(|key| key.split_once('/'));
        pairs.filter(|(_, name)| *name == worker).map(|(run, _)| run.to_owned()).collect()
    }

    /// Quarantines a worker whose updates a run has rejected repeatedly. Call on a blocking thread.
    pub(crate) fn quarantine(&self, run: &SharedRun, worker: &str) -> Result<(), StoreError> {
        let owner = self.projects.owner(&run.id);
        // Allowed text match: the role in a stored identity.
        let is_shared = run.spec.vetting == UpdateValidationSpec::default()
            && owner.project == DEFAULT
            && !owner.submitter.starts_with("member ");
        let only = (!is_shared).then_some(run.id.as_str());
        let note = AuditNote::by_coordinator(AuditAction::Quarantined, worker);
        self.set_quarantine(only, worker, true, note)
    }

    /// Quarantines or releases a worker in one run or in all, and notifies the runs. Nothing changes unless `note` is
    /// stored too. Call on a blocking thread.
    pub(crate) fn set_quarantine(
        &self,
        only: Option<&str>,
        worker: &str,
        on: bool,
        mut note: AuditNote,
    ) -> Result<(), StoreError> {
        let changed = key(only, worker);
        if lock(&self.quarantined).contains(&changed) == on {
            return Ok(());
        }
        let scope = only.map_or_default(|run| format!(" in run {run}"));
        note.outcome.push_str(&scope);
        audited::set_quarantine_audited(&self.store, &changed, on, Some(note))?;
        if on {
            lock(&self.quarantined).insert(changed);
        } else {
            lock(&self.quarantined).remove(&changed);
        }
        let text = if on {
            format!(
                "quarantined{scope} after repeated rejections: updates are refused until an operator releases this worker"
            )
        } else {
            format!("released from quarantine{scope}")
        };
        self.send(worker, CoordinatorMessage { body: Some(Body::Notice(Notice { text })) });
        for run in only.map_or_else(|| self.runs(), |run| Vec::from_iter(self.run_by_id(run))) {
            let keys = [worker.to_owned(), key(Some(&run.shared.id), worker)];
            let on = keys.iter().any(|key| lock(&self.quarantined).contains(key));
            // A run's own task also calls this method, so waiting for its queue could deadlock.
            run.try_send(ActorCommand::Machine(Event::Quarantine { worker: worker.to_owned(), on }));
        }
        Ok(())
    }
}
