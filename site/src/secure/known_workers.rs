//! Trust on first use for other workers' keys, as SSH does for hosts.
//!
//! These keys apply unless the owner configures a file of known workers. A different key under a known name
//! is rejected, because the coordinator could have forged it. The owner accepts it with `starling worker
//! trust NAME`. That command edits the file while the worker runs, so the file has a lock.

use super::key_folder::KeyFileError;
use masks::{Digest, Fingerprint};
use page::table::instant;
use platform::files;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind},
    path::{self, Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

/// A worker whose key is remembered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownWorker {
    /// The key that this worker must present.
    pub key: Fingerprint,
    /// Time at which the key was accepted, in Unix seconds.
    pub since: u64,
    /// The most recent different key that was presented under this name and rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Fingerprint>,
}

/// Why a worker's new key cannot be trusted.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// The worker is unknown or has presented no new key.
    #[error("{0}")]
    Nothing(String),
    /// The file cannot be used.
    #[error(transparent)]
    File(#[from] KeyFileError),
}

/// The file of remembered keys.
#[derive(Debug, Clone)]
pub struct KnownWorkers {
    path: PathBuf,
}

impl KnownWorkers {
    /// Creates a handle to the file in a worker's state directory.
    pub fn new(state_dir: &Path) -> Self {
        Self { path: state_dir.join("coworkers.json") }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the remembered workers, by name.
    pub fn read(&self) -> Result<BTreeMap<String, KnownWorker>, KeyFileError> {
        let read = match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeMap::new()),
            read => read.and_then(|bytes| serde_json::from_slice(&bytes).map_err(io::Error::from)),
        };
        read.map_err(KeyFileError::at(&self.path))
    }

    fn change<T>(
        &self,
        change: impl FnOnce(&mut BTreeMap<String, KnownWorker>) -> T,
    ) -> Result<T, KeyFileError> {
        let lock = self.path.with_extension("lock");
        let locked = File::options().create(true).truncate(false).write(true).open(&lock);
        let _locked = locked.and_then(|file| file.lock().map(|()| file)).map_err(KeyFileError::at(&lock))?;
        let before = self.read()?;
        let mut after = before.clone();
        let result = change(&mut after);
        if after != before {
            let write = |out: &mut io::BufWriter<&File>| {
                serde_json::to_writer_pretty(out, &after).map_err(Into::into)
            };
            files::replace_file(&self.path, files::SHARED, write).map_err(KeyFileError::at(&self.path))?;
        }
        Ok(result)
    }

    /// Durably stores the keys of workers that are not known yet.
    pub fn remember(&self, newcomers: &BTreeMap<String, Digest>) -> Result<(), KeyFileError> {
        self.change(|known| {
            for (name, key) in newcomers {
                let newcomer = KnownWorker { key: Fingerprint(*key), since: now(), refused: None };
                known.entry(name.clone()).or_insert(newcomer);
            }
        })
    }

    /// Records a rejected key and returns instructions for the owner.
    pub(super) fn refuse(&self, name: &str, shown: Fingerprint) -> Result<String, KeyFileError> {
        let since = self.change(|known| {
            let coworker = known.get_mut(name)?;
            coworker.refused = Some(shown);
            Some(coworker.since)
        })?;
        let since = since.map_or_else(|| "before".to_owned(), |since| format!("on {}", instant(since)));
        let folder = self.path.parent().unwrap_or(Path::new("."));
        let folder = path::absolute(folder).unwrap_or_else(|_| folder.to_owned());
        Ok(format!(
            "\"{name}\" presents a different key than {since}. If its owner confirms by telephone that its \
             new key is {shown}, run `starling worker trust {name} --state-dir {}`. Until then this worker \
             sends no update",
            folder.display()
        ))
    }

    /// Accepts and returns the most recently rejected key for a name.
    ///
    /// # Errors
    /// Fails if no different key was presented or the file cannot be used.
    pub fn trust(&self, name: &str) -> Result<Fingerprint, TrustError> {
        let trusted = self.change(|known| {
            let Some(coworker) = known.get_mut(name) else {
                let names: Vec<&str> = known.keys().map(String::as_str).collect();
                let met = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
                return Err(format!("no worker `{name}` is known here; known workers: {met}"));
            };
            let Some(key) = coworker.refused.take() else {
                return Err(format!(
                    "`{name}` has presented no key other than {}, which has been trusted since {}",
                    coworker.key,
                    instant(coworker.since)
                ));
            };
            (coworker.key, coworker.since) = (key, now());
            Ok(key)
        })?;
        trusted.map_err(TrustError::Nothing)
    }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Digest = [1; 32];
    const NEW: Digest = [2; 32];

    fn met(dir: &Path) -> KnownWorkers {
        let coworkers = KnownWorkers::new(dir);
        coworkers.remember(&BTreeMap::from([("bethesda".to_owned(), OLD)])).unwrap();
        coworkers
    }

    fn key(coworkers: &KnownWorkers) -> Fingerprint {
        coworkers.read().unwrap()["bethesda"].key
    }

    #[test]
    fn the_first_key_seen_for_a_name_is_pinned() {
        let dir = tempfile::tempdir().unwrap();
        met(dir.path()).remember(&BTreeMap::from([("bethesda".to_owned(), NEW)])).unwrap();
        assert_eq!(key(&KnownWorkers::new(dir.path())), Fingerprint(OLD));
    }

    #[test]
    fn another_key_counts_once_its_owner_has_confirmed_it() {
        let dir = tempfile::tempdir().unwrap();
        let coworkers = met(dir.path());
        let message = coworkers.refuse("bethesda", Fingerprint(NEW)).unwrap();
        assert!(
            message.contains(&Fingerprint(NEW).to_string())
                && message.contains("starling worker trust bethesda"),
            "{message}"
        );
        assert_eq!(key(&coworkers), Fingerprint(OLD));
        assert_eq!(KnownWorkers::new(dir.path()).trust("bethesda").unwrap(), Fingerprint(NEW));
        assert_eq!(key(&coworkers), Fingerprint(NEW));
    }

    #[test]
    fn there_is_nothing_to_trust_unless_another_key_was_shown() {
        let dir = tempfile::tempdir().unwrap();
        let coworkers = met(dir.path());
        assert!(coworkers.trust("bethesda").unwrap_err().to_string().contains("no key other"));
        assert!(coworkers.trust("dulwich").unwrap_err().to_string().contains("workers: bethesda"));
        assert_eq!(key(&coworkers), Fingerprint(OLD));
    }
}
