//! Alerts: conditions of a run that an operator should know about, such as a worker that cannot take part.

use crate::v1::RunAlert;

/// The kind of an alert. It is sent as text, so that a client can display kinds that it does not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum AlertKind {
    /// A worker is shut out of the run until an operator or its owner acts.
    WorkerExcluded,
    /// The run waits for a worker that is busy with another run.
    WorkerBusy,
    /// An evaluation produced no metrics, or lacks those of a worker.
    MetricMissing,
    /// The `[shard]` settings of workers overlap.
    ShardConflict,
    /// An update is all zeros. This is a single event and not a lasting condition, so it is only in the event log.
    EmptyUpdate,
    /// Sites seem to record a column in different units or codes.
    DataMismatch,
    /// A masked private analysis has paused itself, to keep the answers that were already charged.
    AnalysisPaused,
    /// A site leaves out or truncates some of its training records.
    RecordsIncomplete,
    /// The run cannot continue until a disconnected worker returns.
    WorkerMissing,
    /// Sites have installed different code for a custom model.
    CodeMismatch,
    /// The workers' query budgets do not cover a black-box run, or may not. It is only in the event log.
    QueryBudget,
    /// A worker does not describe its data, and the coordinator cannot build the model without that.
    ModelUnavailable,
}

impl AlertKind {
    /// The kinds of lasting conditions that Prometheus metrics count.
    pub const ALL: [Self; 4] =
        [Self::WorkerExcluded, Self::WorkerBusy, Self::MetricMissing, Self::ShardConflict];

    /// Returns the value of `RunAlert::kind`.
    pub fn label(self) -> &'static str {
        match self {
            Self::WorkerExcluded => "worker_excluded",
            Self::WorkerBusy => "worker_busy",
            Self::MetricMissing => "metric_missing",
            Self::ShardConflict => "shard_conflict",
            Self::EmptyUpdate => "empty_update",
            Self::DataMismatch => "data_mismatch",
            Self::AnalysisPaused => "analysis_paused",
            Self::RecordsIncomplete => "records_incomplete",
            Self::WorkerMissing => "worker_missing",
            Self::CodeMismatch => "code_mismatch",
            Self::QueryBudget => "query_budget",
            Self::ModelUnavailable => "model_unavailable",
        }
    }
}

impl RunAlert {
    /// Creates an alert. `worker` is empty if the alert concerns the whole run.
    pub fn new(kind: AlertKind, worker: &str, detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            kind: kind.label().to_owned(),
            worker: worker.to_owned(),
            detail: detail.into(),
            remedy: remedy.into(),
            other_run: String::new(),
        }
    }

    /// Returns whether the alert is of this kind.
    pub fn is(&self, kind: AlertKind) -> bool {
        self.kind == kind.label()
    }

    /// Returns the problem and the next step as one line.
    pub fn message(&self) -> String {
        if self.remedy.is_empty() { self.detail.clone() } else { format!("{}; {}", self.detail, self.remedy) }
    }
}
