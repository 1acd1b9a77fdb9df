//! The output of delivered code on real data. It may quote records, so only the owner can release it.
//!
//! The owner's command puts a copy into `code/released`. The worker records that copy as a disclosure and sends it.

use super::{CodeError, folder, newest_first};
use crate::Config;
use platform::files;
use proto::{
    code::{LOG_BYTES, printable_lines, tail},
    digest::Digest,
};
use serde::Serialize;
use spec::{RunSpec, names::RunId};
use std::{
    fs,
    io::{self, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

/// The number of runs whose logs are kept.
const LOGS_MAX: usize = 64;
const ID_DIGITS: usize = 16;

/// The end of what a run's code has printed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RunLog {
    /// The run's id.
    pub run: String,
    /// Identifies `text`, so that the owner releases exactly what was shown.
    pub id: String,
    /// The last 64 KiB, with control characters escaped.
    pub text: String,
    /// Time of the last output, in Unix seconds.
    pub modified: u64,
    /// Whether the data has a privacy budget, which does not cover a released log.
    pub is_budgeted: bool,
    /// Whether a released copy waits to be sent.
    pub is_queued: bool,
}

/// Returns the absolute path of a run's log, stores its run file next to it, and removes the oldest logs.
pub(super) fn prepare(config: &Config, run: &str, spec: &RunSpec) -> io::Result<PathBuf> {
    let logs = folder(config, "logs");
    fs::create_dir_all(&logs)?;
    fs::create_dir_all(folder(config, "released"))?;
    let run_file = logs.join(format!("{run}.json"));
    files::replace_file(&run_file, files::SECRET, |out| out.write_all(spec.to_json().as_bytes()))?;
    for old in run_files(config).skip(LOGS_MAX) {
        let _ = fs::remove_file(old.with_extension("log"));
        fs::remove_file(old)?;
    }
    std::path::absolute(run_file.with_extension("log"))
}

fn run_files(config: &Config) -> impl Iterator<Item = PathBuf> + use<> {
    let files = newest_first(&folder(config, "logs")).into_iter();
    files.filter(|file| file.extension().is_some_and(|extension| extension == "json"))
}

pub(super) fn run_file(config: &Config, run: &str) -> Option<RunSpec> {
    RunSpec::from_json(&fs::read_to_string(folder(config, "logs").join(format!("{run}.json"))).ok()?).ok()
}

fn queued_file(config: &Config, run: &str) -> PathBuf {
    folder(config, "released").join(format!("{run}.txt"))
}

/// Reads the end of a log in printable form.
pub(super) fn read(log: &Path) -> io::Result<String> {
    let (mut file, mut bytes) = (fs::File::open(log)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_BYTES as u64)))?;
    file.take(LOG_BYTES as u64).read_to_end(&mut bytes)?;
    Ok(tail(&printable_lines(&String::from_utf8_lossy(&bytes)), LOG_BYTES).to_owned())
}

/// Lists the logs that are not empty, newest first.
pub fn logs(config: &Config) -> Result<Vec<RunLog>, CodeError> {
    let mut all = Vec::new();
    for path in run_files(config).map(|file| file.with_extension("log")).filter(|log| log.exists()) {
        let run = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let read = read(&path).and_then(|text| {
            Ok((
                text,
                path.metadata()?
                    .modified()?
                    .duration_since(std::time::UNIX_EPOCH)
                    .unwrap_or_default()
                    .as_secs(),
            ))
        });
        let (text, modified) = read.map_err(|source| CodeError::File { path, source })?;
        if !text.is_empty() {
            all.push(RunLog {
                id: Digest::hash(text.as_bytes()).to_string()[..ID_DIGITS].to_owned(),
                is_budgeted: run_file(config, &run)
                    .is_some_and(|spec| config.budgeted_ledger(&spec).is_some()),
                is_queued: queued_file(config, &run).exists(),
                run,
                text,
                modified,
            });
        }
    }
    Ok(all)
}

/// Releases the log with this `id`, or the owner's `edited` version of it. The worker sends it once it is connected.
pub fn release_log(config: &Config, run: &str, id: &str, edited: Option<&str>) -> Result<(), CodeError> {
    let log = logs(config)?.into_iter().find(|log| log.run == run).ok_or_else(|| {
        CodeError::NotFound(format!(
            "run `{}` has no log; see `starling worker code log`",
            run.escape_debug()
        ))
    })?;
    if edited.is_none() && log.id != id {
        return Err(CodeError::Invalid(format!(
            "the log of {run} does not have the id `{}`; it may have grown, so read it again",
            id.escape_debug()
        )));
    }
    let text = edited.map_or(log.text, printable_lines);
    if text.len() > LOG_BYTES {
        return Err(CodeError::Invalid(format!(
            "the edited log has {} bytes; the limit is {LOG_BYTES}",
            text.len()
        )));
    }
    let path = queued_file(config, run);
    let written = files::replace_file(&path, files::SECRET, |out| {
        // An owner who acts as root must leave a file that the worker's user can read.
        let _ = platform::access::give_file_to_owner(out.get_ref(), &config.state_dir);
        out.write_all(text.as_bytes())
    });
    written.map_err(|source| CodeError::File { path, source })
}

/// Returns the released logs that have not been sent, each with its run.
pub(crate) fn queued_logs(config: &Config) -> Vec<(RunId, RunSpec, String)> {
    let load = |file: PathBuf| {
        let run: RunId = file.file_name()?.to_str()?.strip_suffix(".txt")?.parse().ok()?;
        let spec = run_file(config, run.as_str())?;
        Some((run, spec, fs::read_to_string(file).ok()?))
    };
    newest_first(&folder(config, "released")).into_iter().filter_map(load).collect()
}

/// Removes a released log that is about to be sent.
pub(crate) fn unqueue_log(config: &Config, run: &RunId) -> io::Result<()> {
    fs::remove_file(queued_file(config, run.as_str()))
}
