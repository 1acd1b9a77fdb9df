//! Records the models that a worker has trained in secure rounds, to detect repeats.
//!
//! If two sums start from the same model and their groups differ by one worker, their difference approximates
//! that worker's update. A coordinator can cause this by voiding a round or starting a second run. Masks do
//! not prevent it, so the worker warns its owner. The record outlives the runs.

use super::key_folder::{KeyFileError, folder};
use platform::files;
use proto::digest::Digest;
use spec::names::RunId;
use std::{
    fs,
    io::{ErrorKind, Write},
    path::{Path, PathBuf},
};

/// Number of most recent models to remember.
const MOST: usize = 1_024;

/// A file with one `DIGEST RUN ROUND` line per trained model.
#[derive(Debug)]
pub(super) struct TrainedModels {
    file: PathBuf,
}

impl TrainedModels {
    /// Creates a handle to the file in a worker's state directory.
    pub(super) fn new(state_dir: &Path) -> Self {
        Self { file: folder(state_dir).join("models") }
    }

    pub(super) fn path(&self) -> &Path {
        &self.file
    }

    /// Records an analysis and its sites. If it ran before, but never with these sites, returns the latest such run.
    pub(super) fn record_analysis(
        &self,
        analysis: &str,
        sites: &[String],
        run: &RunId,
    ) -> Result<Option<String>, KeyFileError> {
        let with_any = self.record(&Digest::hash(analysis.as_bytes()), run, 0)?;
        let with_same =
            self.record(&Digest::hash(format!("{analysis} {}", sites.join(" ")).as_bytes()), run, 0)?;
        Ok(with_any.filter(|_| with_same.is_none()).map(|(run, _)| run))
    }

    /// Records a round's model. If it was trained in another round before, returns the latest such run and
    /// round.
    pub(super) fn record(
        &self,
        model: &Digest,
        run: &RunId,
        round: u64,
    ) -> Result<Option<(String, String)>, KeyFileError> {
        let text = match fs::read_to_string(&self.file) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read.map_err(KeyFileError::at(&self.file))?,
        };
        let line = format!("{model} {run} {round}");
        let mut lines: Vec<&str> = text.lines().collect();
        if lines.contains(&line.as_str()) {
            // This is a retry of the same upload.
            return Ok(None);
        }
        let model = model.to_string();
        let place = |line: &&str| {
            let (run, round) = line.strip_prefix(&model)?.trim_start().split_once(' ')?;
            Some((run.to_owned(), round.to_owned()))
        };
        let before = lines.iter().rev().find_map(place);
        lines.push(&line);
        let newest = &lines[lines.len().saturating_sub(MOST)..];
        let write = files::replace_file(&self.file, files::SECRET, |out| {
            newest.iter().try_for_each(|line| writeln!(out, "{line}"))
        });
        write.map_err(KeyFileError::at(&self.file))?;
        Ok(before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_model_is_detected_across_rounds_and_runs() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(folder(dir.path())).unwrap();
        let note = |model: u8, run: &str, round| {
            let models = TrainedModels::new(dir.path());
            models.record(&Digest([model; 32]), &run.parse().unwrap(), round).unwrap()
        };
        let place = |run: &str, round: &str| Some((run.to_owned(), round.to_owned()));
        assert_eq!([note(1, "a-1", 0), note(1, "a-1", 0), note(2, "a-1", 1)], [None, None, None]);
        assert_eq!(note(2, "a-1", 2), place("a-1", "1"), "after a void round");
        assert_eq!(note(1, "b-2", 0), place("a-1", "0"), "in a second run");
        let all = (0..MOST).map(|at| format!("{} c-3 {at}\n", Digest([if at == 0 { 4 } else { 3 }; 32])));
        fs::write(folder(dir.path()).join("models"), all.collect::<String>()).unwrap();
        note(5, "c-3", 9_999);
        assert_eq!(
            [note(4, "d-4", 0), note(3, "d-4", 1)],
            [None, place("c-3", "1023")],
            "the oldest is forgotten"
        );
    }
}
