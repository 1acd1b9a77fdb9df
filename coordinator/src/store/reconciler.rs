//! Holds private runs back after a restore, until every known site has reported the releases that it saw.
//!
//! Any one site may be the only one that took part in a lost run, so the ledgers are complete only when all have reported.
//! The wait survives restarts. An operator can end it, which the audit log records.

use super::audit::{AuditAction, AuditNote};
use crate::store::{
    Store, StoreError, begin_incarnation, last_seen, read_origin, run_number, save_reconciliation,
};
use platform::sync::lock;
use proto::v1::Reconciliation;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
};

/// The most sites that a one-line message names.
const NAMED: usize = 10;
/// Progress is saved in this many steps, because each save writes the list of all sites.
const STEPS: usize = 64;
const NOT_REPORTED: &str = "it has not reported; start its worker with this coordinator's address";

/// How much of its past a site's report covers.
#[derive(Debug)]
pub(crate) enum ReportCoverage {
    /// The report has not arrived yet.
    Awaited,
    /// The whole report has arrived.
    Reported {
        /// The run before which an earlier release of the worker may have forgotten others.
        since: Option<String>,
        /// The runs of which an earlier release of the worker may not have saved the last rounds.
        lower_bounds: Vec<String>,
    },
    /// The report cannot be used in full, for this reason.
    Failed(String),
}

/// What a reconciliation waits for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingReports {
    cause: String,
    /// The highest run number in the copy.
    last_run: u64,
    /// The runs that had not ended in the copy.
    active: BTreeSet<String>,
    /// The sites whose complete report is missing, with the reason.
    awaited: BTreeMap<String, String>,
    reported: BTreeSet<String>,
    /// Reported runs that could not be charged, with the reason.
    uncharged: BTreeMap<String, String>,
}

impl PendingReports {
    fn record(&mut self, site: &str, coverage: &ReportCoverage) {
        if self.reported.contains(site) {
            return;
        }
        if let Some(gap) = self.gap(coverage) {
            self.awaited.insert(site.to_owned(), gap);
        } else {
            self.awaited.remove(site);
            self.reported.insert(site.to_owned());
        }
    }

    /// Returns why a report may lack releases that were made after the copy.
    fn gap(&self, coverage: &ReportCoverage) -> Option<String> {
        let is_known = |run: &String| run_number(run) <= self.last_run;
        // Workers forget the least recently seen run first, so they have forgotten nothing after one that they remember.
        let precedes_copy = |run: &String| is_known(run) && !self.active.contains(run);
        match coverage {
ReportCoverage::Awaited => Some(NOT_REPORTED.to_owned()),
ReportCoverage::Reported { since: Some(run), .. } if !precedes_copy(run) => {
Some("an earlier release of its worker may have forgotten runs that followed the copy".to_owned())
}
ReportCoverage::Reported { lower_bounds, .. } => lower_bounds.iter().find(|run| !precedes_copy(run)).map(|run| {
format!("an earlier release of its worker may not have saved the last rounds of `{run}`, so the ledger may lack their releases")
}),
ReportCoverage::Failed(why) => Some(why.clone()),
        }
    }

    /// Returns the share of sites that have reported, from 0 to [`STEPS`].
    fn progress(&self) -> usize {
        self.reported.len() * STEPS / (self.reported.len() + self.awaited.len()).max(1)
    }

    /// A copy that knows no site waits for the first one.
    fn is_complete(&self) -> bool {
        self.awaited.is_empty() && self.uncharged.is_empty() && !self.reported.is_empty()
    }

    /// Names what is missing, with at most `most` sites and runs.
    fn missing(&self, most: usize) -> String {
        let list = |what: &str, names: &BTreeMap<String, String>| {
            let named: Vec<&str> = names.keys().take(most).map(String::as_str).collect();
            let more = if names.len() > most { " and others" } else { "" };
            (!named.is_empty()).then(|| format!("{what} {}{more}", named.join(", ")))
        };
        let parts = [list("no complete report from", &self.awaited), list("no charge for", &self.uncharged)];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        if parts.is_empty() { "no site has reported".to_owned() } else { parts.join("; ") }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Nothing suggests a restore. Reports are still tracked, because a later one may reveal it.
    Undetected,
    Pending,
    /// The ledgers were reconciled or overridden. Late reports are charged without holding runs back again.
    Over,
}

#[derive(Debug)]
struct ReconcilerState {
    stage: Stage,
    reports: PendingReports,
}

/// The state of reconciliation that all sessions and runs share. Methods that change it write to the store.
#[derive(Debug)]
pub(crate) struct LedgerReconciler {
    store: Arc<Store>,
    incarnation: u64,
    state: Mutex<ReconcilerState>,
}

impl LedgerReconciler {
    /// Starts an incarnation of the coordinator, and a reconciliation if the store is a copy. A relay has no ledgers.
    pub(crate) fn open(store: Arc<Store>, is_relay: bool) -> Result<Self, StoreError> {
        let (origin, runs) = (read_origin(&store)?, store.runs()?);
        let mut sites: BTreeSet<String> = last_seen(&store)?.into_keys().collect();
        // Workers are listed with a delay, and forgotten after a long absence.
        let lists_none = sites.is_empty();
        let relevant = runs.iter().filter(|run| lists_none || run.spec.pipeline().is_private());
        sites.extend(relevant.flat_map(|run| run.members.iter().cloned()));
        for revoked in store.access().former_workers()? {
            sites.remove(&revoked);
        }
        let is_pending = !is_relay && (origin.copy.is_some() || origin.pending.is_some());
        let mut reports = origin.pending.unwrap_or_else(|| PendingReports {
            last_run: origin.last_run,
            active: runs.iter().filter(|run| !run.has_ended()).map(|run| run.id.clone()).collect(),
            ..PendingReports::default()
        });
        if let Some(cause) = origin.copy {
            cause.clone_into(&mut reports.cause);
            sites.append(&mut reports.reported);
        }
        for site in &sites {
            reports.record(site, &ReportCoverage::Awaited);
        }
        save_reconciliation(&store, is_pending.then_some(&reports), None)?;
        let incarnation = begin_incarnation(&store, &runs)?;
        let stage = if is_pending { Stage::Pending } else { Stage::Undetected };
        let reconciler = Self { store, incarnation, state: Mutex::new(ReconcilerState { stage, reports }) };
        if let Some(reason) = reconciler.reason_to_wait() {
            tracing::warn!("{reason}");
        }
        Ok(reconciler)
    }

    fn state(&self) -> MutexGuard<'_, ReconcilerState> {
        lock(&self.state)
    }

    /// Returns the random id of this start of the coordinator.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns why private runs must wait, if they must.
    pub(crate) fn reason_to_wait(&self) -> Option<String> {
        let state = self.state();
        (state.stage == Stage::Pending).then(|| {
            format!(
                "{}, so private runs wait until the privacy ledgers are reconciled with the sites ({}); see `starling \
                 privacy ledger reconcile`",
                state.reports.cause,
                state.reports.missing(NAMED)
            )
        })
    }

    pub(crate) fn status(&self) -> Reconciliation {
        let state = self.state();
        if state.stage != Stage::Pending {
            return Reconciliation::default();
        }
        let PendingReports { cause, awaited, uncharged, .. } = state.reports.clone();
        Reconciliation { is_pending: true, cause, sites: awaited, uncharged }
    }

    /// Starts a reconciliation because a site knows rounds that the store lacks, unless one has started before.
    pub(crate) fn record_rollback(&self, site: &str) -> Result<(), StoreError> {
        let mut state = self.state();
        if state.stage != Stage::Undetected {
            return Ok(());
        }
        state.stage = Stage::Pending;
        state.reports.cause = format!("`{site}` knows rounds that the data directory lacks");
        save_reconciliation(&self.store, Some(&state.reports), None)
    }

    /// Records that the releases of a lost run do not fit its ledger. Only an operator can then end the wait.
    pub(crate) fn record_uncharged(&self, run: &str, why: String) -> Result<(), StoreError> {
        let mut state = self.state();
        state.stage = Stage::Pending;
        state.reports.uncharged.insert(run.to_owned(), why);
        save_reconciliation(&self.store, Some(&state.reports), None)
    }

    /// Records how much a site has reported, after its releases were charged. Returns whether private runs were waiting.
    pub(crate) fn record_report(&self, site: &str, coverage: &ReportCoverage) -> Result<bool, StoreError> {
        let mut state = self.state();
        let was_listed = state.reports.awaited.contains_key(site) || state.reports.reported.contains(site);
        let before = state.reports.progress();
        state.reports.record(site, coverage);
        if state.stage != Stage::Pending {
            return Ok(false);
        }
        if state.reports.is_complete() {
            let note = AuditNote::by_coordinator(AuditAction::Restored, "privacy ledgers reconciled");
            save_reconciliation(&self.store, None, Some(note))?;
            state.stage = Stage::Over;
            tracing::info!(sites = state.reports.reported.len(), "the privacy ledgers are reconciled");
        } else if !was_listed || state.reports.awaited.len() < STEPS || state.reports.progress() != before {
            // A site whose report was not saved is awaited again after a restart.
            save_reconciliation(&self.store, Some(&state.reports), None)?;
        }
        Ok(true)
    }

    /// Ends the wait at an operator's request, once `note` is in the audit log. Returns false if nothing was waiting.
    pub(crate) fn override_wait(&self, note: AuditNote) -> Result<bool, StoreError> {
        let mut state = self.state();
        if state.stage != Stage::Pending {
            return Ok(false);
        }
        let note = note.with_outcome(format!("ok: {}", state.reports.missing(usize::MAX)));
        save_reconciliation(&self.store, None, Some(note))?;
        state.stage = Stage::Over;
        state.reports.uncharged.clear();
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_with_gaps_counts_only_if_they_precede_the_backup() {
        let copy =
            PendingReports { last_run: 5, active: ["r-5".to_owned()].into(), ..PendingReports::default() };
        let report = |since: Option<&str>, lower_bounds: &[&str]| ReportCoverage::Reported {
            since: since.map(str::to_owned),
            lower_bounds: lower_bounds.iter().map(|&run| run.to_owned()).collect(),
        };
        let cases = [
            (report(None, &[]), true),
            (report(Some("r-4"), &[]), true),
            (report(Some("r-5"), &[]), false),
            (report(Some("r-6"), &[]), false),
            (report(None, &["r-4"]), true),
            (report(None, &["r-4", "r-5"]), false),
            (report(None, &["r-6"]), false),
        ];
        for (coverage, is_complete) in cases {
            let mut reports = copy.clone();
            reports.record("a", &coverage);
            assert_eq!(reports.is_complete(), is_complete, "{coverage:?}");
        }
    }
}
