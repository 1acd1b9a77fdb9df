//! The alerts of a run: workers that are shut out, missing or busy, missing metrics and overlapping shards.
//!
//! The current alerts are part of the run's status. Each is also written to the event log, but only when it arises, so
//! that a lasting condition does not add a line to every round. Alerts about a worker's jobs derive from events that
//! have passed redaction, and therefore never reveal a secret cohort.

use super::stalls::{StallTracker, missing_alerts};
use crate::{
    aggregation::shared_run::SharedRun,
    fleet::busy_workers::PendingJobs,
    machine::RoundMachine,
    projects::ProjectRegistry,
    run::{
        joining::{approvals::RunApprovals, shards::ShardRegistry},
        lifecycle::reset::check_reset,
    },
    store::RunRecord,
};
use causes::{Cause, Code};
use proto::{
    alert::AlertKind,
    event::RunEvent,
    v1::{DeclineReason, RunAlert},
};
use std::collections::{BTreeMap, BTreeSet};

/// The most alerts of one kind that are listed. One more alert counts the rest.
const LISTED: usize = 20;

/// The parts of a run from which its alerts are derived.
pub(crate) struct AlertSources<'a> {
    pub(crate) record: &'a RunRecord,
    pub(crate) machine: &'a RoundMachine,
    pub(crate) approvals: &'a RunApprovals,
    pub(crate) shards: &'a ShardRegistry,
    pub(crate) jobs: &'a PendingJobs,
    /// Connected workers that cannot take part, and why.
    pub(crate) ineligible: &'a BTreeMap<String, String>,
    pub(crate) hides_cohort: bool,
    /// Whether a worker is connected, even if it has not joined the run, or was refused for its version.
    pub(crate) is_reachable: &'a dyn Fn(&str) -> bool,
    pub(crate) projects: &'a ProjectRegistry,
}

/// Collects a run's alerts and decides which of them are new.
#[derive(Debug, Default)]
pub(crate) struct AlertBoard {
    /// Workers that have declined a round and have neither reconnected nor had an update accepted since.
    declined: BTreeMap<String, (RunAlert, Option<Cause>)>,
    /// Why the coordinator could not build the initial model.
    pub(crate) model: Option<RunAlert>,
    /// The gaps in the latest central evaluation.
    pub(crate) central: Option<RunAlert>,
    /// The gaps in the latest federated evaluation.
    pub(crate) federated: Vec<RunAlert>,
    /// The workers that leave out or truncate records.
    records: BTreeMap<String, RunAlert>,
    pub(crate) stalls: StallTracker,
    current: Vec<RunAlert>,
    /// The kind, worker and other run of the alerts that need no further event.
    logged: BTreeSet<(String, String, String)>,
}

impl AlertBoard {
    pub(crate) fn new(record: &RunRecord) -> Self {
        let current = if record.has_ended() { record.alerts.clone() } else { Vec::new() };
        // A run that has opened a round has logged these, and must not repeat them after each restart or takeover.
        let logged = permanent(record).iter().filter(|_| !record.members.is_empty()).map(identity).collect();
        Self { current, logged, ..Self::default() }
    }

    pub(crate) fn current(&self) -> &[RunAlert] {
        &self.current
    }

    /// Returns the cause of an alert that follows from a decline.
    pub(super) fn cause(&self, alert: &RunAlert) -> Option<&Cause> {
        self.declined.get(&alert.worker).filter(|(known, _)| known == alert)?.1.as_ref()
    }

    /// Keeps a worker's report, unless the run is of a kind in which workers send none.
    pub(crate) fn note_records(
        &mut self,
        run: &SharedRun,
        worker: &str,
        losses: Option<summary::RecordLosses>,
    ) {
        let is_expected = !run.plan.pipeline().hides_site_metrics() && run.spec.cohort.selects(worker);
        if let Some(detail) = losses.filter(|_| is_expected).and_then(|losses| losses.describe(worker)) {
            let remedy = "check `model.max_tokens`, or ask its owner to run `starling preview`";
            self.records.insert(
                worker.to_owned(),
                RunAlert::new(AlertKind::RecordsIncomplete, worker, detail, remedy),
            );
        }
    }

    /// Ends the alert about a worker's decline, because the worker is asked again. Returns whether it had declined.
    pub(crate) fn clear_decline(&mut self, worker: &str) -> bool {
        self.declined.remove(worker).is_some()
    }

    /// Follows the run's event log.
    pub(crate) fn observe(&mut self, event: &RunEvent, run: &SharedRun, has_model: bool) {
        self.stalls.observe(event);
        match event {
            // A worker that declines to describe its data or to supply initial weights may still train, and a failed
            // transfer is retried in the next round.
            RunEvent::WorkerDeclined { worker, reason, detail, cause, .. }
                if has_model && reason != DeclineReason::Transfer.label() =>
            {
                let alert = decline_alert(run, worker, detail, cause.as_ref().and_then(Cause::code));
                self.declined.insert(worker.clone(), (printable(alert), cause.clone()));
            }
            RunEvent::UpdateApplied { worker, .. } | RunEvent::UpdateBuffered { worker, .. } => {
                self.declined.remove(worker);
            }
            RunEvent::StatesReset { .. } => self.declined.clear(),
            // These events already state what the alert would.
            RunEvent::Quarantined { worker, .. } | RunEvent::RunRefused { worker, .. } => {
                self.logged.insert(identity(&RunAlert::new(AlertKind::WorkerExcluded, worker, "", "")));
            }
            _ => {}
        }
    }

    /// Recomputes the alerts, and returns the events for those that are new. An ended run keeps only the alerts that
    /// qualify its results.
    pub(crate) fn refresh(&mut self, sources: &AlertSources<'_>) -> Vec<RunEvent> {
        if sources.record.has_ended() {
            self.declined.clear();
            self.current.retain(|alert| {
                alert.is(AlertKind::MetricMissing)
                    || alert.is(AlertKind::ShardConflict)
                    || alert.is(AlertKind::DataMismatch)
                    || alert.is(AlertKind::RecordsIncomplete)
                    || alert.is(AlertKind::CodeMismatch)
            });
            return Vec::new();
        }
        let missing = self.central.iter().chain(&self.federated).cloned();
        let mut disconnected = missing_alerts(sources.machine, sources.hides_cohort, LISTED);
        disconnected.retain(|alert| !(sources.is_reachable)(&alert.worker));
        self.current = [
            limited(
                AlertKind::ModelUnavailable,
                self.model.iter().filter(|_| !sources.record.has_model()).cloned(),
            ),
            limited(AlertKind::WorkerExcluded, self.excluded_workers(sources)),
            disconnected,
            limited(AlertKind::WorkerBusy, busy_workers(sources)),
            limited(AlertKind::ShardConflict, sources.shards.alerts()),
            limited(AlertKind::MetricMissing, missing),
            limited(AlertKind::RecordsIncomplete, self.records.values().cloned()),
            permanent(sources.record),
        ]
        .concat();
        let current: BTreeSet<_> = self.current.iter().map(identity).collect();
        let new = self.current.iter().filter(|alert| !self.logged.contains(&identity(alert)));
        let events = new
            .map(|alert| RunEvent::Alert { alert: alert.clone(), cause: self.cause(alert).cloned() })
            .collect();
        // Runs that share a worker wait for each other in every round, so that is logged only once.
        self.logged.retain(|(kind, ..)| kind == AlertKind::WorkerBusy.label());
        self.logged.extend(current);
        events
    }

    /// Returns one alert for each worker that is shut out.
    fn excluded_workers(&self, sources: &AlertSources<'_>) -> impl Iterator<Item = RunAlert> {
        let AlertSources { machine, approvals, ineligible, .. } = sources;
        let quarantined = machine.quarantined().map(|worker| {
            let remedy = format!("`starling worker release {worker}` readmits it");
            exclusion(worker, "it is quarantined after repeated invalid updates", remedy)
        });
        let refused = approvals
            .refusals()
            .map(|(worker, why)| exclusion(worker, &why.text, "it joins when its site accepts the run"));
        let ineligible = ineligible
            .iter()
            .map(|(worker, why)| exclusion(worker, why, "it joins when it reconnects with this corrected"));
        let mut seen = BTreeSet::new();
        let all = quarantined
            .chain(refused)
            .chain(ineligible)
            .chain(self.declined.values().map(|(alert, _)| alert.clone()));
        all.filter(move |alert| seen.insert(alert.worker.clone()))
    }
}

/// Returns the alerts that cannot be derived again, and are therefore stored while the run is active.
pub(crate) fn permanent(record: &RunRecord) -> Vec<RunAlert> {
    let kinds = [AlertKind::DataMismatch, AlertKind::AnalysisPaused, AlertKind::CodeMismatch];
    let is_stored = |alert: &&RunAlert| kinds.iter().any(|kind| alert.is(*kind));
    record.alerts.iter().filter(is_stored).cloned().collect()
}

/// Keeps the reason why an analysis has paused itself in its record, until it is resumed.
pub(crate) fn track_pause(record: &mut RunRecord, machine: &mut RoundMachine) {
    if let Some(reason) = machine.take_pause_reason() {
        let remedy = format!(
            "the analysis is paused; after the fix, `starling run resume {}` reuses the answers that were charged",
            record.id
        );
        record.alerts.push(RunAlert::new(
            AlertKind::AnalysisPaused,
            "",
            reason.replace(char::is_control, " "),
            remedy,
        ));
    } else if !machine.is_paused() {
        record.alerts.retain(|alert| !alert.is(AlertKind::AnalysisPaused));
    }
}

fn identity(alert: &RunAlert) -> (String, String, String) {
    // Several different alerts may concern the whole run.
    let subject =
        [&alert.worker, &alert.remedy].into_iter().find(|text| !text.is_empty()).unwrap_or(&alert.detail);
    (alert.kind.clone(), subject.clone(), alert.other_run.clone())
}

fn exclusion(worker: &str, cause: &str, remedy: impl Into<String>) -> RunAlert {
    RunAlert::new(
        AlertKind::WorkerExcluded,
        worker,
        format!("worker `{worker}` is shut out: {cause}"),
        remedy,
    )
}

fn decline_alert(run: &SharedRun, worker: &str, detail: &str, code: Option<Code>) -> RunAlert {
    if !matches!(code, Some(Code::ClientStateLost | Code::ClientStateNotResettable)) {
        let remedy = if code == Some(Code::SignatureNeeded) {
            "it rejoins after `starling run sign`; if the run has failed by then, also use `starling run resume`"
        } else if code == Some(Code::SiteDiskFull) || crate::system::disk::is_full(detail) {
            "its owner must free disk space, and it then continues by itself; if the run has stopped by then, use `starling \
             run resume`"
        } else if run.plan.pipeline().is_analysis() {
            "this concerns only this run, and the worker still serves others; fix the cause in the run file or at the site"
        } else {
            "this concerns only this run; submit a corrected run file, or have the site owner fix the cause and restart \
             the worker, which then rejoins"
        };
        return exclusion(worker, &format!("it declined its last round ({detail})"), remedy);
    }
    let id = &run.id;
    let alternative = if check_reset(run).is_ok() {
        format!(
            "reset the state of all workers with `starling run pause {id}` and `starling run resume {id} \
             --reset-client-state`"
        )
    } else {
        format!("start a new run with `starling run submit FILE --from {id}`")
    };
    exclusion(
        worker,
        "its client state is lost",
        format!("restore only `runs/` in its `state_dir`, or {alternative}"),
    )
}

fn busy_workers(sources: &AlertSources<'_>) -> impl Iterator<Item = RunAlert> {
    let waiting = sources.jobs.busy().filter(|(worker, _)| sources.machine.is_waiting_for(worker));
    waiting.map(|(worker, other)| {
        if sources.projects.owner(other).project != sources.projects.owner(&sources.record.id).project {
            let detail =
                format!("waiting for worker `{worker}`, which is busy with a run of another project");
            return RunAlert::new(
                AlertKind::WorkerBusy,
                worker,
                detail,
                "runs take turns, so no action is needed",
            );
        }
        let detail = format!("waiting for worker `{worker}`, which is busy with run {other}");
        let remedy = format!("a worker runs one job at a time, and `starling run pause {other}` frees it");
        RunAlert { other_run: other.clone(), ..RunAlert::new(AlertKind::WorkerBusy, worker, detail, remedy) }
    })
}

/// Removes control characters, because workers supply parts of the text.
fn printable(alert: RunAlert) -> RunAlert {
    RunAlert { detail: alert.detail.replace(char::is_control, " "), ..alert }
}

/// Keeps the first alerts and counts the rest.
fn limited(kind: AlertKind, mut alerts: impl Iterator<Item = RunAlert>) -> Vec<RunAlert> {
    let mut listed: Vec<RunAlert> = alerts.by_ref().take(LISTED).map(printable).collect();
    let more = alerts.count();
    if more > 0 {
        let detail = format!("and {more} more alerts of the kind `{}`", kind.label());
        listed.push(RunAlert::new(kind, "", detail, "they are listed as the others are resolved"));
    }
    listed
}

/// Adds a missing model, and the busy and excluded workers, to the one-line `reason` of a run's summary.
pub(super) fn extend_reason(reason: String, alerts: &[RunAlert]) -> String {
    let [model, busy] = [AlertKind::ModelUnavailable, AlertKind::WorkerBusy]
        .map(|kind| alerts.iter().find(|alert| alert.is(kind)).map(|alert| alert.detail.clone()));
    let excluded: Vec<&str> = alerts
        .iter()
        .filter(|alert| alert.is(AlertKind::WorkerExcluded))
        .map(|alert| if alert.worker.is_empty() { "and others" } else { alert.worker.as_str() })
        .collect();
    let excluded = (!excluded.is_empty()).then(|| format!("shut out: {}", excluded.join(", ")));
    let parts = [model, Some(reason).filter(|reason| !reason.is_empty()), busy, excluded];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_is_cut_and_text_from_workers_cannot_control_a_terminal() {
        let all = (0..LISTED + 3).map(|index| exclusion(&format!("w{index}"), "no\u{1b}[2J\n", ""));
        let alerts = limited(AlertKind::WorkerExcluded, all);
        assert_eq!(alerts[0].detail, "worker `w0` is shut out: no [2J ");
        assert!(alerts.len() == LISTED + 1 && alerts[LISTED].detail.starts_with("and 3 more"), "{alerts:?}");
        let reason = extend_reason("paused".to_owned(), &alerts);
        assert!(
            reason.starts_with("paused; shut out: w0, w1") && reason.ends_with("w19, and others"),
            "{reason}"
        );
    }
}
