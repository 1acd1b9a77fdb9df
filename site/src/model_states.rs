//! Removes the stored optimiser state of custom models, which `training` writes to `model-states/RUN`.

use platform::files;
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

/// Retention period for the state of a finished run.
pub(crate) const ARCHIVE_RETENTION: Duration = Duration::from_hours(30 * 24);
/// Marks the folder of a finished run. If the run is extended, its next round removes this file.
const FINISHED: &str = "finished";

pub(crate) fn folder(state_dir: &Path) -> PathBuf {
    state_dir.join("model-states")
}

pub(crate) fn forget(state_dir: &Path, run: &str) -> io::Result<()> {
    ignore_not_found(fs::remove_dir_all(folder(state_dir).join(run)))?;
    ignore_not_found(fs::remove_file(history_file(state_dir, run)))
}

/// No run id contains `@`.
fn history_file(state_dir: &Path, run: &str) -> PathBuf {
    folder(state_dir).join(format!("{run}@history"))
}

/// Removes the state that a run with the same id has left at another coordinator.
pub(crate) fn claim(state_dir: &Path, run: &str, history: u64) -> io::Result<()> {
    let (file, history) = (history_file(state_dir, run), history.to_string());
    if fs::read_to_string(&file).is_ok_and(|known| known == history) {
        return Ok(());
    }
    forget(state_dir, run)?;
    fs::create_dir_all(folder(state_dir))?;
    files::replace_file(&file, files::SECRET, |out| io::Write::write_all(out, history.as_bytes()))
}

/// Starts the retention period of a finished run, and removes the runs whose period has passed.
pub(crate) fn archive(state_dir: &Path, run: &str, now: SystemTime) -> io::Result<()> {
    ignore_not_found(fs::write(folder(state_dir).join(run).join(FINISHED), ""))?;
    if !folder(state_dir).join(run).exists() {
        forget(state_dir, run)?;
    }
    for entry in fs::read_dir(folder(state_dir)).into_iter().flatten().flatten() {
        let finished = entry.path().join(FINISHED).metadata().and_then(|metadata| metadata.modified());
        if finished.is_ok_and(|finished| now.duration_since(finished).unwrap_or_default() > ARCHIVE_RETENTION)
        {
            forget(state_dir, &entry.file_name().to_string_lossy())?;
        }
    }
    Ok(())
}

pub(crate) fn ignore_not_found(done: io::Result<()>) -> io::Result<()> {
    done.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_finished_runs_expire() {
        let dir = tempfile::tempdir().unwrap();
        let [paused, finished] = ["paused", "finished"].map(|run| folder(dir.path()).join(run));
        for run in [&paused, &finished] {
            fs::create_dir_all(run).unwrap();
        }
        archive(dir.path(), "finished", SystemTime::now()).unwrap();
        assert!(finished.exists());
        archive(dir.path(), "other", SystemTime::now() + 2 * ARCHIVE_RETENTION).unwrap();
        assert!(paused.exists() && !finished.exists());
    }

    #[test]
    fn another_coordinators_run_does_not_inherit_the_state() {
        let dir = tempfile::tempdir().unwrap();
        let run = folder(dir.path()).join("r-1");
        claim(dir.path(), "r-1", 1).unwrap();
        fs::create_dir(&run).unwrap();
        claim(dir.path(), "r-1", 1).unwrap();
        assert!(run.exists());
        claim(dir.path(), "r-1", 2).unwrap();
        assert!(!run.exists());
    }
}
