//! Detects empty or truncated files of secure aggregation before the worker starts.
//!
//! The worker replaces each of these files atomically and never writes an empty one. Such a file therefore comes
//! from a failed copy or a damaged disk, and treating it as new would forget keys or votes.

use super::{
    KeyFileError, KnownWorker, KnownWorkers,
    key_folder::{KEY, NOISED, NOISED_ENTRY, RECORD, StoredCommitments, folder, vouching_file},
    trained_models::TrainedModels,
};
use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind},
    path::Path,
};

/// Checks the keys, commitments and remembered workers in a state directory, without changing anything.
///
/// # Errors
/// Names the first file that is unreadable or incomplete, and how to recover.
pub fn check_files(state_dir: &Path) -> Result<(), KeyFileError> {
    let is_key = |bytes: &[u8]| bytes.len() == size_of::<masks::Digest>();
    let advice = "restore it from a backup, or remove it and ask the other owners to trust the new key \
                  (`starling worker trust`)";
    check(&vouching_file(state_dir), is_key, advice)?;
    let is_list = |bytes: &[u8]| serde_json::from_slice::<BTreeMap<String, KnownWorker>>(bytes).is_ok();
    let advice = "restore it from a backup, or remove it to trust the other workers' keys on first use again";
    check(KnownWorkers::new(state_dir).path(), is_list, advice)?;
    let advice = "restore it from a backup, or remove it and lose the warnings about repeated models";
    check(TrainedModels::new(state_dir).path(), |bytes| bytes.ends_with(b"\n"), advice)?;
    let folder = folder(state_dir);
    let entries = match fs::read_dir(&folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(KeyFileError::at(&folder))?,
    };
    for entry in entries {
        let path = entry.map_err(KeyFileError::at(&folder))?.path();
        let is_whole: fn(&[u8]) -> bool = match path.extension().and_then(|extension| extension.to_str()) {
            Some(KEY) => is_key,
            Some(RECORD) => |bytes| serde_json::from_slice::<StoredCommitments>(bytes).is_ok(),
            Some(NOISED) => |bytes| bytes.len().is_multiple_of(NOISED_ENTRY),
            _ => continue,
        };
        let run = path.file_stem().unwrap_or_default().to_string_lossy();
        let advice = format!(
            "restore it from a backup only if that was made after this worker's last round, because an older copy \
             could expose an update. Otherwise have the run `{run}` cancelled, and remove {run}.{KEY}, {run}.{RECORD} \
             and {run}.{NOISED} from this folder"
        );
        check(&path, is_whole, &advice)?;
    }
    Ok(())
}

/// Fails if a file exists and is empty or not whole.
fn check(path: &Path, is_whole: impl Fn(&[u8]) -> bool, advice: &str) -> Result<(), KeyFileError> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        bytes => bytes.map_err(KeyFileError::at(path))?,
    };
    let problem = match bytes.len() {
        0 => "the file is empty".to_owned(),
        _ if is_whole(&bytes) => return Ok(()),
        length => format!("the file is truncated or damaged ({length} bytes)"),
    };
    Err(KeyFileError::at(path)(io::Error::new(ErrorKind::InvalidData, format!("{problem}; {advice}"))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::secure::SecureConfig,
        secure::{SecureRounds, key_folder::KeyFolder},
    };
    use proto::digest::Digest;
    use spec::names::RunId;

    #[test]
    fn an_empty_or_truncated_file_stops_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let settings = SecureConfig::new(masks::FederationSecret([3; 32]));
        let open = || SecureRounds::open(dir.path(), &"w".parse().unwrap(), &settings);
        let run: RunId = "r-1".parse().unwrap();
        let rounds = open().unwrap();
        rounds.introduce(&run).unwrap();
        rounds.note_model(&run, 0, &Digest::hash(b"model")).unwrap();
        KeyFolder::open(dir.path()).unwrap().bind_noised(&run, 0, &[1; 32], &[2; 32]).unwrap();
        KnownWorkers::new(dir.path()).remember(&BTreeMap::from([("v".to_owned(), [4; 32])])).unwrap();
        for name in [
            "vouching.key",
            "coworkers.json",
            "secure/models",
            "secure/r-1.key",
            "secure/r-1.record",
            "secure/r-1.noised",
        ] {
            let path = dir.path().join(name);
            let whole = fs::read(&path).unwrap();
            for cut in [0, whole.len() / 2, whole.len() - 1] {
                fs::write(&path, &whole[..cut]).unwrap();
                let error = open().unwrap_err().to_string();
                assert!(error.contains(name) && error.contains("from a backup"), "{error}");
            }
            fs::write(&path, whole).unwrap();
            open().unwrap();
        }
    }
}
