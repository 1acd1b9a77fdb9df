//! Keeps a permanent record of the private rounds that this worker was assigned, for a restored coordinator.
//!
//! The record is keyed by the coordinator's history id and not by its address. It holds only what that coordinator sent,
//! so reporting it reveals nothing about the site's records or about other coordinators.

use platform::files;
use proto::{
    digest::Digest,
    limits::{MESSAGE_BYTES, RECENT_RUNS},
    v1::{Assignment, HeardRun, ObservedRounds, ReleaseReport, Welcome, coordinator_message::Body},
};
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

/// Folder in the state directory, with one file for each run and incarnation of the coordinator.
const FOLDER: &str = "private-runs";
/// File that marks the import of an earlier release's record. It holds [`PrivateRunLog::complete_since`].
const IMPORTED: &str = "imported.json";
/// Upper bound on the encoded size of an entry without its run file.
const ENTRY_BYTES: usize = 256;

/// The stored form of [`ObservedRounds`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PrivateRun {
    history: u64,
    incarnation: u64,
    run: String,
    spec: String,
    length: u64,
    first: u64,
    assigned: u64,
    committed: u64,
}

impl PrivateRun {
    fn file_name(&self) -> String {
        let Self { history, incarnation, run, spec, .. } = self;
        format!("{}.json", Digest::hash(format!("{history} {incarnation} {run} {spec}").as_bytes()))
    }

    fn to_message(&self) -> ObservedRounds {
        let Self { history, incarnation, run, spec, length, first, assigned, committed } = self.clone();
        let run = HeardRun { history, run, rounds: committed, spec, length, ..HeardRun::default() };
        ObservedRounds { run: Some(run), incarnation, first, assigned }
    }
}

/// The private runs of all coordinators that this worker has served.
#[derive(Debug, Default)]
pub(super) struct PrivateRunLog {
    folder: PathBuf,
    welcome: Welcome,
    /// The entries by file name.
    runs: BTreeMap<String, PrivateRun>,
    /// For each history id, the run before which an earlier release may have forgotten others.
    complete_since: BTreeMap<u64, String>,
    is_damaged: bool,
}

impl PrivateRunLog {
    /// Loads the record. The first call imports `recent`, the runs that an earlier release remembered, oldest first.
    pub(super) fn open(state_dir: &Path, recent: &[HeardRun]) -> Self {
        let mut log = Self { folder: state_dir.join(FOLDER), ..Self::default() };
        let entries = fs::read_dir(&log.folder).into_iter().flatten().flatten();
        for path in entries.filter(|entry| !files::is_partial(&entry.file_name())).map(|entry| entry.path()) {
            if let Err(error) = log.load(&path) {
                tracing::warn!(%error, file = %path.display(), "cannot read the record of a private run");
                log.is_damaged = true;
            }
        }
        if !log.folder.join(IMPORTED).exists() {
            for HeardRun { history, run, rounds, spec, length, .. } in recent.iter().cloned() {
                if recent.len() >= RECENT_RUNS {
                    log.complete_since.entry(history).or_insert_with(|| run.clone());
                }
                if !spec.is_empty() {
                    log.store(PrivateRun {
                        history,
                        run,
                        spec,
                        length,
                        committed: rounds,
                        ..PrivateRun::default()
                    });
                }
            }
            log.write(IMPORTED, &log.complete_since);
        }
        log
    }

    fn load(&mut self, path: &Path) -> io::Result<()> {
        let bytes = fs::read(path)?;
        if path.ends_with(IMPORTED) {
            self.complete_since = serde_json::from_slice(&bytes)?;
        } else {
            let run: PrivateRun = serde_json::from_slice(&bytes)?;
            self.runs.insert(run.file_name(), run);
        }
        Ok(())
    }

    /// Returns whether [`Self::observe`] needs to see a message.
    pub(super) fn is_relevant(body: &Body) -> bool {
        matches!(body, Body::Welcome(_) | Body::Assignment(_) | Body::Closed(_) | Body::Abandon(_))
    }

    /// Durably records what a message says about a private run. Returns the reports that it calls for.
    pub(super) fn observe(&mut self, body: &Body) -> Vec<ReleaseReport> {
        match body {
            Body::Welcome(welcome) => {
                self.welcome = welcome.clone();
                if welcome.incarnation != 0 {
                    return self.reports();
                }
            }
            Body::Assignment(order) => self.record_assignment(order),
            Body::Closed(closed) => self.record_commits(&closed.run, closed.round.saturating_add(1)),
            // This is how a worker learns of the rounds for which it was not sampled.
            Body::Abandon(abandon) => self.record_commits(&abandon.run, abandon.round),
            _ => {}
        }
        Vec::new()
    }

    fn record_assignment(&mut self, order: &Assignment) {
        let Welcome { history, incarnation, .. } = self.welcome;
        let Some(model) = order.vectors.iter().find(|vector| vector.name == algorithms::MODEL) else {
            return;
        };
        if history == 0 || order.confirm.is_some() {
            return;
        }
        let (run, spec, first) = (order.run.clone(), order.spec.clone(), order.round);
        let new = PrivateRun {
            history,
            incarnation,
            run,
            spec,
            length: model.length,
            first,
            assigned: 0,
            committed: 0,
        };
        let known = self.runs.get(&new.file_name()).cloned();
        let Some(mut entry) = known.or_else(|| is_private(&order.spec).then_some(new)) else { return };
        entry.assigned = entry.assigned.max(order.round.saturating_add(1));
        entry.committed = entry.committed.max(order.round);
        self.store(entry);
    }

    fn record_commits(&mut self, run: &str, committed: u64) {
        let Welcome { history, incarnation, .. } = self.welcome;
        let is_behind = |entry: &&PrivateRun| {
            (entry.history, entry.incarnation) == (history, incarnation)
                && entry.run == run
                && entry.committed < committed
        };
        // Without an incarnation id, the entry may be that of a lost run whose id was reused.
        let is_same_run = |entry: &&PrivateRun| incarnation != 0 || committed <= entry.assigned;
        if let Some(entry) = self.runs.values().filter(is_behind).find(is_same_run).cloned() {
            self.store(PrivateRun { committed, ..entry });
        }
    }

    fn store(&mut self, entry: PrivateRun) {
        let name = entry.file_name();
        if self.runs.get(&name) != Some(&entry) {
            self.write(&name, &entry);
            self.runs.insert(name, entry);
        }
    }

    /// Writes a file. After a failure, the entry is still reported from memory and written with its next change.
    fn write(&self, name: &str, value: &impl Serialize) {
        let path = self.folder.join(name);
        let write = || {
            if !self.folder.exists() {
                fs::create_dir(&self.folder)?;
                self.folder.parent().map_or(Ok(()), files::sync_folder)?;
            }
            let bytes = serde_json::to_vec(value)?;
            files::replace_file(&path, files::SECRET, |out| out.write_all(&bytes))
        };
        if let Err(error) = write() {
            tracing::warn!(%error, file = %path.display(), "cannot save the record of a private run");
        }
    }

    /// Lists the runs of the current history in as many messages as they need. An incarnation knows its own rounds.
    fn reports(&self) -> Vec<ReleaseReport> {
        let Welcome { history, incarnation, .. } = self.welcome;
        let (mut reports, mut runs, mut bytes) = (Vec::new(), Vec::new(), 0);
        for entry in
            self.runs.values().filter(|entry| entry.history == history && entry.incarnation != incarnation)
        {
            let size = entry.spec.len() + ENTRY_BYTES;
            if bytes + size > MESSAGE_BYTES / 2 {
                reports.push(ReleaseReport { runs: std::mem::take(&mut runs), ..ReleaseReport::default() });
                bytes = 0;
            }
            bytes += size;
            runs.push(entry.to_message());
        }
        let complete_since = self.complete_since.get(&history).cloned().unwrap_or_default();
        reports.push(ReleaseReport { runs, is_last: true, complete_since, is_damaged: self.is_damaged });
        reports
    }
}

/// Returns whether a run file in JSON is that of a private run.
pub(super) fn is_private(spec: &str) -> bool {
    // Most run files need not be parsed.
    spec.contains("\"privacy\"") && RunSpec::from_json(spec).is_ok_and(|spec| spec.pipeline().is_private())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imported_runs_are_reported_in_parts_and_only_to_their_own_history() {
        let folder = tempfile::tempdir().unwrap();
        let run = |number| HeardRun {
            history: 7,
            run: format!("r-{number}"),
            spec: "x".repeat(MESSAGE_BYTES / RECENT_RUNS),
            ..HeardRun::default()
        };
        PrivateRunLog::open(folder.path(), &(1..=RECENT_RUNS).map(run).collect::<Vec<_>>());
        let reports = |history| {
            let welcome = Body::Welcome(Welcome { history, incarnation: 1, ..Welcome::default() });
            PrivateRunLog::open(folder.path(), &[]).observe(&welcome)
        };
        let own = reports(7);
        let parts: Vec<_> = own.iter().map(|part| (part.runs.len(), part.is_last)).collect();
        assert_eq!(parts, [(15, false), (15, false), (2, true)]);
        assert_eq!(own[2].complete_since, "r-1");
        assert_eq!(reports(8), [ReleaseReport { is_last: true, ..ReleaseReport::default() }]);
        fs::write(folder.path().join(FOLDER).join(IMPORTED), "").unwrap();
        assert!(reports(7)[2].is_damaged);
    }
}
