//! The status of a run that is shown to operators: its summary, worker progress and rejection counts.

use super::alerts::extend_reason;
use crate::{
    Clock,
    fleet::command::RoundStatus,
    machine::{RoundMachine, RunPhase},
    run::{joining::approvals::RunApprovals, status},
    store::{RunRecord, Store},
};
use proto::{
    event::RunEvent,
    v1::{Progress, RunAlert, RunDetail, RunState, RunSummary},
};
use std::collections::BTreeMap;
use tokio::sync::watch;

/// The number of workers above which the status is refreshed periodically, instead of after every event.
const MANY_WORKERS: usize = 256;
const REFRESH_MS: u64 = 200;

/// The status for operator commands and the dashboard. It never affects training.
#[derive(Debug)]
pub(crate) struct RunDisplay {
    summary: watch::Sender<RunSummary>,
    alerts: watch::Sender<Vec<RunAlert>>,
    /// Each worker's latest progress report, formatted for display.
    progress: BTreeMap<String, String>,
    /// Connected workers that cannot take part, and why.
    unfit: BTreeMap<String, String>,
    /// The number of rejected updates by reason, since the coordinator started.
    rejections: BTreeMap<String, u64>,
    /// The start time of the latest commit, on the coordinator's clock.
    commit_began: u64,
    commit_seconds: Option<f64>,
    /// The number of void rounds since the coordinator started. `None` unless the run is secure.
    void_rounds: Option<u64>,
    open: OpenUpdates,
    /// The time before which a coordinator with many workers does not refresh the status again.
    refresh_at: u64,
    /// Why a private run may not open its next round, apart from approvals.
    pub(crate) privacy_hold: Option<String>,
    /// Names the workers that the open round or the key exchange waits for.
    pub(crate) stall: Option<String>,
}

/// The workers with an accepted update in the open round. If the round is void, these updates do not count.
#[derive(Debug, Default)]
struct OpenUpdates(Vec<String>);

impl OpenUpdates {
    /// Processes an event. Returns the workers whose updates it voids.
    fn follow(&mut self, event: &RunEvent) -> Vec<String> {
        match event {
            RunEvent::UpdateApplied { worker, .. } => self.0.push(worker.clone()),
            RunEvent::RoundVoid { .. } => return std::mem::take(&mut self.0),
            RunEvent::RoundCommitted { .. } => self.0.clear(),
            _ => {}
        }
        Vec::new()
    }
}

impl RunDisplay {
    /// Creates the initial status of a run.
    pub(crate) fn new(record: &RunRecord, machine: &RoundMachine) -> Self {
        let unfit = BTreeMap::new();
        let summary = watch::Sender::new(status::summary(record, machine, &unfit));
        Self {
            summary,
            alerts: watch::Sender::new(record.alerts.clone()),
            progress: BTreeMap::new(),
            unfit,
            rejections: BTreeMap::new(),
            commit_began: 0,
            commit_seconds: None,
            void_rounds: record.spec.secure.map(|_| 0),
            open: OpenUpdates::default(),
            refresh_at: 0,
            privacy_hold: None,
            stall: None,
        }
    }

    /// Returns the latest summary.
    pub(crate) fn summary(&self) -> RunSummary {
        self.summary.borrow().clone()
    }

    /// Subscribes to changes of the summary.
    pub(crate) fn subscribe(&self) -> watch::Receiver<RunSummary> {
        self.summary.subscribe()
    }

    /// Subscribes to changes of the alerts.
    pub(crate) fn subscribe_to_alerts(&self) -> watch::Receiver<Vec<RunAlert>> {
        self.alerts.subscribe()
    }

    /// Returns the time until which a refresh must wait, if it must. A refresh may visit every worker, so one for each
    /// worker's event would take quadratic time.
    pub(crate) fn postponed_until(&self, workers: usize, now: u64) -> Option<u64> {
        (workers > MANY_WORKERS && now < self.refresh_at).then_some(self.refresh_at)
    }

    /// Starts the interval until the next refresh.
    pub(crate) fn mark_refreshed(&mut self, now: u64) {
        self.refresh_at = now + REFRESH_MS;
    }

    /// Makes the next refresh happen at once.
    pub(crate) fn expire(&mut self) {
        self.refresh_at = 0;
    }

    /// Recomputes the summary, and notifies subscribers if it has changed.
    pub(crate) fn refresh(
        &self,
        record: &RunRecord,
        machine: &RoundMachine,
        approvals: &RunApprovals,
        alerts: &[RunAlert],
    ) {
        self.alerts.send_replace(alerts.to_vec());
        let mut summary = status::summary(record, machine, &self.unfit);
        if !record.has_ended() {
            if let Some(stall) = &self.stall
                && (summary.reason.is_empty() || summary.state() == RunState::Waiting)
            {
                summary.reason.clone_from(stall);
            }
            let is_held = machine.awaits_approvals() && *machine.phase() == RunPhase::Waiting;
            let reason = match self.privacy_hold.clone().filter(|_| is_held) {
                Some(hold) => approvals.explain(hold, false),
                None => approvals.explain(summary.reason, is_held),
            };
            summary.reason = extend_reason(reason, alerts);
        }
        self.summary.send_if_modified(|old| {
            let changed = *old != summary;
            *old = summary;
            changed
        });
    }

    /// Records why a connected worker cannot take part, or clears the entry if `why` is `None`.
    pub(crate) fn note_ineligible(&mut self, worker: &str, why: Option<String>) {
        match why {
            Some(why) => drop(self.unfit.insert(worker.to_owned(), why)),
            None => drop(self.unfit.remove(worker)),
        }
    }

    /// Returns the connected workers that cannot take part, and why.
    pub(crate) fn ineligible(&self) -> &BTreeMap<String, String> {
        &self.unfit
    }

    /// Replaces the list of connected workers that cannot take part.
    pub(crate) fn set_ineligible(&mut self, unfit: BTreeMap<String, String>) {
        self.unfit = unfit;
    }

    /// Records a worker's progress.
    pub(crate) fn note_progress(&mut self, worker: &str, progress: &Progress) {
        if progress.phase() != proto::v1::Phase::Evaluating {
            self.progress.insert(worker.to_owned(), status::progress(progress));
        }
    }

    /// Clears all progress reports at the end of a round.
    pub(crate) fn forget_progress(&mut self) {
        self.progress.clear();
    }

    /// Counts the event if it is a rejection or a void round. Returns the workers whose updates it voids.
    pub(crate) fn count(&mut self, event: &RunEvent) -> Vec<String> {
        match event {
            RunEvent::UpdateRejected { reason, .. } => {
                *self.rejections.entry(reason.clone()).or_default() += 1;
            }
            RunEvent::RoundVoid { .. } => *self.void_rounds.get_or_insert_default() += 1,
            _ => {}
        }
        self.open.follow(event)
    }

    /// Records the start of a commit.
    pub(crate) fn begin_commit(&mut self, now: u64) {
        self.commit_began = now;
    }

    /// Records the end of a commit.
    pub(crate) fn end_commit(&mut self, now: u64) {
        self.commit_seconds = Some(now.saturating_sub(self.commit_began) as f64 / 1_000.0);
    }

    /// Returns the full status for operators. If `hidden`, the cohort is left out.
    pub(crate) fn detail(
        &self,
        record: &RunRecord,
        machine: &RoundMachine,
        store: &Store,
        hidden: bool,
    ) -> RunDetail {
        let metrics = store.metrics(&record.id).unwrap_or_else(|error| {
            tracing::error!(%error, "metrics cannot be read");
            Vec::new()
        });
        let mut detail =
            status::detail(self.summary(), record, machine, &metrics, &self.progress, &self.rejections);
        if record.spec.evaluation.federated {
            crate::store::evaluations::attach(store, &record.id, &metrics, &mut detail.metrics);
        }
        detail.alerts.clone_from(&self.alerts.borrow());
        if hidden {
            detail.cohort.clear();
        }
        detail
    }

    /// Returns the current round's status for the dashboard. If `hidden`, the cohort's names are left out.
    pub(crate) fn round_status(&self, machine: &RoundMachine, clock: Clock, hidden: bool) -> RoundStatus {
        RoundStatus {
            cohort: status::cohort(machine, &self.progress, clock, hidden),
            rejections: self.rejections.clone(),
            commit_seconds: self.commit_seconds,
            void_rounds: self.void_rounds,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::digest::Digest;

    #[test]
    fn updates_of_a_void_round_are_removed_from_the_display() {
        let applied = |worker: &str| RunEvent::UpdateApplied {
            round: 3,
            worker: worker.to_owned(),
            examples: 1,
            train_loss: None,
            seconds: 0.0,
        };
        let void = RunEvent::RoundVoid { round: 3, reason: "w2 is gone".to_owned() };
        let committed =
            RunEvent::RoundCommitted { round: 3, participants: 0, model_digest: Digest::hash_vector(&[0.0]) };
        let mut open = OpenUpdates::default();
        let taken =
            [applied("w1"), applied("w2"), void.clone(), committed.clone(), applied("w1"), committed, void]
                .map(|event| open.follow(&event));
        assert_eq!(taken.map(|workers| workers.join(" ")), ["", "", "w1 w2", "", "", "", ""]);
    }
}
