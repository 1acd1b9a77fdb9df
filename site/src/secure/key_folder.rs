//! On-disk keys and commitments for secure aggregation.
//!
//! ```text
//! STATE_DIR/vouching.key          identity key, kept permanently
//! STATE_DIR/secure/CACHEDIR.TAG   asks backup tools to skip this folder
//! STATE_DIR/secure/RUN.key        mask key, kept until the run ends
//! STATE_DIR/secure/RUN.record     last upload and last vote, kept permanently
//! STATE_DIR/secure/RUN.noised     masking group of each update with a noise share, kept permanently
//! STATE_DIR/secure/evaluated      sites with which each model was evaluated: see `evaluated_models`
//! STATE_DIR/secure/models         models that the worker has trained: see `models`
//! ```
//!
//! A worker restored from a backup would forget its last vote and could be made to vote twice. Without its
//! mask key it must repeat the key exchange instead. The mask keys are therefore in a folder that backups
//! skip.
//!
//! An ended run can reappear if the coordinator is restored from a backup. Records are therefore kept,
//! without their secrets, so that a worker never takes part in a round twice.
//!
//! A coordinator with a new data directory numbers its runs from 1 again and may reuse names, but it has a
//! new history id. A coordinator can claim any history id. A change of history therefore replaces the mask
//! key but erases no commitments, which apply again if their history returns.

use masks::{Digest, MaskKey, WorkerSigningKey, participant::ParticipantRecord};
use platform::files;
use serde::{Deserialize, Serialize};
use spec::names::RunId;
use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

/// Content of `CACHEDIR.TAG`. Backup tools recognise its first line (bford.info/cachedir).
const TAG: &str = "Signature: 8a477f597d28d172789f06886806bc55\n# Keys and votes of starling. A copy of them that is put \
                   back could open a single update.\n";
/// A run's keys are erased after this long without activity, in case the worker missed the end of the run.
const KEY_RETENTION: Duration = Duration::from_hours(30 * 24);
pub(super) const KEY: &str = "key";
pub(super) const RECORD: &str = "record";
pub(super) const NOISED: &str = "noised";
/// Size of an entry in the `.noised` file: the round, the update's digest and the group's digest.
pub(super) const NOISED_ENTRY: usize = 8 + 32 + 32;

/// Error in reading or writing a key file.
#[derive(Debug, thiserror::Error)]
#[error("{}: {error}", path.display())]
pub struct KeyFileError {
    /// Path of the file.
    path: PathBuf,
    /// Underlying error.
    error: io::Error,
}

impl KeyFileError {
    pub fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        |error| Self { path, error }
    }

    /// Returns whether the file's content is the problem, as opposed to access to it.
    pub fn is_damage(&self) -> bool {
        self.error.kind() == ErrorKind::InvalidData
    }
}

/// A worker's persistent commitments in one run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredCommitments {
    /// Last upload and last vote.
    pub(super) record: ParticipantRecord,
    /// Digest of the update that the upload secret was generated for. The secret never masks any other
    /// update.
    pub(super) update: Option<Digest>,
    /// Fingerprint of the federation secret with which the upload secret was used. Earlier releases did not store it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) federation: Option<String>,
    /// History id of the run's coordinator. Backups of a coordinator share its id.
    #[serde(default)]
    pub(super) history: u64,
    /// Commitments that were made in runs of the same name under other histories.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    other_histories: BTreeMap<u64, ParticipantRecord>,
}

impl StoredCommitments {
    fn without_secret(self) -> Self {
        Self { record: self.record.without_secret(), update: None, ..self }
    }
}

/// Paths of the per-run key folder and the worker's identity key.
#[derive(Debug)]
pub(super) struct KeyFolder {
    vouching: PathBuf,
    runs: PathBuf,
}

impl KeyFolder {
    /// Opens the folder and completes any cleanup that a crash interrupted.
    pub(super) fn open(state_dir: &Path) -> Result<Self, KeyFileError> {
        let runs = folder(state_dir);
        let open = || {
            fs::create_dir_all(&runs)?;
            files::remove_partial(&runs)?;
            files::finish_erasing(&runs)?;
            let tag = runs.join("CACHEDIR.TAG");
            // Write the tag before any key exists.
            if tag.exists() { Ok(()) } else { write(&tag, TAG.as_bytes()) }
        };
        open().map_err(KeyFileError::at(&runs))?;
        super::integrity::check_files(state_dir)?;
        let folder = Self { vouching: vouching_file(state_dir), runs };
        folder.erase_inactive_keys(SystemTime::now())?;
        Ok(folder)
    }

    /// Returns the identity key by which other workers recognise this one.
    pub(super) fn vouching_key(&self) -> Result<WorkerSigningKey, KeyFileError> {
        Ok(WorkerSigningKey::new(&read_or_generate(&self.vouching)?))
    }

    /// Reads a run's mask key, if there is one.
    pub(super) fn mask_key(&self, run: &RunId) -> Result<Option<MaskKey>, KeyFileError> {
        Ok(read_key(&self.path(run, KEY))?.map(MaskKey::new))
    }

    /// Returns the mask key for a run under this coordinator history. A new key is stored durably before it
    /// is used.
    pub(super) fn make_mask_key(&self, run: &RunId, history: u64) -> Result<MaskKey, KeyFileError> {
        let path = self.path(run, KEY);
        if path.exists() && self.stored(run)?.history != history {
            // The existing key belongs to another history, whose run will never be reported as ended.
            self.erase_key(run)?;
        }
        if !path.exists() {
            self.begin(run, history)?;
        }
        read_or_generate(&path).map(MaskKey::new)
    }

    /// Prepares the record for a new key. The commitments made under this history stay in force.
    fn begin(&self, run: &RunId, history: u64) -> Result<(), KeyFileError> {
        let before = self.stored(run)?.without_secret();
        if before.history == history {
            return self.store(run, &before);
        }
        let mut other_histories = before.other_histories;
        let record = other_histories.remove(&history).unwrap_or_default();
        if let Some(last) = before.record.last() {
            tracing::warn!(
                %run,
                "this worker knows a run of that name, up to round {last}, from another coordinator, or from the time before \
                 this one's data directory was recreated. If neither applies, ask the coordinator's operator: the difference of \
                 two sums of the same round may show one worker's update"
            );
            other_histories.insert(before.history, before.record);
        }
        self.store(
            run,
            &StoredCommitments { record, update: None, federation: None, history, other_histories },
        )
    }

    /// Durably binds an update with a noise share to a masking group. Returns false if it is bound to another group.
    pub(super) fn bind_noised(
        &self,
        run: &RunId,
        round: u64,
        update: &Digest,
        group: &Digest,
    ) -> Result<bool, KeyFileError> {
        let path = self.path(run, NOISED);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.map_err(KeyFileError::at(&path))?,
        };
        let (entries, []) = bytes.as_chunks::<NOISED_ENTRY>() else {
            let text =
                format!("{} bytes, expected a multiple of {NOISED_ENTRY}; submit a new run", bytes.len());
            return Err(KeyFileError::at(&path)(io::Error::new(ErrorKind::InvalidData, text)));
        };
        let key = [round.to_le_bytes().as_slice(), update].concat();
        if let Some(bound) = entries.iter().find_map(|entry| entry.strip_prefix(key.as_slice())) {
            return Ok(bound == group);
        }
        write(&path, &[bytes.as_slice(), &key, group].concat()).map_err(KeyFileError::at(&path))?;
        Ok(true)
    }

    pub(super) fn stored(&self, run: &RunId) -> Result<StoredCommitments, KeyFileError> {
        let path = self.path(run, RECORD);
        let read = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(StoredCommitments::default()),
            read => read.and_then(|bytes| serde_json::from_slice(&bytes).map_err(Into::into)),
        };
        read.map_err(KeyFileError::at(&path))
    }

    pub(super) fn store(&self, run: &RunId, stored: &StoredCommitments) -> Result<(), KeyFileError> {
        let path = self.path(run, RECORD);
        let bytes = serde_json::to_vec(stored).map_err(Into::into);
        bytes.and_then(|bytes| write(&path, &bytes)).map_err(KeyFileError::at(&path))
    }

    pub(super) fn erase_key(&self, run: &RunId) -> Result<(), KeyFileError> {
        let path = self.path(run, KEY);
        files::erase_file(&path).map_err(KeyFileError::at(&path))
    }

    fn path(&self, run: &RunId, extension: &str) -> PathBuf {
        // Do not use `with_extension`, because a run id may contain dots.
        self.runs.join(format!("{run}.{extension}"))
    }

    /// Erases the keys of runs that have been inactive for too long.
    fn erase_inactive_keys(&self, now: SystemTime) -> Result<(), KeyFileError> {
        let is_silent = |path: &Path| {
            let changed = fs::metadata(path).and_then(|data| data.modified());
            changed.is_ok_and(|changed| now.duration_since(changed).unwrap_or_default() > KEY_RETENTION)
        };
        let entries = fs::read_dir(&self.runs).map_err(KeyFileError::at(&self.runs))?;
        for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
            let is_key = path.extension().is_some_and(|extension| extension == KEY);
            let run = path.file_stem().and_then(|name| name.to_str()?.parse::<RunId>().ok());
            if let Some(run) = run.filter(|_| is_key && is_silent(&path))
                && (is_silent(&self.path(&run, RECORD)) || !self.path(&run, RECORD).exists())
            {
                self.store(&run, &self.stored(&run)?.without_secret())?;
                self.erase_key(&run)?;
            }
        }
        Ok(())
    }
}

/// Returns the folder that backups should skip.
pub(crate) fn folder(state_dir: &Path) -> PathBuf {
    state_dir.join("secure")
}

/// Path of the mask key of a run.
pub(super) fn mask_key_file(state_dir: &Path, run: &RunId) -> PathBuf {
    folder(state_dir).join(format!("{run}.{KEY}"))
}

/// Returns the path of a worker's identity key.
pub(super) fn vouching_file(state_dir: &Path) -> PathBuf {
    state_dir.join("vouching.key")
}

fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    files::replace_file(path, files::SECRET, |out| out.write_all(bytes))
}

fn read_key(path: &Path) -> Result<Option<Digest>, KeyFileError> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes.map_err(KeyFileError::at(path))?,
    };
    let key = bytes.as_slice().try_into().map_err(|_| {
        let text = format!("a key of {} bytes, expected 32; restore the file, or remove it", bytes.len());
        io::Error::new(ErrorKind::InvalidData, text)
    });
    key.map(Some).map_err(KeyFileError::at(path))
}

/// Reads a key, generating it if it does not exist. If two processes race, both get the winner's key.
pub(super) fn read_or_generate(path: &Path) -> Result<Digest, KeyFileError> {
    if let Some(key) = read_key(path)? {
        return Ok(key);
    }
    let drawn: Digest = identity::random();
    match files::create_file(path, files::SECRET, |out| out.write_all(&drawn)) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        made => made.map_err(KeyFileError::at(path))?,
    }
    Ok(read_key(path)?.unwrap_or(drawn))
}

#[cfg(test)]
mod tests {
    use super::*;
    use masks::participant::Commitment;
    use std::{collections::BTreeSet, os::unix::fs::PermissionsExt};

    const HISTORY: u64 = 7;

    fn run() -> RunId {
        "heart.v1-1".parse().unwrap()
    }

    fn stored() -> StoredCommitments {
        let record = ParticipantRecord {
            voted: Some(Commitment { round: 4, to: [1; 32] }),
            ..ParticipantRecord::default()
        };
        StoredCommitments { record, update: Some([2; 32]), history: HISTORY, ..StoredCommitments::default() }
    }

    #[test]
    fn keys_and_commitments_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let folder = KeyFolder::open(dir.path()).unwrap();
        let keys = |folder: &KeyFolder| {
            (
                folder.vouching_key().unwrap().public(),
                *folder.make_mask_key(&run(), HISTORY).unwrap().public(),
            )
        };
        let made = keys(&folder);
        folder.store(&run(), &stored()).unwrap();
        let folder = KeyFolder::open(dir.path()).unwrap();
        assert_eq!((keys(&folder), folder.stored(&run()).unwrap()), (made, stored()));
    }

    #[test]
    fn run_keys_are_excluded_from_backups_and_readable_only_by_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        KeyFolder::open(dir.path()).unwrap().make_mask_key(&run(), HISTORY).unwrap();
        let tag = fs::read_to_string(dir.path().join("secure/CACHEDIR.TAG")).unwrap();
        assert!(tag.starts_with("Signature: 8a477f597d28d172789f06886806bc55\n"));
        let key = fs::metadata(dir.path().join("secure/heart.v1-1.key")).unwrap();
        assert_eq!(key.permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_new_mask_key_inherits_commitments_only_from_the_same_run() {
        let dir = tempfile::tempdir().unwrap();
        let folder = KeyFolder::open(dir.path()).unwrap();
        let mut keys = BTreeSet::new();
        for (history, kept) in [(HISTORY, stored().record), (HISTORY + 1, ParticipantRecord::default())] {
            keys.insert(*folder.make_mask_key(&run(), HISTORY).unwrap().public());
            folder.store(&run(), &stored()).unwrap();
            folder.erase_key(&run()).unwrap();
            keys.insert(*folder.make_mask_key(&run(), history).unwrap().public());
            let found = folder.stored(&run()).unwrap();
            assert_eq!((found.record, found.update, found.history), (kept, None, history));
            folder.erase_key(&run()).unwrap();
        }
        assert_eq!(keys.len(), 4, "no key comes twice");
    }

    #[test]
    fn a_record_of_an_earlier_release_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let folder = KeyFolder::open(dir.path()).unwrap();
        let record = serde_json::json!({
            "record": { "uploaded": null, "secret": null, "voted": { "round": 4, "to": vec![1; 32] } },
            "update": vec![2; 32],
            "history": HISTORY,
        });
        fs::write(folder.path(&run(), RECORD), record.to_string()).unwrap();
        assert_eq!(folder.stored(&run()).unwrap(), stored());
    }

    #[test]
    fn a_damaged_file_is_named_and_stays() {
        let dir = tempfile::tempdir().unwrap();
        let folder = KeyFolder::open(dir.path()).unwrap();
        let path = dir.path().join("secure/heart.v1-1.record");
        fs::write(&path, "{\"record\"").unwrap();
        assert!(folder.stored(&run()).unwrap_err().to_string().contains("heart.v1-1.record"));
        fs::write(folder.path(&run(), NOISED), [0; NOISED_ENTRY - 1]).unwrap();
        let error = folder.bind_noised(&run(), 0, &[1; 32], &[2; 32]).unwrap_err().to_string();
        assert!(error.contains("heart.v1-1.noised: 71 bytes"), "{error}");
        fs::write(vouching_file(dir.path()), "short").unwrap();
        let error = folder.vouching_key().unwrap_err().to_string();
        assert!(error.contains("vouching.key: a key of 5 bytes, expected 32"), "{error}");
    }

    #[test]
    fn keys_of_a_run_whose_end_was_missed_are_erased() {
        let dir = tempfile::tempdir().unwrap();
        let folder = KeyFolder::open(dir.path()).unwrap();
        folder.make_mask_key(&run(), HISTORY).unwrap();
        folder.store(&run(), &stored()).unwrap();
        folder.erase_inactive_keys(SystemTime::now() + KEY_RETENTION / 2).unwrap();
        assert!(folder.mask_key(&run()).unwrap().is_some());
        folder.erase_inactive_keys(SystemTime::now() + KEY_RETENTION * 2).unwrap();
        assert_eq!(
            (folder.mask_key(&run()).unwrap().is_none(), folder.stored(&run()).unwrap()),
            (true, stored().without_secret())
        );
    }
}
