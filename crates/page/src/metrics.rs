//! Prometheus metrics.
//!
//! Fields of `metrics.jsonl` and of run summaries keep their names, with the prefix `starling_` and the run
//! as a label. Timestamps and process metrics follow the Prometheus naming conventions. Output is
//! deterministic. Counters are exported from zero, so that rates include the first increment.

use crate::{
    describe,
    view::{CertificateExpiry, CohortView, CoordinatorView, OperationalMetrics, RunView, WorkerView},
};
use platform::system::ResourceUsage;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric, text::encode},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::Registry,
};
use proto::v1::{RejectReason, RunState};
use std::collections::BTreeMap;

/// Media type of the output of [`text`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Label names and values of a sample.
pub type Labels = Vec<(&'static str, String)>;

/// The Prometheus metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    /// A value that can rise and fall.
    Gauge,
    /// A value that only rises. Its exported name ends in `_total`.
    Counter,
}

/// One metric with all of its samples.
#[derive(Debug, Clone, PartialEq)]
pub struct MetricSeries {
    name: &'static str,
    help: &'static str,
    kind: MetricKind,
    samples: Vec<(Labels, f64)>,
}

impl MetricSeries {
    /// Creates a metric without samples. `help` must not end in a full stop.
    pub fn new(name: &'static str, kind: MetricKind, help: &'static str) -> Self {
        Self { name, help, kind, samples: Vec::new() }
    }

    /// Adds a sample, if there is a value.
    #[must_use]
    pub fn with(mut self, labels: Labels, value: Option<f64>) -> Self {
        self.samples.extend(value.map(|value| (labels, value)));
        self
    }
}

#[derive(Debug)]
struct SeriesCollector(Vec<MetricSeries>);

impl Collector for SeriesCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), std::fmt::Error> {
        for series in self.0.iter().filter(|series| !series.samples.is_empty()) {
            let kind = match series.kind {
                MetricKind::Gauge => MetricType::Gauge,
                MetricKind::Counter => MetricType::Counter,
            };
            let mut metric = encoder.encode_descriptor(series.name, series.help, None, kind)?;
            for (labels, value) in &series.samples {
                let sample = metric.encode_family(labels)?;
                match series.kind {
                    MetricKind::Gauge => ConstGauge::new(*value).encode(sample)?,
                    MetricKind::Counter => ConstCounter::new(*value).encode(sample)?,
                }
            }
        }
        Ok(())
    }
}

/// Encodes `series` and the standard process metrics in the OpenMetrics text format.
pub fn text(series: Vec<MetricSeries>, usage: &ResourceUsage) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(SeriesCollector(process_series(usage).into())));
    registry.sub_registry_with_prefix("starling").register_collector(Box::new(SeriesCollector(series)));
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = encode(&mut text, &registry);
    text
}

/// Returns the standard `process_*` metrics, which have no `starling_` prefix.
fn process_series(usage: &ResourceUsage) -> [MetricSeries; 5] {
    let one = |name, kind, help, value| MetricSeries::new(name, kind, help).with(Vec::new(), value);
    let resident = usage.resident_bytes.map(|bytes| bytes as f64);
    let open = usage.open_files.map(|n| n as f64);
    let most = usage.open_files_max.map(|n| n as f64);
    [
        one("process_resident_memory_bytes", MetricKind::Gauge, "Resident memory", resident),
        one("process_cpu_seconds", MetricKind::Counter, "Processor time, user and system", usage.cpu_seconds),
        one("process_open_fds", MetricKind::Gauge, "Open files", open),
        one("process_max_fds", MetricKind::Gauge, "Maximum number of open files", most),
        one(
            "process_start_time_seconds",
            MetricKind::Gauge,
            "Start time of the process, in seconds since 1970",
            usage.started_s,
        ),
    ]
}

/// Encodes the metrics of a coordinator and the given runs, with further series.
pub fn encode_coordinator(
    site: &CoordinatorView,
    operation: &OperationalMetrics,
    runs: &[RunView],
    more: Vec<MetricSeries>,
) -> String {
    let none = Vec::new;
    let worker = |state: &str| vec![("state", state.to_owned())];
    let count = |n: usize| Some(n as f64);
    let seen = operation.seen_ms.iter().filter(|(_, at)| **at > 0);
    let help = "Time at which a worker was last seen, in seconds since 1970";
    let last_seen = MetricSeries::new("worker_last_seen_timestamp_seconds", MetricKind::Gauge, help);
    let last_seen = seen.fold(last_seen, |series, (name, at)| {
        series.with(vec![("worker", name.clone())], Some(seconds(*at)))
    });
    let mut all = vec![
        build(&site.version),
        MetricSeries::new("serving", MetricKind::Gauge, "Whether the coordinator is ready to serve")
            .with(none(), Some(f64::from(u8::from(site.serving)))),
        MetricSeries::new("workers", MetricKind::Gauge, "Workers by state")
            .with(worker("known"), count(site.fleet.known))
            .with(worker("connected"), count(site.fleet.connected))
            .with(worker("quarantined"), count(site.fleet.quarantined)),
        last_seen,
        MetricSeries::new("runs", MetricKind::Gauge, "Number of runs on the coordinator")
            .with(none(), count(site.runs)),
        MetricSeries::new(
            "free_bytes",
            MetricKind::Gauge,
            "Free bytes on the disk that stores runs and models",
        )
        .with(none(), site.free_bytes.map(|bytes| bytes as f64)),
        MetricSeries::new("store_errors", MetricKind::Counter, "Failed disk writes")
            .with(none(), Some(operation.store_errors as f64)),
        MetricSeries::new("enrolments_refused", MetricKind::Counter, "Enrolments that were refused")
            .with(none(), Some(operation.enrolments_refused as f64)),
        certificates(&operation.certificates),
    ];
    all.extend(more.into_iter().chain(run_series(runs)));
    all.extend(crate::alerts::series(runs));
    text(all, &operation.usage)
}

/// Encodes the metrics of a worker.
pub fn encode_worker(worker: &WorkerView) -> String {
    let one = |name, kind, help, value| MetricSeries::new(name, kind, help).with(Vec::new(), Some(value));
    let connected = f64::from(u8::from(worker.connected));
    let jobs =
        MetricSeries::new("worker_jobs", MetricKind::Counter, "Jobs that the worker has started, by kind");
    let jobs = worker.jobs.iter().fold(jobs, |series, (kind, count)| {
        series.with(vec![("kind", (*kind).to_owned())], Some(*count as f64))
    });
    let queries = MetricSeries::new(
        "worker_queries",
        MetricKind::Gauge,
        "Queries sent to a provider, excluding private runs",
    );
    let queries = worker.queries.iter().fold(queries, |series, (provider, count)| {
        series.with(vec![("provider", provider.clone())], Some(*count as f64))
    });
    let all = vec![
        build(&worker.version),
        one("worker_connected", MetricKind::Gauge, "Whether the worker's session is up", connected),
        one("worker_sessions", MetricKind::Counter, "Sessions with the coordinator", worker.sessions as f64),
        jobs,
        queries,
        one(
            "worker_declined",
            MetricKind::Counter,
            "Assignments that the worker has declined",
            worker.declined as f64,
        ),
        certificates(worker.certificate.as_slice()),
    ];
    text(all, &worker.usage)
}

fn build(version: &str) -> MetricSeries {
    let labels = vec![("version", version.to_owned())];
    MetricSeries::new("build_info", MetricKind::Gauge, "Always 1, with the version as a label")
        .with(labels, Some(1.0))
}

fn certificates(all: &[CertificateExpiry]) -> MetricSeries {
    let help = "Expiry time of a certificate, in seconds since 1970";
    let series = MetricSeries::new("certificate_expiration_timestamp_seconds", MetricKind::Gauge, help);
    all.iter().fold(series, |series, CertificateExpiry { role, name, ends_s }| {
        series.with(vec![("role", (*role).to_owned()), ("name", name.clone())], Some(*ends_s as f64))
    })
}

fn seconds(millis: u64) -> f64 {
    millis as f64 / 1_000.0
}

/// Returns the open round of a running run. A paused or ended run may still hold a stale cohort.
fn open_round(run: &RunView) -> Option<&CohortView> {
    (run.summary.state() == RunState::Running).then_some(&run.cohort)
}

/// Returns rejection counts by reason, including zero counts.
fn rejections(run: &RunView) -> Vec<(&str, f64)> {
    let reasons = (1..).map_while(|code| RejectReason::try_from(code).ok());
    // A run with a hidden cohort does not reveal whether updates were rejected.
    let reasons = reasons.filter(|_| !run.cohort.hidden);
    let mut counts: BTreeMap<&str, f64> = reasons.map(|reason| (reason.label(), 0.0)).collect();
    counts.extend(run.rejections.iter().map(|(reason, count)| (reason.as_str(), *count as f64)));
    counts.into_iter().collect()
}

fn broken(run: &RunView) -> Vec<(&str, f64)> {
    run.broken.map_or_else(Vec::new, |broken| vec![("down", broken.down as f64), ("up", broken.up as f64)])
}

type RunMetricFn = fn(&RunView) -> Option<f64>;

/// Metrics with one sample per run.
const FIELDS: &[(&str, MetricKind, &str, RunMetricFn)] = &[
    ("committed", MetricKind::Gauge, "Rounds committed", |run| Some(run.summary.committed as f64)),
    ("rounds", MetricKind::Gauge, "Rounds planned", |run| Some(run.summary.rounds as f64)),
    ("round", MetricKind::Gauge, "Latest round with metrics, counted from 0", |run| {
        Some(run.last.as_ref()?.round as f64)
    }),
    ("seconds", MetricKind::Gauge, "Duration of the latest round, in seconds", |run| {
        Some(run.last.as_ref()?.seconds)
    }),
    (
        "round_opened_timestamp_seconds",
        MetricKind::Gauge,
        "Start time of the open round, in seconds since 1970",
        |run| open_round(run)?.opened_ms.map(seconds),
    ),
    (
        "round_deadline_timestamp_seconds",
        MetricKind::Gauge,
        "First deadline of the open round, in seconds since 1970",
        |run| open_round(run)?.deadline_ms.map(seconds),
    ),
    (
        "commit_seconds",
        MetricKind::Gauge,
        "Seconds from the last update until the latest commit was on disk",
        |run| run.commit_seconds,
    ),
    ("participants", MetricKind::Gauge, "Updates aggregated in the latest round", |run| {
        Some(run.last.as_ref()?.participants as f64)
    }),
    ("train_loss", MetricKind::Gauge, "Mean training loss of the latest round", |run| {
        run.last.as_ref()?.train_loss
    }),
    ("eval_loss", MetricKind::Gauge, "Newest loss on the coordinator's held-out set", |run| {
        run.points.iter().rev().find_map(|point| point.eval_loss)
    }),
    ("eval_accuracy", MetricKind::Gauge, "Newest accuracy on the coordinator's held-out set", |run| {
        run.points.iter().rev().find_map(|point| point.eval_accuracy)
    }),
    ("federated_loss", MetricKind::Gauge, "Newest loss on the workers' held-out sets", |run| {
        run.points.iter().rev().find_map(|point| point.federated_loss)
    }),
    ("federated_accuracy", MetricKind::Gauge, "Newest accuracy on the workers' held-out sets", |run| {
        run.points.iter().rev().find_map(|point| point.federated_accuracy)
    }),
    ("epsilon", MetricKind::Gauge, "Total ε of all releases from the run's data set", |run| {
        run.privacy.as_ref().map_or(run.last.as_ref()?.epsilon, |privacy| privacy.epsilon)
    }),
    ("epsilon_budget", MetricKind::Gauge, "Privacy budget, as ε", |run| run.privacy.as_ref()?.budget),
    ("delta", MetricKind::Gauge, "δ at which ε is reported", |run| Some(run.privacy.as_ref()?.delta)),
    ("bytes_down", MetricKind::Counter, "Payload bytes sent to workers", |run| {
        Some(run.totals.bytes_down as f64)
    }),
    ("bytes_up", MetricKind::Counter, "Payload bytes received from workers", |run| {
        Some(run.totals.bytes_up as f64)
    }),
    ("events", MetricKind::Counter, "Events in the run's log", |run| Some(run.events as f64)),
    ("secure", MetricKind::Gauge, "1 if the run uses secure aggregation", |run| {
        Some(f64::from(run.void_rounds.is_some()))
    }),
    (
        "rounds_void",
        MetricKind::Counter,
        "Rounds of secure aggregation that changed nothing, since the coordinator started",
        |run| run.void_rounds.map(|rounds| rounds as f64),
    ),
];

fn run_series(runs: &[RunView]) -> impl Iterator<Item = MetricSeries> + '_ {
    let label = |run: &RunView| vec![("run", run.summary.id.clone())];
    let fields = FIELDS.iter().map(move |(name, kind, help, of)| {
        runs.iter().fold(MetricSeries::new(name, *kind, help), |series, run| series.with(label(run), of(run)))
    });
    let state = runs.iter().fold(
        MetricSeries::new("run_state", MetricKind::Gauge, "1 for the state that the run is in"),
        |series, run| {
            let with = |mut labels: Labels, name, value: &str| {
                labels.push((name, value.to_owned()));
                labels
            };
            let labels = with(label(run), "state", describe::state(run.summary.state));
            let labels = with(with(labels, "algorithm", &run.summary.algorithm), "model", &run.summary.model);
            series.with(with(labels, "data", &run.summary.data), Some(1.0))
        },
    );
    let by = |name, kind, help, key: &'static str, of: fn(&RunView) -> Vec<(&str, f64)>| {
        runs.iter().fold(MetricSeries::new(name, kind, help), |series, run| {
            of(run).into_iter().fold(series, |series, (value, count)| {
                let mut labels = label(run);
                labels.push((key, value.to_owned()));
                series.with(labels, Some(count))
            })
        })
    };
    let cohort = by("cohort", MetricKind::Gauge, "Workers in the current round, by state", "state", |run| {
        run.cohort.states.iter().map(|(state, count)| (state.as_str(), *count as f64)).collect()
    });
    let named = "Latest value of each custom metric that the model reports";
    let named = by("eval_metric", MetricKind::Gauge, named, "metric", |run| {
        let newest = run.points.iter().rev().map(|point| &point.eval_metrics).find(|named| !named.is_empty());
        newest.into_iter().flatten().map(|(name, value)| (name.as_str(), *value)).collect()
    });
    let rejected = "Updates rejected since the coordinator started, by reason";
    let rejected = by("rejected", MetricKind::Counter, rejected, "reason", rejections);
    let broken_off = "Interrupted transfers, since the coordinator started";
    let broken_off = by("transfers_broken", MetricKind::Counter, broken_off, "direction", broken);
    std::iter::once(state).chain(fields).chain([cohort, named, rejected, broken_off])
}
