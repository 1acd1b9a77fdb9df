//! Plain data types that the HTML pages, JSON and metrics are rendered from. The serving process fills them
//! in.

use crate::{MetricsHistory, history::RunTotals, plot::PlotPoint};
use identity::Identity;
use platform::system::ResourceUsage;
use privacy::{Adjacency, PrivacyUnit};
use proto::{
    event::RoundMetrics,
    v1::{CohortMember, RunAlert, RunSummary, WorkerSummary},
};
use serde::Serialize;
use serde_json::Value;
use std::{collections::BTreeMap, sync::Arc};

/// Status of a coordinator.
#[derive(Debug, Clone, Default)]
pub struct CoordinatorView {
    /// Version of the binary.
    pub version: String,
    /// Whether the coordinator is ready to serve.
    pub serving: bool,
    /// Reasons why the coordinator is not serving or is waiting.
    pub trouble: Vec<String>,
    /// Worker counts.
    pub fleet: WorkerCounts,
    /// Number of runs.
    pub runs: usize,
    /// Free bytes on the disk that stores runs and models, if known.
    pub free_bytes: Option<u64>,
}

/// Operational data of a coordinator that appears only in its Prometheus metrics.
#[derive(Debug, Clone, Default)]
pub struct OperationalMetrics {
    /// Certificates of the authority, the coordinator and workers.
    pub certificates: Vec<CertificateExpiry>,
    /// Time at which each worker was last seen, in milliseconds since the Unix epoch. Zero means unknown.
    pub seen_ms: BTreeMap<String, u64>,
    /// Number of failed disk writes since the coordinator started.
    pub store_errors: u64,
    /// Number of refused enrolments since the coordinator started.
    pub enrolments_refused: u64,
    /// Resource use of the process.
    pub usage: ResourceUsage,
}

/// Subject and expiry time of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateExpiry {
    /// Role of the subject, or `authority` for the certificate authority.
    pub role: &'static str,
    /// Name of the subject.
    pub name: String,
    /// Expiry time, in seconds since the Unix epoch.
    pub ends_s: u64,
}

impl From<Identity> for CertificateExpiry {
    fn from(holder: Identity) -> Self {
        Self { role: holder.role.label(), name: holder.name, ends_s: holder.not_after }
    }
}

/// Data for a worker's own Prometheus metrics. Counters start at zero when the process starts.
#[derive(Debug, Clone, Default)]
pub struct WorkerView {
    /// Version of the binary.
    pub version: String,
    /// Whether the worker has a session with the coordinator.
    pub connected: bool,
    /// Number of sessions opened.
    pub sessions: u64,
    /// Number of jobs started, by kind.
    pub jobs: Vec<(&'static str, u64)>,
    /// Number of assignments declined.
    pub declined: u64,
    /// Queries sent to each provider, in thousands. Private runs are excluded.
    pub queries: Vec<(String, u64)>,
    /// The worker's certificate, if it has one.
    pub certificate: Option<CertificateExpiry>,
    /// Resource use of the process.
    pub usage: ResourceUsage,
}

/// Numbers of workers by state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct WorkerCounts {
    /// Workers seen since the coordinator started, or in quarantine.
    pub known: usize,
    /// Workers with a session.
    pub connected: usize,
    /// Workers that may not send updates.
    pub quarantined: usize,
}

/// One page of a paginated list.
#[derive(Debug, Clone, Default)]
pub struct ListPage<T> {
    /// Items on this page.
    pub items: Vec<T>,
    /// One-based page number.
    pub page: usize,
    /// Total number of pages, at least 1.
    pub pages: usize,
}

impl<T> ListPage<T> {
    /// Returns the one-based page `page` of `all`, with `size` items per page. An out-of-range page number is
    /// clamped.
    pub fn new(all: Vec<T>, page: usize, size: usize) -> Self {
        let pages = all.len().div_ceil(size).max(1);
        let page = page.clamp(1, pages);
        Self { items: all.into_iter().skip((page - 1) * size).take(size).collect(), page, pages }
    }

    /// Returns a page with the same numbering and different items.
    pub fn with<U>(&self, items: Vec<U>) -> ListPage<U> {
        ListPage { items, page: self.page, pages: self.pages }
    }
}

/// Status and metrics of a run.
#[derive(Debug, Clone, Default)]
pub struct RunView {
    /// Identity, state and progress of the run.
    pub summary: RunSummary,
    /// The latest metrics record.
    pub last: Option<RoundMetrics>,
    /// The latest metrics record that holds a federated evaluation, with its per-site and per-class results.
    pub evaluation: Option<Arc<RoundMetrics>>,
    /// Downsampled metrics for plotting.
    pub points: Vec<PlotPoint>,
    /// Totals over all rounds.
    pub totals: RunTotals,
    /// Cohort of the current round.
    pub cohort: CohortView,
    /// Updates that were rejected since the coordinator started, by reason.
    pub rejections: BTreeMap<String, u64>,
    /// Privacy guarantee and budget spent, for a private run.
    pub privacy: Option<PrivacyView>,
    /// Number of events in the run's log.
    pub events: u64,
    /// Duration of the latest commit, in seconds.
    pub commit_seconds: Option<f64>,
    /// Counts of interrupted transfers. `None` if they would reveal which workers take part.
    pub broken: Option<BrokenTransfers>,
    /// Number of void rounds, which left the model unchanged, since the coordinator started. `None` without
    /// secure aggregation.
    pub void_rounds: Option<u64>,
    /// Current conditions that an operator should know about.
    pub alerts: Vec<RunAlert>,
    /// The result of a finished analysis. Only the run's own page needs it.
    pub report: Option<analyses::Report>,
}

/// Counts of interrupted transfers since the coordinator started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BrokenTransfers {
    /// Interrupted model downloads.
    pub down: u64,
    /// Interrupted update uploads.
    pub up: u64,
}

impl RunView {
    /// Copies the curve, totals and latest records from `history`.
    pub fn copy_history(&mut self, history: &MetricsHistory) {
        self.points = history.points().to_vec();
        self.totals = history.totals();
        self.last = history.last().cloned();
        self.evaluation = history.evaluation();
        let latest = self.points.iter_mut().rfind(|point| !point.eval_metrics.is_empty());
        if let Some((point, record)) = latest.zip(history.last_scored()) {
            point.eval_metrics.extend(record.eval_metrics.clone());
        }
    }

    /// Returns the metric that selects the best round.
    pub(crate) fn best_metric(&self) -> Option<&str> {
        self.summary.best.as_ref().map(|best| best.metric.as_str())
    }
}

/// The workers in the current round.
#[derive(Debug, Clone, Default)]
pub struct CohortView {
    /// Whether the cohort is hidden for privacy.
    pub hidden: bool,
    /// Zero-based number of the open round, if any.
    pub round: Option<u64>,
    /// Time at which the round opened, in milliseconds since the Unix epoch.
    pub opened_ms: Option<u64>,
    /// The round's first deadline, in milliseconds since the Unix epoch. A round that is still open
    /// afterwards has too few updates.
    pub deadline_ms: Option<u64>,
    /// Number of members by state.
    pub states: BTreeMap<String, usize>,
    /// The members to display, which may be a subset of the cohort.
    pub members: Vec<CohortMember>,
}

impl CohortView {
    /// Returns the number of members.
    pub fn size(&self) -> usize {
        self.states.values().sum()
    }
}

/// Privacy guarantee of a run, and the budget spent by all releases from its data set.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct PrivacyView {
    /// Name of the data set whose ledger is charged.
    pub dataset: String,
    /// Unit of privacy.
    pub unit: PrivacyUnit,
    /// Adjacency relation that defines neighbouring data sets.
    pub adjacency: Adjacency,
    /// Noise mechanism, as named in the run file.
    pub mechanism: String,
    /// Sampling scheme, as written in the run file.
    pub sampling: Value,
    /// Standard deviation of the noise divided by the sensitivity.
    pub noise_multiplier: f64,
    /// The δ at which ε is reported.
    pub delta: f64,
    /// The ε spent according to the run's accountant, or `None` if it is not finite.
    pub epsilon: Option<f64>,
    /// Name of the privacy accountant.
    pub accountant: String,
    /// Maximum allowed ε, if any.
    pub budget: Option<f64>,
    /// Number of releases in the ledger since its last reset.
    pub releases: u64,
    /// Number of times that an operator has reset the ledger.
    pub resets: u64,
}

/// One entry in a run's event log.
#[derive(Debug, Clone, PartialEq)]
pub struct LogEntry {
    /// Sequence number.
    pub sequence: u64,
    /// Time of the event, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Human-readable description of the event.
    pub text: String,
    /// The event as JSON.
    pub body: Value,
}

/// Data for a run's detail page.
#[derive(Debug, Clone, Default)]
pub struct RunDetailView {
    /// Status and metrics of the run.
    pub run: RunView,
    /// The run specification as JSON.
    pub spec: Value,
    /// The latest metrics records, oldest first.
    pub metrics: Vec<RoundMetrics>,
    /// A range of the run's events, oldest first.
    pub events: Vec<LogEntry>,
}

/// Data for the worker list page.
#[derive(Debug, Clone, Default)]
pub struct WorkerListView {
    /// Numbers of all workers, by state.
    pub census: WorkerCounts,
    /// The current page of workers.
    pub part: ListPage<WorkerSummary>,
}
