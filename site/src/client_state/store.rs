//! Stores client state in the locked state directory, with one file for each run that needs one.
//!
//! Files are replaced atomically. An unreadable file is left in place for the site owner to inspect.

use super::{DurableClientState, StateFileError, StateOwner, StoredRunIndex, file};
use crate::{
    WorkerError,
    model_states::{self, ARCHIVE_RETENTION, ignore_not_found},
    results::SiteResults,
};
use algorithms::Vectors;
use platform::files;
use proto::v1::HeardRun;
use spec::names::{RunId, WorkerName};
use std::{
    collections::BTreeMap,
    fs::{self, File, TryLockError},
    io::{self, BufReader},
    panic::AssertUnwindSafe,
    path::{Path, PathBuf},
    time::SystemTime,
};

/// File extension for the state of a finished run.
const FINISHED: &str = "finished";

/// Error in loading or saving a run's client state.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The state file cannot be read or is invalid.
    #[error(
        "client state {}: {error}; restore the file, or cancel the run and start a new one (continuing \
         without it would bias the run permanently)", path.display()
    )]
    Read {
        /// Path of the state file.
        path: PathBuf,
        /// Underlying error.
        error: StateFileError,
    },
    /// The state could not be written, so nothing was uploaded.
    #[error("client state {} cannot be written: {error}", path.display())]
    Write {
        /// Path of the state file.
        path: PathBuf,
        /// Underlying error.
        error: io::Error,
    },
}

#[derive(Debug, Default)]
struct StateEntry {
    durable: DurableClientState,
    /// Owner to record in the file. `None` if the state is not persisted.
    owner: Option<StateOwner>,
}

/// The client states of one worker.
#[derive(Debug)]
pub struct ClientStateStore {
    runs: PathBuf,
    worker: WorkerName,
    records: BTreeMap<RunId, StateEntry>,
    // The wrapper keeps this type unwind-safe. Each change of the index is a single map operation.
    index: AssertUnwindSafe<StoredRunIndex>,
    results: SiteResults,
    _lock: File,
}

impl ClientStateStore {
    /// Opens a state directory and locks it until the value is dropped.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or another process uses it.
    pub fn open(dir: &Path, worker: &WorkerName) -> Result<Self, WorkerError> {
        let runs = dir.join("runs");
        fs::create_dir_all(&runs).map_err(|error| WorkerError::StateDir {
            path: dir.to_owned(),
            problem: format!("cannot be created: {error}"),
        })?;
        let lock = lock(dir)?;
        files::remove_partial(&runs).map_err(|error| WorkerError::StateDir {
            path: dir.to_owned(),
            problem: format!("partial files from a crash cannot be removed: {error}"),
        })?;
        let index = AssertUnwindSafe(StoredRunIndex::open(dir));
        Ok(Self {
            runs,
            worker: worker.clone(),
            records: BTreeMap::new(),
            index,
            results: SiteResults::new(dir),
            _lock: lock,
        })
    }

    /// Returns a store in the same directory, for runs that this one never loads. Both hold the lock.
    pub fn for_other_runs(&self, dir: &Path) -> Result<Self, WorkerError> {
        let problem = |error| format!("its lock cannot be shared: {error}");
        let Self { runs, worker, index, _lock: lock, .. } = self;
        Ok(Self {
            runs: runs.clone(),
            worker: worker.clone(),
            records: BTreeMap::new(),
            index: AssertUnwindSafe(index.0.clone()),
            results: SiteResults::new(dir),
            _lock: lock
                .try_clone()
                .map_err(|error| WorkerError::StateDir { path: dir.to_owned(), problem: problem(error) })?,
        })
    }

    /// Returns the list of stored runs. Adds the `recent` runs whose state an earlier release wrote, newest first.
    pub fn index(&self, recent: &[HeardRun]) -> StoredRunIndex {
        for observed in recent.iter().rev() {
            if let Ok(run) = observed.run.parse()
                && self.index.history_of(&run).is_none()
                && self.needs_listing(&run, observed.history)
            {
                self.index.insert(run, observed.history);
            }
        }
        self.index.clone()
    }

    /// Returns whether the site must learn of a run's deletion, to free its state or to stop waiting for its model.
    fn needs_listing(&self, run: &RunId, history: u64) -> bool {
        self.files(run).iter().any(|file| file.exists()) || self.results.lacks_model(run.as_str(), history)
    }

    fn unlist_if_unneeded(&self, run: &RunId) {
        if self.index.history_of(run).is_some_and(|history| !self.needs_listing(run, history)) {
            self.index.remove(run);
        }
    }

    /// Name of the worker that these states belong to.
    pub fn worker(&self) -> &WorkerName {
        &self.worker
    }

    /// Returns a run's state. If `stateful`, the first call loads it from disk.
    pub fn get(
        &mut self,
        run: &RunId,
        algorithm: &str,
        stateful: bool,
    ) -> Result<&mut DurableClientState, StateError> {
        if !self.records.contains_key(run) {
            let record = if stateful { self.read(run, algorithm)? } else { StateEntry::default() };
            self.records.insert(run.clone(), record);
        }
        Ok(&mut self.records.entry(run.clone()).or_default().durable)
    }

    /// Returns the vectors of the run's pending upload, or an empty map.
    pub fn upload(&self, run: &RunId) -> Vectors {
        let pending = self.records.get(run).and_then(|record| record.durable.pending.as_ref());
        pending.map_or_default(|pending| pending.upload.clone())
    }

    /// Returns whether a run's loaded state has a pending upload for this round.
    pub fn has_upload(&self, run: &RunId, round: u64) -> bool {
        let pending = self.records.get(run).and_then(|record| record.durable.pending.as_ref());
        pending.is_some_and(|pending| pending.round == round)
    }

    /// Writes a run's state to disk, if it is persisted.
    ///
    /// On failure the in-memory state is discarded, because an upload that is not on disk must not be sent.
    /// The next assignment reloads the file.
    pub fn save(&mut self, run: &RunId) -> Result<(), StateError> {
        let Some(StateEntry { durable, owner: Some(owner) }) = self.records.get(run) else { return Ok(()) };
        let path = self.path(run);
        let written = files::replace_file(&path, files::SECRET, |out| file::write(out, owner, durable));
        if written.is_err() {
            self.records.remove(run);
        }
        written.map_err(|error| StateError::Write { path, error })
    }

    /// Applies a committed round to the state in memory and on disk.
    ///
    /// A run that is not loaded is reconciled by its next assignment, which carries the same information.
    pub fn on_round_committed(
        &mut self,
        run: &RunId,
        round: u64,
        included: bool,
    ) -> Result<bool, StateError> {
        let Some(record) = self.records.get_mut(run) else { return Ok(false) };
        let changed = record.durable.on_round_committed(round, included);
        if changed {
            self.save(run)?;
        }
        Ok(changed)
    }

    /// Deletes the state of a run that has ended permanently, even if it is archived. If the run was deleted before the
    /// site wrote its personalised model, the state moves to the site's results instead.
    pub fn forget(&mut self, run: &RunId) -> Result<(), StateError> {
        self.records.remove(run);
        let deleted_from = self.index.history_of(run).filter(|_| self.index.is_deleted(run));
        let kept =
            deleted_from.and_then(|history| self.results.path_for_personal_state(run.as_str(), history));
        // The active state is newer than the archived one, so it is moved last.
        for path in self.files(run).into_iter().rev() {
            let free = || {
                if let Some(kept) = &kept {
                    let mut state = File::open(&path)?;
                    files::replace_file(kept, files::SECRET, |out| io::copy(&mut state, out).map(drop))?;
                    tracing::warn!(%run, file = %kept.display(), "the run was deleted before this site wrote its personalised model; keeping its client state");
                }
                fs::remove_file(&path)
            };
            ignore_not_found(free()).map_err(|error| StateError::Write { path, error })?;
        }
        let rounds = self.rounds_folder(run);
        ignore_not_found(fs::remove_dir_all(&rounds))
            .map_err(|error| StateError::Write { path: rounds, error })?;
        self.index.remove(run);
        let dir = self.state_dir();
        model_states::forget(dir, run.as_str())
            .map_err(|error| StateError::Write { path: model_states::folder(dir), error })
    }

    fn state_dir(&self) -> &Path {
        self.runs.parent().unwrap_or(&self.runs)
    }

    /// Archives the state of a finished run for [`ARCHIVE_RETENTION`], because the run may be extended.
    pub fn archive(&mut self, run: &RunId) -> Result<(), StateError> {
        self.records.remove(run);
        let [path, aside] = self.files(run);
        self.unlist_if_unneeded(run);
        let put = || {
            File::options().append(true).open(&path)?.set_modified(SystemTime::now())?;
            platform::fs::rename(&path, &aside)
        };
        ignore_not_found(put())
            .and_then(|()| self.drop_old(SystemTime::now()))
            .and_then(|()| model_states::archive(self.state_dir(), run.as_str(), SystemTime::now()))
            .map_err(|error| StateError::Write { path, error })
    }

    /// Deletes archived states whose retention period has passed.
    fn drop_old(&self, now: SystemTime) -> io::Result<()> {
        for entry in fs::read_dir(&self.runs)? {
            let path = entry?.path();
            let age =
                || io::Result::Ok(now.duration_since(fs::metadata(&path)?.modified()?).unwrap_or_default());
            if path.extension().is_some_and(|extension| extension == FINISHED) && age()? > ARCHIVE_RETENTION {
                ignore_not_found(fs::remove_file(&path))?;
                if let Some(run) = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok()) {
                    ignore_not_found(fs::remove_dir_all(self.rounds_folder(&run)))?;
                    self.unlist_if_unneeded(&run);
                }
            }
        }
        Ok(())
    }

    fn path(&self, run: &RunId) -> PathBuf {
        self.runs.join(format!("{run}.state"))
    }

    /// Returns the paths of a run's active and archived state.
    pub(super) fn files(&self, run: &RunId) -> [PathBuf; 2] {
        [self.path(run), self.path(run).with_extension(FINISHED)]
    }

    pub(super) fn rounds_folder(&self, run: &RunId) -> PathBuf {
        self.runs.join(format!("{run}.rounds"))
    }

    pub(super) fn results(&self) -> &SiteResults {
        &self.results
    }

    pub(super) fn owner(&self, run: &RunId, algorithm: &str) -> StateOwner {
        StateOwner { worker: self.worker.to_string(), run: run.to_string(), algorithm: algorithm.to_owned() }
    }

    fn read(&self, run: &RunId, algorithm: &str) -> Result<StateEntry, StateError> {
        let [path, aside] = self.files(run);
        if !path.exists() && aside.exists() {
            // The run was extended.
            platform::fs::rename(&aside, &path)
                .map_err(|error| StateError::Write { path: path.clone(), error })?;
        }
        let durable = self.read_file(path, run, algorithm)?.unwrap_or_default();
        Ok(StateEntry { durable, owner: Some(self.owner(run, algorithm)) })
    }

    pub(super) fn read_file(
        &self,
        path: PathBuf,
        run: &RunId,
        algorithm: &str,
    ) -> Result<Option<DurableClientState>, StateError> {
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let durable = match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => Err(StateFileError::Io(error)),
            Ok((size, file)) => {
                file::read(&mut BufReader::with_capacity(1 << 20, file), size, &self.owner(run, algorithm))
            }
        };
        durable.map(Some).map_err(|error| StateError::Read { path, error })
    }
}

/// Locks a state directory until the returned file is dropped.
///
/// # Errors
/// Fails if the directory does not exist or another process uses it.
pub fn lock(dir: &Path) -> Result<File, WorkerError> {
    let fail = |problem: String| WorkerError::StateDir { path: dir.to_owned(), problem };
    let lock = File::options().create(true).truncate(false).write(true).open(dir.join("lock"));
    let lock = lock.map_err(|error| fail(format!("its lock cannot be opened: {error}")))?;
    lock.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => WorkerError::StateDirInUse { path: dir.to_owned() },
        TryLockError::Error(error) => fail(format!("cannot be locked: {error}")),
    })?;
    Ok(lock)
}

#[cfg(test)]
mod tests {
    use super::{
        super::{AssignmentAction, tests::*},
        *,
    };
    use proto::digest::Digest;

    fn run() -> RunId {
        "r-1".parse().unwrap()
    }

    fn open(dir: &Path) -> ClientStateStore {
        ClientStateStore::open(dir, &"w".parse().unwrap()).unwrap()
    }

    fn filled(dir: &Path) -> ClientStateStore {
        let mut states = open(dir);
        *states.get(&run(), "scaffold", true).unwrap() = durable();
        states.save(&run()).unwrap();
        states
    }

    #[test]
    fn a_crash_after_the_pending_write_offers_the_same_bytes() {
        let dir = tempfile::tempdir().unwrap();
        drop(filled(dir.path()));
        let mut states = open(dir.path());
        let found = states.get(&run(), "scaffold", true).unwrap();
        assert_eq!(*found, durable());
        assert_eq!(found.on_assignment(6, pending(6).basis, Some(4), true), AssignmentAction::Offer);
    }

    #[test]
    fn a_crash_before_the_pending_write_trains_again() {
        let dir = tempfile::tempdir().unwrap();
        let mut states = open(dir.path());
        *states.get(&run(), "scaffold", true).unwrap() = DurableClientState { pending: None, ..durable() };
        states.save(&run()).unwrap();
        states.get(&run(), "scaffold", true).unwrap().pending = Some(pending(6));
        drop(states);
        let mut states = open(dir.path());
        let found = states.get(&run(), "scaffold", true).unwrap();
        assert_eq!(found.on_assignment(6, pending(6).basis, Some(4), true), AssignmentAction::Train);
    }

    #[test]
    fn a_crash_between_write_and_rename_keeps_the_old_state() {
        let dir = tempfile::tempdir().unwrap();
        drop(filled(dir.path()));
        let temporary = dir.path().join("runs/.starling-1a2b3c");
        fs::write(&temporary, b"half of a new sta").unwrap();
        let mut states = open(dir.path());
        assert!(!temporary.exists());
        assert_eq!(*states.get(&run(), "scaffold", true).unwrap(), durable());
        assert!(states.on_round_committed(&run(), 6, true).unwrap());
        drop(states);
        let mut states = open(dir.path());
        assert_eq!(states.get(&run(), "scaffold", true).unwrap().round, Some(6));
    }

    #[test]
    fn a_failed_write_leaves_the_previous_state_in_effect() {
        let dir = tempfile::tempdir().unwrap();
        let mut states = filled(dir.path());
        // Removing the folder makes the write fail, even for root.
        let (runs, away) = (dir.path().join("runs"), dir.path().join("away"));
        fs::rename(&runs, &away).unwrap();
        states.get(&run(), "scaffold", true).unwrap().pending = Some(pending(7));
        assert!(matches!(states.save(&run()), Err(StateError::Write { .. })));
        fs::rename(&away, &runs).unwrap();
        let found = states.get(&run(), "scaffold", true).unwrap();
        assert_eq!(*found, durable(), "as the disk has it");
        assert!(states.on_round_committed(&run(), 6, true).unwrap());
    }

    #[test]
    fn a_damaged_file_is_an_error_and_stays() {
        let dir = tempfile::tempdir().unwrap();
        drop(filled(dir.path()));
        let path = dir.path().join("runs/r-1.state");
        let good = fs::read(&path).unwrap();
        for at in (0..good.len()).step_by(97) {
            let mut bad = good.clone();
            bad[at] ^= 0xFF;
            fs::write(&path, &bad).unwrap();
            let mut states = open(dir.path());
            let error = states.get(&run(), "scaffold", true).unwrap_err().to_string();
            assert!(error.contains("r-1.state"), "byte {at}: {error}");
            assert_eq!(fs::read(&path).unwrap(), bad);
        }
    }

    #[test]
    fn without_client_state_nothing_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let mut states = open(dir.path());
        states.get(&run(), "fedavg", false).unwrap().pending = Some(pending(0));
        states.save(&run()).unwrap();
        states.on_round_committed(&run(), 0, true).unwrap();
        assert_eq!(fs::read_dir(dir.path().join("runs")).unwrap().count(), 0);
    }

    #[test]
    fn the_state_of_a_finished_run_is_kept_for_an_extension() {
        let dir = tempfile::tempdir().unwrap();
        let mut states = filled(dir.path());
        let before = states.get(&run(), "scaffold", true).unwrap().clone();
        states.archive(&run()).unwrap();
        states.archive(&run()).unwrap();
        assert!(!states.path(&run()).exists());
        assert_eq!(*states.get(&run(), "scaffold", true).unwrap(), before);
        states.archive(&run()).unwrap();
        states.index.insert(run(), 7);
        states.drop_old(SystemTime::now() + ARCHIVE_RETENTION * 2).unwrap();
        assert_eq!(StoredRunIndex::open(dir.path()).history_of(&run()), None);
        assert_eq!(fs::read_dir(dir.path().join("runs")).unwrap().count(), 0);
    }

    #[test]
    fn the_store_is_exclusive_and_its_file_is_removed_after_the_run() {
        let dir = tempfile::tempdir().unwrap();
        let mut states = filled(dir.path());
        let error = ClientStateStore::open(dir.path(), &"w".parse().unwrap()).unwrap_err().to_string();
        assert!(error.contains("another worker"), "{error}");
        states.forget(&run()).unwrap();
        states.forget(&run()).unwrap();
        assert_eq!(fs::read_dir(dir.path().join("runs")).unwrap().count(), 0);
        let fresh = states.get(&run(), "scaffold", true).unwrap();
        assert_eq!(
            fresh.on_assignment(9, Digest::hash(b""), Some(6), true),
            AssignmentAction::Lost { ours: None }
        );
    }
}
