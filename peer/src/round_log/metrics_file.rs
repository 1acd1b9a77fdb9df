//! A peer's `metrics.jsonl`, with a write-ahead file that makes it complete after a crash.
//!
//! A round's line waits for the other peers' reports, and its training loss is known a whole round earlier. Both
//! are saved in `metrics.pending` before the peer's state moves past them. A restarted peer appends the lines
//! that are missing, so each round appears exactly once.

use platform::files;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use site::json_lines;
use std::{
    fs,
    io::{self, BufRead, BufReader},
    path::PathBuf,
};

/// A local run whose round has not been measured yet.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct TrainedRound {
    pub(crate) round: u64,
    /// The mean training loss, if it is finite.
    pub(crate) loss: Option<f64>,
}

/// Content of `metrics.pending`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PendingMetrics {
    /// Provisional lines, oldest first. Some may have been written since.
    pub(super) lines: Vec<Value>,
    pub(super) trained: Option<TrainedRound>,
}

/// Writes the two files. Failures are only logged, because training does not depend on them.
#[derive(Debug)]
pub(super) struct MetricsFile {
    path: PathBuf,
}

impl MetricsFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path }
    }

    /// Appends the lines that an earlier process left pending, and returns its unmeasured local run.
    pub(super) fn recover(&self) -> Option<TrainedRound> {
        let bytes = fs::read(self.path.with_extension("pending")).ok()?;
        let PendingMetrics { lines, trained } = serde_json::from_slice(&bytes).ok()?;
        let last = self.last_line().unwrap_or_default();
        let is_last = |line: &Value| ["round", "model_digest"].iter().all(|key| line[key] == last[key]);
        let written = lines.iter().rposition(is_last).map_or(0, |at| at + 1);
        for line in &lines[written..] {
            self.append(line);
        }
        trained
    }

    fn last_line(&self) -> Option<Value> {
        let mut reader = BufReader::new(fs::File::open(&self.path).ok()?);
        let (mut line, mut last) = (Vec::new(), Vec::new());
        while reader.read_until(b'\n', &mut line).ok()? > 0 && line.ends_with(b"\n") {
            last = std::mem::take(&mut line);
        }
        serde_json::from_slice(&last).ok()
    }

    pub(super) fn append(&self, line: &impl Serialize) {
        self.warn_on_error(json_lines::append(&self.path, files::SHARED, line));
    }

    /// Replaces the pending file atomically. Like the lines themselves, it is not synced to the disk.
    pub(super) fn save_pending(&self, pending: &PendingMetrics) {
        let new = self.path.with_extension("pending-new");
        let save = || {
            fs::write(&new, serde_json::to_vec(pending)?)?;
            platform::fs::rename(&new, self.path.with_extension("pending"))
        };
        self.warn_on_error(save());
    }

    fn warn_on_error(&self, written: io::Result<()>) {
        if let Err(error) = written {
            tracing::warn!(file = %self.path.display(), %error, "a line of metrics was not written");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_pending_line_is_written_exactly_once() {
        let line = |round: u64| json!({"round": round, "model_digest": "d"});
        let trained = Some(TrainedRound { round: 3, loss: Some(0.5) });
        for written in 0..=3 {
            let folder = tempfile::tempdir().unwrap();
            let file = MetricsFile::new(folder.path().join("metrics.jsonl"));
            file.save_pending(&PendingMetrics { lines: (0..3).map(line).collect(), trained });
            (0..written).for_each(|round| file.append(&line(round)));
            assert_eq!([file.recover(), file.recover()], [trained; 2]);
            let text = fs::read_to_string(&file.path).unwrap();
            let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            assert_eq!(lines, [0, 1, 2].map(line));
        }
    }
}
