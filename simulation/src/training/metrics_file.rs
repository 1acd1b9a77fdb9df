//! Writes `metrics.jsonl` one line at a time, so that other processes can follow it. A resumed simulation
//! drops the records of the rounds that it repeats.

use super::SimulationError;
use algorithms::evaluation::EvaluationSummary;
use platform::files;
use proto::event::SummarisedRecord;
use serde::{Serialize, de::DeserializeOwned};
use std::{
    fs::File,
    io::Write,
    path::{Path, PathBuf},
};

/// Name of the metrics file.
const METRICS: &str = "metrics.jsonl";

/// The open metrics file and the records written so far.
#[derive(Debug)]
pub(crate) struct MetricsFile<L> {
    path: PathBuf,
    file: File,
    pub(crate) lines: Vec<L>,
}

impl<L: Serialize + DeserializeOwned> MetricsFile<L> {
    /// Opens the metrics file in `folder`, keeping only the first `rounds` records.
    pub(crate) fn open(folder: &Path, rounds: u64) -> Result<Self, SimulationError> {
        let path = folder.join(METRICS);
        let old = if rounds > 0 { std::fs::read_to_string(&path) } else { Ok(String::new()) };
        let old = old.map_err(|error| SimulationError::file(&path, error))?;
        let kept: Vec<&str> = old.lines().take(rounds as usize).collect();
        let read = |line: &&str| serde_json::from_str(line);
        let lines: Vec<L> = kept
            .iter()
            .map(read)
            .collect::<Result<_, _>>()
            .map_err(|error| SimulationError::file(&path, error))?;
        if lines.len() as u64 != rounds {
            let text = format!("{} lines, but {rounds} rounds are committed", lines.len());
            return Err(SimulationError::file(&path, text));
        }
        let text: String = kept.iter().flat_map(|line| [*line, "\n"]).collect();
        let placed = files::replace_file(&path, files::SHARED, |out| out.write_all(text.as_bytes()));
        let opened = placed.and_then(|()| File::options().append(true).open(&path));
        let file = opened.map_err(|error| SimulationError::file(&path, error))?;
        Ok(Self { path, file, lines })
    }

    /// Appends a record.
    pub(crate) fn append(&mut self, line: L) -> Result<(), SimulationError> {
        self.append_with_summary(line, None, false)
    }

    /// Appends a record with the summary of its federated evaluation.
    pub(crate) fn append_with_summary(
        &mut self,
        line: L,
        summary: Option<EvaluationSummary>,
        with_curves: bool,
    ) -> Result<(), SimulationError> {
        let written = serde_json::to_string(&SummarisedRecord::new(&line, summary, with_curves))
            .map_err(std::io::Error::from)
            .and_then(|text| self.file.write_all(format!("{text}\n").as_bytes()));
        written.map_err(|error| SimulationError::file(&self.path, error))?;
        self.lines.push(line);
        Ok(())
    }
}
