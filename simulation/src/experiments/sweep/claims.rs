//! Claims on the trials of a sweep, which let processes on several machines share one output folder.
//!
//! A claim is the newest `taken-N` file in a trial's folder, and its holder keeps it locked. Claim files are
//! created exclusively, and the newest remains until the trial finishes. Two processes therefore never hold
//! the same trial.
//!
//! A lock is released when its process exits. Locks may be unsupported or invisible across machines, so the
//! holder also rewrites its file every 30 seconds as a heartbeat. The file's age is measured with the file
//! system's clock, not a machine's. Some file systems use their clients' clocks, so a claim that looks stale
//! is watched for a heartbeat before it is taken over.

use crate::{experiments::Notify, training::StopSignal};
use platform::{
    fs::{FileExt, rename_without_replacing},
    sync::lock,
    system,
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions, TryLockError},
    io::{ErrorKind, Read, Write},
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard,
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant, SystemTime},
};

const PREFIX: &str = "taken-";
/// File name prefix of a claim that is still being created.
const DRAFT: &str = "taken-draft-";
/// Interval between heartbeats.
const BEAT: Duration = Duration::from_secs(30);
/// Age of the last heartbeat after which another machine's claim looks stale.
const SILENCE: Duration = Duration::from_mins(5);
/// Time for which a stale claim is watched before its holder is considered dead.
const WATCH: Duration = Duration::from_secs(75);
/// Number of polls while a stale claim is watched.
const WATCH_LOOKS: u32 = 50;
/// Number of attempts to lock a claim file, which another process may be inspecting briefly.
const LOOKS: usize = 3;
const GLANCE: Duration = Duration::from_millis(10);

/// The process that holds or last held a claim.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClaimHolder {
    /// Host name.
    #[serde(default)]
    machine: String,
    /// The machine's boot id. Processes with the same boot id see each other's locks.
    #[serde(default)]
    boot: String,
    #[serde(default)]
    process: u32,
    /// Why the trial was released unfinished. Empty after an interruption, and `None` while the trial runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    left: Option<String>,
}

impl ClaimHolder {
    fn current() -> Self {
        Self {
            machine: system::host_name().unwrap_or_default(),
            boot: system::boot_id().unwrap_or_default(),
            process: std::process::id(),
            left: None,
        }
    }
}

impl std::fmt::Display for ClaimHolder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.machine.as_str() {
            "" => write!(f, "another process"),
            machine => write!(f, "process {} on {machine}", self.process),
        }
    }
}

/// The claim state of a trial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ClaimState {
    /// No process is running the trial.
    Free,
    /// The trial failed. `when` is measured by the file system's clock.
    Failed { why: String, when: SystemTime },
    /// A process is running the trial.
    Taken(ClaimHolder),
    /// The holder is on another machine and has stopped sending heartbeats.
    Silent(ClaimHolder),
}

/// Claims trials on behalf of this process.
#[derive(Debug)]
pub(super) struct Claimant {
    /// Triggered if another process takes over a trial because this process missed its heartbeats.
    stop: StopSignal,
    /// Start time of this process by the file system's clock. Trials that failed after this time are not
    /// retried.
    began: Option<SystemTime>,
    watch: Duration,
    notify: Notify,
    /// Stale claim files that are being watched, with the first heartbeat observed for each.
    watched: Mutex<BTreeMap<PathBuf, Heartbeat>>,
}

/// A claim file's modification time, and when it was observed.
#[derive(Debug, Clone, Copy)]
struct Heartbeat {
    touched: Option<SystemTime>,
    at: Instant,
}

impl Heartbeat {
    fn observe(path: &Path) -> Self {
        // Opening the file makes network file systems refresh its cached metadata.
        let touched = File::open(path).and_then(|file| file.metadata()?.modified()).ok();
        Self { touched, at: Instant::now() }
    }
}

/// A claim that this process holds on a trial.
#[derive(Debug)]
pub(super) struct TrialClaim {
    path: PathBuf,
    file: File,
    holder: ClaimHolder,
    /// The heartbeat thread, which stops when the sender is dropped.
    beat: Option<(Sender<()>, JoinHandle<()>)>,
}

/// Returns true if `name` is the name of a claim file or one of its temporary files.
pub(super) fn is_claim(name: &std::ffi::OsStr) -> bool {
    name.to_str().is_some_and(|name| name.starts_with(PREFIX))
}

/// Returns the current time according to the file system that holds `folder`.
fn time_in(folder: &Path) -> std::io::Result<SystemTime> {
    let mut file = tempfile::Builder::new().prefix(&format!("{PREFIX}clock-")).tempfile_in(folder)?;
    file.write_all(b"?")?;
    file.as_file().sync_all()?;
    file.as_file().metadata()?.modified()
}

fn number(name: &std::ffi::OsStr) -> Option<u64> {
    name.to_str()?.strip_prefix(PREFIX)?.parse().ok()
}

fn newest(folder: &Path) -> std::io::Result<Option<u64>> {
    let names = fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()?;
    Ok(names.iter().filter_map(|entry| number(&entry.file_name())).max())
}

fn path_of(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("{PREFIX}{number}"))
}

/// Returns the claim state of a trial without claiming it.
pub(super) fn claim_state(folder: &Path) -> ClaimState {
    let Ok(Some(number)) = newest(folder) else { return ClaimState::Free };
    inspect_claim(folder, &path_of(folder, number))
}

fn inspect_claim(folder: &Path, path: &Path) -> ClaimState {
    // The claim file is removed when its trial finishes.
    let Ok(mut file) = OpenOptions::new().read(true).write(true).open(path) else { return ClaimState::Free };
    let mut locked = file.try_lock();
    for _ in 1..LOOKS {
        if matches!(locked, Err(TryLockError::WouldBlock)) {
            thread::sleep(GLANCE);
            locked = file.try_lock();
        }
    }
    let mut text = String::new();
    let _ = file.read_to_string(&mut text);
    let holder: Option<ClaimHolder> = serde_json::from_str(&text).ok();
    if matches!(locked, Err(TryLockError::WouldBlock)) {
        return ClaimState::Taken(holder.unwrap_or_default());
    }
    let touched = file.metadata().and_then(|metadata| metadata.modified());
    match holder.as_ref().and_then(|holder| holder.left.as_deref()) {
        Some("") => return ClaimState::Free,
        Some(why) => {
            let when = touched.unwrap_or(SystemTime::UNIX_EPOCH);
            return ClaimState::Failed { why: why.to_owned(), when };
        }
        None => {}
    }
    let boot = ClaimHolder::current().boot;
    let is_neighbour = holder.as_ref().is_some_and(|holder| !boot.is_empty() && holder.boot == boot);
    if locked.is_ok() && is_neighbour {
        return ClaimState::Free;
    }
    let holder = holder.unwrap_or_default();
    // Release the lock, so that other processes can inspect the file.
    drop(file);
    let age = touched.and_then(|touched| Ok(time_in(folder)?.duration_since(touched).unwrap_or_default()));
    if age.is_ok_and(|age| age > SILENCE) { ClaimState::Silent(holder) } else { ClaimState::Taken(holder) }
}

impl Claimant {
    /// Creates a claimant. `shared` is the sweep folder that other processes may also be working in.
    pub(super) fn new(shared: Option<&Path>, stop: StopSignal, notify: Notify) -> Self {
        // Ignore errors: no trial can be claimed in an unwritable folder anyway.
        let started =
            shared.and_then(|folder| fs::create_dir_all(folder).and_then(|()| time_in(folder)).ok());
        Self { stop, began: started, watch: WATCH, notify, watched: Mutex::default() }
    }

    /// Claims a trial, or returns the state that prevents the claim.
    ///
    /// The first call for a stale claim returns immediately, so that other trials can run while it is
    /// watched. The second call waits for the rest of the watch period.
    ///
    /// # Errors
    /// Fails if the folder cannot be written.
    pub(super) fn take(&self, folder: &Path) -> std::io::Result<Result<TrialClaim, ClaimState>> {
        fs::create_dir_all(folder)?;
        loop {
            let last = newest(folder)?;
            if let Some(state) = last.and_then(|last| self.blocking_state(folder, &path_of(folder, last))) {
                return Ok(Err(state));
            }
            let mine = last.map_or(0, |last| last + 1);
            let path = path_of(folder, mine);
            let holder = ClaimHolder::current();
            let file = match create_claim(folder, &path, &holder) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
                made => made?,
            };
            let mut claim = TrialClaim { path, file, holder, beat: None };
            if newest(folder)? != Some(mine) {
                // Another process claimed the trial first.
                claim.remove();
                continue;
            }
            for older in 0..mine {
                let _ = fs::remove_file(path_of(folder, older));
            }
            remove_drafts(folder);
            claim.beat = claim.start_heartbeat(folder.to_owned(), mine, self.stop.clone(), self.notify);
            return Ok(Ok(claim));
        }
    }

    /// Returns the state that prevents claiming the trial, if any. `path` is its newest claim file.
    fn blocking_state(&self, folder: &Path, path: &Path) -> Option<ClaimState> {
        match inspect_claim(folder, path) {
            ClaimState::Free => None,
            ClaimState::Failed { when, .. } if self.began.is_none_or(|started| when <= started) => None,
            ClaimState::Silent(holder) => {
                let known = self.watched().get(path).copied();
                let Some(first) = known else {
                    self.watched().insert(path.to_owned(), Heartbeat::observe(path));
                    return Some(ClaimState::Silent(holder));
                };
                (self.notify)(format!(
                    "{}: {holder} seems to be dead; waiting for a heartbeat",
                    folder.display()
                ));
                if self.stays_silent(path, first) {
                    return None;
                }
                if self.stop.is_due() {
                    return Some(ClaimState::Silent(holder));
                }
                self.watched().remove(path);
                Some(ClaimState::Taken(holder))
            }
            state => Some(state),
        }
    }

    fn watched(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Heartbeat>> {
        lock(&self.watched)
    }

    /// Watches a claim for the rest of the watch period. Returns false if a heartbeat arrives or the sweep is
    /// stopped.
    fn stays_silent(&self, path: &Path, first: Heartbeat) -> bool {
        loop {
            let beat = Heartbeat::observe(path);
            if beat.touched != first.touched || self.stop.is_due() {
                return false;
            }
            if beat.at.duration_since(first.at) >= self.watch {
                return true;
            }
            thread::sleep(self.watch / WATCH_LOOKS);
        }
    }
}

/// Creates a claim file, and fails if it exists.
///
/// The file is locked and written before it is renamed into place. Otherwise a kill could leave an empty file
/// that looks like a claim from another machine.
fn create_claim(folder: &Path, path: &Path, holder: &ClaimHolder) -> std::io::Result<File> {
    let create = |path: &Path| {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
        // A process that inspects the file holds the lock only briefly. If locks are unsupported, heartbeats
        // are used instead.
        let _ = file.lock();
        write_holder(&file, holder)?;
        Ok(file)
    };
    let (file, mut draft) = tempfile::Builder::new().prefix(DRAFT).make_in(folder, create)?.into_parts();
    if rename_without_replacing(&draft, path).is_ok() {
        draft.disable_cleanup(true);
        return Ok(file);
    }
    // Either the name exists, which `create` also detects, or the file system lacks `RENAME_NOREPLACE` (NFS,
    // FUSE). Close the draft before removing it, because NFS keeps a deleted open file under another name.
    drop(file);
    drop(draft);
    create(path)
}

/// Removes drafts left by killed processes. A live process that loses its draft creates its claim file
/// directly.
fn remove_drafts(folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_name().as_encoded_bytes().starts_with(DRAFT.as_bytes()) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Writes the holder in one system call, so that a kill leaves either the old or the new text. The new text
/// must not be shorter.
fn write_holder(file: &File, holder: &ClaimHolder) -> std::io::Result<()> {
    file.write_all_at(&serde_json::to_vec(holder)?, 0)?;
    file.sync_all()
}

/// Rewrites the file's first byte, so that the file system updates its modification time.
fn renew(file: &File) -> std::io::Result<()> {
    let mut first = [0];
    file.read_exact_at(&mut first, 0)?;
    file.write_all_at(&first, 0)?;
    file.sync_all()
}

impl TrialClaim {
    fn start_heartbeat(
        &self,
        folder: PathBuf,
        mine: u64,
        stop: StopSignal,
        notify: Notify,
    ) -> Option<(Sender<()>, JoinHandle<()>)> {
        let file = self.file.try_clone().ok()?;
        let (end, ended) = mpsc::channel();
        let beat = move || {
            while ended.recv_timeout(BEAT) == Err(RecvTimeoutError::Timeout) {
                let _ = renew(&file);
                if newest(&folder).is_ok_and(|newest| newest > Some(mine)) {
                    let why = "another process has taken over this trial, because this process missed its heartbeats";
                    notify(format!("{}: {why}; stopping", folder.display()));
                    stop.request();
                    return;
                }
            }
        };
        Some((end, thread::spawn(beat)))
    }

    /// Deletes the claim of a trial that has finished or never started.
    pub(super) fn remove(self) {
        let _ = fs::remove_file(&self.path);
    }

    /// Releases an unfinished trial. `why` is the error message, or empty after an interruption.
    pub(super) fn release(mut self, why: &str) {
        self.stop_heartbeat();
        self.holder.left = Some(why.to_owned());
        // If the write fails, the lock is still released when this process exits.
        let _ = write_holder(&self.file, &self.holder);
    }

    fn stop_heartbeat(&mut self) {
        if let Some((end, beat)) = self.beat.take() {
            drop(end);
            let _ = beat.join();
        }
    }
}

impl Drop for TrialClaim {
    fn drop(&mut self) {
        self.stop_heartbeat();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process() -> Claimant {
        Claimant { watch: Duration::from_millis(50), ..Claimant::new(None, StopSignal::default(), drop) }
    }

    fn taken(folder: &Path) -> Option<TrialClaim> {
        process().take(folder).unwrap().ok()
    }

    /// Writes a claim from another machine whose last heartbeat was `silence` ago.
    fn elsewhere(folder: &Path, silence: Duration) -> (PathBuf, ClaimHolder) {
        let path = path_of(folder, 4);
        let other = ClaimHolder { machine: "node-7".into(), boot: "b".into(), process: 9, left: None };
        fs::write(&path, serde_json::to_string(&other).unwrap()).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        file.set_modified(time_in(folder).unwrap() - silence).unwrap();
        (path, other)
    }

    #[test]
    fn a_trial_has_one_claimant_and_can_be_reclaimed() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let first = taken(folder).unwrap();
        assert!(taken(folder).is_none());
        assert!(
            matches!(claim_state(folder), ClaimState::Taken(holder) if holder.process == std::process::id())
        );
        first.release("no memory");
        assert!(matches!(claim_state(folder), ClaimState::Failed { why, .. } if why == "no memory"));
        taken(folder).unwrap().release("");
        assert_eq!(claim_state(folder), ClaimState::Free);
        // A process that dies does not release its claim, but its lock is dropped.
        drop(taken(folder).unwrap());
        let last = taken(folder).unwrap();
        assert_eq!(fs::read_dir(folder).unwrap().count(), 1, "older files are gone");
        last.remove();
        assert_eq!(fs::read_dir(folder).unwrap().count(), 0);
    }

    #[test]
    fn a_process_on_another_machine_is_dead_when_it_stays_silent() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let (_, other) = elsewhere(folder, Duration::ZERO);
        assert_eq!(process().take(folder).unwrap().unwrap_err(), ClaimState::Taken(other.clone()));
        let (path, _) = elsewhere(folder, SILENCE + BEAT);
        let process = process();
        assert_eq!(
            process.take(folder).unwrap().unwrap_err(),
            ClaimState::Silent(other),
            "watched from here"
        );
        assert!(process.take(folder).unwrap().is_ok());
        assert!(path_of(folder, 5).exists() && !path.exists());
    }

    #[test]
    fn a_process_with_a_slow_clock_keeps_its_trial() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let (path, other) = elsewhere(folder, SILENCE * 2);
        let process = process();
        assert!(matches!(process.take(folder).unwrap(), Err(ClaimState::Silent(_))));
        let file = File::options().write(true).open(&path).unwrap();
        file.set_modified(time_in(folder).unwrap() - SILENCE * 2 + BEAT).unwrap();
        assert_eq!(process.take(folder).unwrap().unwrap_err(), ClaimState::Taken(other));
    }

    #[test]
    fn renewing_a_claim_changes_only_its_modification_time() {
        let folder = tempfile::tempdir().unwrap();
        let (path, other) = elsewhere(folder.path(), SILENCE * 2);
        renew(&File::options().read(true).write(true).open(&path).unwrap()).unwrap();
        assert_eq!(claim_state(folder.path()), ClaimState::Taken(other));
    }

    #[test]
    fn a_failed_trial_is_retried_by_processes_that_start_later() {
        let parent = tempfile::tempdir().unwrap();
        let point = parent.path().join("lr=9");
        let early = Claimant::new(Some(parent.path()), StopSignal::default(), drop);
        // File times only advance once per clock tick.
        let tick = || {
            let now = time_in(parent.path()).unwrap();
            while time_in(parent.path()).unwrap() == now {}
        };
        tick();
        taken(&point).unwrap().release("no memory");
        let refused = early.take(&point).unwrap().unwrap_err();
        assert!(matches!(refused, ClaimState::Failed { why, .. } if why == "no memory"));
        tick();
        assert!(
            Claimant::new(Some(parent.path()), StopSignal::default(), drop).take(&point).unwrap().is_ok()
        );
    }

    #[test]
    fn exactly_one_of_many_processes_claims_a_trial() {
        let folder = tempfile::tempdir().unwrap();
        for _ in 0..20 {
            let claims: Vec<Option<TrialClaim>> = thread::scope(|scope| {
                let all: Vec<_> = (0..8).map(|_| scope.spawn(|| taken(folder.path()))).collect();
                all.into_iter().map(|one| one.join().unwrap()).collect()
            });
            assert_eq!(claims.iter().flatten().count(), 1);
        }
    }
}
