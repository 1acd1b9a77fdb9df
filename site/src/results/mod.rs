//! What a site keeps of each run in which it took part: the final model, its personalised model and its own
//! metrics.
//!
//! ```text
//! STATE_DIR/results/RUN/run.json              the run file, the run's state and the checksums of its models
//! STATE_DIR/results/RUN/metrics.jsonl         one line for each local run and each evaluation
//! STATE_DIR/results/RUN/summary.json          the summary of the result, once the run has finished
//! STATE_DIR/results/RUN/evaluation.json       at a peer, the final model's pooled figures and curves
//! STATE_DIR/results/RUN/own-evaluation.json   this site's latest figures and curves
//! STATE_DIR/results/RUN/evaluations/N.json    the same for round N, while that round's model may be delivered
//! STATE_DIR/results/RUN/comparison.json       the comparison with a model that the site has trained alone
//! STATE_DIR/results/RUN/rows.json             what became of the rows of this site's table
//! STATE_DIR/results/RUN/report.bin            the result of an analysis with `share_result`
//! STATE_DIR/results/RUN/shared.safetensors    the final model
//! STATE_DIR/results/RUN/personal.safetensors  the personalised model, if there is one
//! STATE_DIR/results/RUN/personal.state        its personal tensors, or the whole client state of a deleted run
//! STATE_DIR/final-models/MODEL.safetensors    a link for the process of a custom model
//! ```
//!
//! The worker never sends any of this, and needs only `personal.state`, for a run that continues a personalised
//! one. The owner may delete it at any time.
//! [`SiteResults`] reads it without the state directory's lock, and `recorder` writes it.

mod delivered;
mod metrics;
mod recorder;
#[cfg(test)]
mod tests;

use algorithms::evaluation::EvaluationSummary;
use causes::{CommandError, FailureCode};
pub use metrics::SiteMetrics;
use platform::files;
pub(crate) use recorder::{FINAL_MODEL_VARIABLE, model_link};
pub use recorder::{ModelVectors, ResultRecorder, write_model};
use spec::names::RunId;
use summary::{OwnFacts, ResultSummary};

use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

const RECORD: &str = "run.json";
const METRICS: &str = "metrics.jsonl";
const SUMMARY: &str = "summary.json";
const REPORT: &str = "report.bin";
const PERSONAL_STATE: &str = "personal.state";
const ROWS: &str = "rows.json";
const NOTES: &str = "notes.json";
const EVALUATION: &str = "evaluation.json";
const OWN_EVALUATION: &str = "own-evaluation.json";
const FIRST_MODEL: &str = "first-model.json";

/// Error in reading or writing a site's results.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ResultsError {
    /// An I/O operation failed.
    #[error("{}: {error}", path.display())]
    Io {
        /// Path of the file or folder.
        path: PathBuf,
        /// Underlying error.
        error: io::Error,
    },
    /// A file is corrupt or was edited.
    #[error("{} is damaged: {problem}; restore it from a backup", path.display())]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// The problem with its content.
        problem: String,
    },
    /// The coordinator announced a model that differs in shape from the one that this worker trained.
    #[error("the announced model is not that of the run: {0}")]
    Mismatch(String),
}

impl ResultsError {
    fn io(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        |error| Self::Io { path, error }
    }

    fn damaged(path: &Path, problem: impl std::fmt::Display) -> Self {
        Self::Damaged { path: path.to_owned(), problem: problem.to_string() }
    }
}

/// The state of a run, as far as this site knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteRunState {
    /// The site has not received the end of the run. The run may also be paused or have failed.
    Unfinished,
    /// The run has finished, but its final model has not arrived.
    AwaitingModel,
    /// The run has finished, and its final model is stored.
    Finished,
    /// The run was cancelled, or was deleted before its final model arrived.
    Cancelled,
}

/// One of the two models that a site can keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelKind {
    /// The model that all sites share.
    Shared,
    /// This site's personalised model.
    Personal,
}

impl ModelKind {
    fn file_name(self) -> &'static str {
        match self {
            Self::Shared => "shared.safetensors",
            Self::Personal => "personal.safetensors",
        }
    }
}

/// A stored model file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredModel {
    /// The round that produced the model, or `None` if no round was committed.
    pub round: Option<u64>,
    /// Digest of the weights.
    pub digest: Digest,
    /// Personal tensors that still have their initial values.
    pub untrained: Vec<String>,
    /// Digest of the whole file.
    checksum: Digest,
}

/// A site's record of one run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SiteRun {
    /// Name of the folder. It is the run's id, with a suffix such as `~1` if a later run has reused that id.
    #[serde(skip)]
    pub id: String,
    /// Name of the run in its run file.
    pub name: String,
    /// Address of the coordinator.
    pub coordinator: String,
    /// Time of the site's first job, in Unix seconds.
    pub started: u64,
    /// State of the run.
    pub state: SiteRunState,
    /// Number of trainable parameters.
    pub parameters: u64,
    /// Whether the run trains a personalised model at each site.
    pub is_personalised: bool,
    /// The final model. It is outdated while an extended run continues.
    pub shared: Option<StoredModel>,
    /// The personalised model.
    pub personal: Option<StoredModel>,
    /// History id of the coordinator, which distinguishes runs with the same id.
    history: u64,
    /// The run file as JSON, from the last job that this site admitted.
    spec: String,
    /// What a user of the final model must know, such as the members that it lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pooled_metrics: BTreeMap<String, f64>,
}

impl SiteRun {
    /// Returns what a user of the final model must know, such as the members that it lacks.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the final model's metrics on the held-out records of all peers, in a decentralised run.
    pub fn pooled_metrics(&self) -> &BTreeMap<String, f64> {
        &self.pooled_metrics
    }

    /// Returns the description of a model, if it is stored.
    pub fn model(&self, kind: ModelKind) -> Option<&StoredModel> {
        match kind {
            ModelKind::Shared => self.shared.as_ref(),
            ModelKind::Personal => self.personal.as_ref(),
        }
    }
}

/// Reads the results in a worker's state directory.
#[derive(Debug, Clone)]
pub struct SiteResults {
    folder: PathBuf,
}

impl SiteResults {
    /// Creates a handle to the results in a state directory.
    pub fn new(state_dir: &Path) -> Self {
        Self { folder: state_dir.join("results") }
    }

    /// Reads every run's record, in the order of their ids. A damaged record does not hide the others.
    ///
    /// # Errors
    /// Fails if the folder cannot be listed.
    pub fn runs(&self) -> Result<Vec<Result<SiteRun, ResultsError>>, ResultsError> {
        let entries = match fs::read_dir(&self.folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
        };
        let entries = entries.map_err(ResultsError::io(&self.folder))?;
        let mut ids: Vec<String> =
            entries.iter().filter_map(|entry| entry.file_name().into_string().ok()).collect();
        ids.sort();
        // An analysis has no parameters, and no result unless the run shares it.
        let is_listed = |run: &SiteRun| run.parameters > 0 || self.folder.join(&run.id).join(REPORT).exists();
        Ok(ids.iter().filter_map(|id| self.run(id).map(|run| run.filter(is_listed)).transpose()).collect())
    }

    /// Reads the result of an analysis. Returns `None` for any other run.
    pub fn report(&self, run: &SiteRun) -> Result<Option<analyses::Report>, ResultsError> {
        let path = self.folder.join(&run.id).join(REPORT);
        match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => analyses::Report::from_bytes(&bytes.map_err(ResultsError::io(&path))?)
                .map(Some)
                .map_err(|error| ResultsError::damaged(&path, error)),
        }
    }

    fn run(&self, id: &str) -> Result<Option<SiteRun>, ResultsError> {
        let path = self.folder.join(id).join(RECORD);
        let bytes = match fs::read(&path) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(None);
            }
            bytes => bytes.map_err(ResultsError::io(&path))?,
        };
        let run = serde_json::from_slice(&bytes).map_err(|error| ResultsError::damaged(&path, error))?;
        Ok(Some(SiteRun { id: id.to_owned(), ..run }))
    }

    /// Returns the summary of a run's result, with this site's own rows and warnings.
    pub fn summary(&self, run: &SiteRun) -> ResultSummary {
        let read = |name| fs::read_to_string(self.folder.join(&run.id).join(name)).unwrap_or_default();
        // Peers of older releases stored only sentences.
        let shared = ResultSummary::from_json(&read(SUMMARY))
            .unwrap_or_else(|| ResultSummary::from_older_peer(&run.warnings));
        let rounds = self.metrics(run).unwrap_or_default();
        let own = self.evaluation_at_site(run, &rounds);
        let scores = own.as_ref().map(|(_, own)| {
            let report = self.report(run).ok().flatten();
            summary::FinalScores::from_evaluation(own).with_classes_of(report.as_ref())
        });
        shared.for_owner(OwnFacts {
            scored_round: own.and_then(|(round, _)| round),
            scores: spec::RunSpec::from_json(&run.spec).ok().zip(scores),
            rows: serde_json::from_str(&read(ROWS)).ok(),
            notes: serde_json::from_str(&read(NOTES)).unwrap_or_default(),
            losses: rounds.iter().filter_map(|line| Some((line.round, line.train_loss?))).collect(),
            held_out_losses: rounds
                .iter()
                .filter_map(|line| Some((line.round, *line.delivered().get("loss")?, line.predictions?)))
                .collect(),
        })
    }

    /// Like [`Self::summary`], for the run with this id.
    pub fn summary_by_id(&self, run: &RunId) -> Option<ResultSummary> {
        Some(self.summary(&self.run(run.as_str()).ok()??))
    }

    /// Stores the summary of a run of which the site has results.
    pub fn keep_summary(&self, run: &RunId, summary: &ResultSummary) {
        self.keep_beside(run, SUMMARY, summary);
    }

    pub fn keep_evaluation(&self, run: &RunId, evaluation: &EvaluationSummary) {
        self.keep_beside(run, EVALUATION, evaluation);
    }

    /// Returns the pooled evaluation of a decentralised run's final model.
    pub fn evaluation(&self, run: &SiteRun) -> Option<EvaluationSummary> {
        serde_json::from_slice(&fs::read(self.folder.join(&run.id).join(EVALUATION)).ok()?).ok()
    }

    /// Returns the digest of the model that a run started from, if the site trained in its first round.
    pub fn first_model(&self, run: &SiteRun) -> Option<Digest> {
        serde_json::from_slice(&fs::read(self.folder.join(&run.id).join(FIRST_MODEL)).ok()?).ok()
    }

    fn keep_beside(&self, run: &RunId, name: &str, content: &impl Serialize) {
        let path = self.folder.join(run.as_str()).join(name);
        if path.with_file_name(RECORD).exists()
            && let Err(error) =
                files::replace_file(&path, files::SECRET, |out| Ok(serde_json::to_writer(out, content)?))
        {
            tracing::warn!(%run, %error, "cannot write {}", path.display());
        }
    }

    /// Returns the run file of the last job that this site admitted.
    pub fn run_file(&self, run: &SiteRun) -> Result<spec::RunSpec, ResultsError> {
        spec::RunSpec::from_json(&run.spec)
            .map_err(|error| ResultsError::damaged(&self.folder.join(&run.id).join(RECORD), error))
    }

    /// Returns whether the worker should ask the coordinator with this history id for a run's final model.
    pub fn lacks_model(&self, run: &str, history: u64) -> bool {
        let is_open =
            |run: &SiteRun| matches!(run.state, SiteRunState::Unfinished | SiteRunState::AwaitingModel);
        self.run(run).ok().flatten().is_some_and(|run| run.history == history && is_open(&run))
    }

    pub(crate) fn personal_state(&self, run: &RunId) -> PathBuf {
        self.folder.join(run.as_str()).join(PERSONAL_STATE)
    }

    /// Returns where to keep a deleted run's client state, if the site lacks the run's final personalised model.
    pub(crate) fn path_for_personal_state(&self, id: &str, history: u64) -> Option<PathBuf> {
        let run = self.run(id).ok()??;
        let is_written = run.state == SiteRunState::Finished && run.personal.is_some();
        (run.history == history && run.is_personalised && !is_written)
            .then(|| self.folder.join(id).join(PERSONAL_STATE))
    }

    /// Reads a run's metrics, with one record for each round. If a round was repeated, the last attempt counts.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if a complete line is corrupt.
    pub fn metrics(&self, run: &SiteRun) -> Result<Vec<SiteMetrics>, ResultsError> {
        let path = self.folder.join(&run.id).join(METRICS);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            bytes => bytes.map_err(ResultsError::io(&path))?,
        };
        let mut rounds = BTreeMap::<u64, SiteMetrics>::new();
        let lines = bytes.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n"));
        for (index, line) in lines.enumerate() {
            let record: SiteMetrics = serde_json::from_slice(line).map_err(|_| {
                ResultsError::damaged(&path, format!("line {} is not a metrics record", index + 1))
            })?;
            rounds.entry(record.round).or_default().update(record);
        }
        Ok(rounds.into_values().collect())
    }

    /// Reads and verifies a model's safetensors file. Returns `None` if the site does not have that model.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has changed.
    pub fn read_model(&self, run: &SiteRun, kind: ModelKind) -> Result<Option<Vec<u8>>, ResultsError> {
        let Some(model) = run.model(kind) else { return Ok(None) };
        let path = self.folder.join(&run.id).join(kind.file_name());
        let bytes = fs::read(&path).map_err(ResultsError::io(&path))?;
        if Digest::hash(&bytes) != model.checksum {
            return Err(ResultsError::damaged(
                &path,
                format!("its checksum differs from the one in {RECORD}"),
            ));
        }
        Ok(Some(bytes))
    }
}

impl From<ResultsError> for CommandError {
    fn from(error: ResultsError) -> Self {
        let code =
            if matches!(error, ResultsError::Io { .. }) { FailureCode::NotFound } else { FailureCode::Data };
        Self::new(code, error)
    }
}
