//! Prometheus metrics.
//!
//! Fields of `metrics.jsonl` and of run summaries keep their names, with the prefix `starling_` and the run
//! as a label. Timestamps and process metrics follow the Prometheus naming conventions. Output is
//! deterministic. Counters are exported from zero, so that rates include the first increment.

use crate::{
    describe,
    process::Usage,
    view::{Certificate, Cohort, Operation, Run, Site, Worker},
};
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
pub enum Kind {
    /// A value that can rise and fall.
    Gauge,
    /// A value that only rises. Its exported name ends in `_total`.
    Counter,
}

/// One metric with all of its samples.
#[derive(Debug, Clone, PartialEq)]
pub struct Series {
    name: &'static str,
    help: &'static str,
    kind: Kind,
    samples: Vec<(Labels, f64)>,
}

impl Series {
    /// Creates a metric without samples. `help` must not end in a full stop.
    pub fn new(name: &'static str, kind: Kind, help: &'static str) -> Self {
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
struct All(Vec<Series>);

impl Collector for All {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), std::fmt::Error> {
        for series in self.0.iter().filter(|series| !series.samples.is_empty()) {
            let kind = match series.kind {
                Kind::Gauge => MetricType::Gauge,
                Kind::Counter => MetricType::Counter,
            };
            let mut metric = encoder.encode_descriptor(series.name, series.help, None, kind)?;
            for (labels, value) in &series.samples {
                let sample = metric.encode_family(labels)?;
                match series.kind {
                    Kind::Gauge => ConstGauge::new(*value).encode(sample)?,
                    Kind::Counter => ConstCounter::new(*value).encode(sample)?,
                }
            }
        }
        Ok(())
    }
}

/// Encodes `series` and the standard process metrics in the OpenMetrics text format.
pub fn text(series: Vec<Series>, usage: &Usage) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(All(of_process(usage).into())));
    registry.sub_registry_with_prefix("starling").register_collector(Box::new(All(series)));
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = encode(&mut text, &registry);
    text
}

/// Returns the standard `process_*` metrics, which have no `starling_` prefix.
fn of_process(usage: &Usage) -> [Series; 5] {
    let one = |name, kind, help, value| Series::new(name, kind, help).with(Vec::new(), value);
    let resident = usage.resident_bytes.map(|bytes| bytes as f64);
    let open = usage.open_files.map(|n| n as f64);
    let most = usage.open_files_max.map(|n| n as f64);
    [
        one("process_resident_memory_bytes", Kind::Gauge, "Resident memory", resident),
        one("process_cpu_seconds", Kind::Counter, "Processor time, user and system", usage.cpu_seconds),
        one("process_open_fds", Kind::Gauge, "Open files", open),
        one("process_max_fds", Kind::Gauge, "Maximum number of open files", most),
        one(
            "process_start_time_seconds",
            Kind::Gauge,
            "Start time of the process, in seconds since 1970",
            usage.started_s,
        ),
    ]
}

/// Encodes the metrics of a coordinator and the given runs.
pub fn of_site(site: &Site, operation: &Operation, runs: &[Run]) -> String {
    let none = Vec::new;
    let worker = |state: &str| vec![("state", state.to_owned())];
    let count = |n: usize| Some(n as f64);
    let seen = operation.seen_ms.iter().filter(|(_, at)| **at > 0);
    let help = "Time at which a worker was last seen, in seconds since 1970";
    let last_seen = Series::new("worker_last_seen_timestamp_seconds", Kind::Gauge, help);
    let last_seen = seen.fold(last_seen, |series, (name, at)| {
        series.with(vec![("worker", name.clone())], Some(seconds(*at)))
    });
    let mut all = vec![
        build(&site.version),
        Series::new("serving", Kind::Gauge, "Whether the coordinator is ready to serve")
            .with(none(), Some(f64::from(u8::from(site.serving)))),
        Series::new("workers", Kind::Gauge, "Workers by state")
            .with(worker("known"), count(site.fleet.known))
            .with(worker("connected"), count(site.fleet.connected))
            .with(worker("quarantined"), count(site.fleet.quarantined)),
        last_seen,
        Series::new("runs", Kind::Gauge, "Number of runs on the coordinator").with(none(), count(site.runs)),
        Series::new("free_bytes", Kind::Gauge, "Free bytes on the disk that stores runs and models")
            .with(none(), site.free_bytes.map(|bytes| bytes as f64)),
        Series::new("store_errors", Kind::Counter, "Failed disk writes")
            .with(none(), Some(operation.store_errors as f64)),
        Series::new("enrolments_refused", Kind::Counter, "Enrolments that were refused")
            .with(none(), Some(operation.enrolments_refused as f64)),
        certificates(&operation.certificates),
    ];
    all.extend(of_runs(runs));
    text(all, &operation.usage)
}

/// Encodes the metrics of a worker.
pub fn of_worker(worker: &Worker) -> String {
    let one = |name, kind, help, value| Series::new(name, kind, help).with(Vec::new(), Some(value));
    let connected = f64::from(u8::from(worker.connected));
    let jobs = Series::new("worker_jobs", Kind::Counter, "Jobs that the worker has started, by kind");
    let jobs = worker.jobs.iter().fold(jobs, |series, (kind, count)| {
        series.with(vec![("kind", (*kind).to_owned())], Some(*count as f64))
    });
    let queries =
        Series::new("worker_queries", Kind::Gauge, "Queries sent to a provider, excluding private runs");
    let queries = worker.queries.iter().fold(queries, |series, (provider, count)| {
        series.with(vec![("provider", provider.clone())], Some(*count as f64))
    });
    let all = vec![
        build(&worker.version),
        one("worker_connected", Kind::Gauge, "Whether the worker's session is up", connected),
        one("worker_sessions", Kind::Counter, "Sessions with the coordinator", worker.sessions as f64),
        jobs,
        queries,
        one(
            "worker_declined",
            Kind::Counter,
            "Assignments that the worker has declined",
            worker.declined as f64,
        ),
        certificates(worker.certificate.as_slice()),
    ];
    text(all, &worker.usage)
}

fn build(version: &str) -> Series {
    let labels = vec![("version", version.to_owned())];
    Series::new("build_info", Kind::Gauge, "Always 1, with the version as a label").with(labels, Some(1.0))
}

fn certificates(all: &[Certificate]) -> Series {
    let help = "Expiry time of a certificate, in seconds since 1970";
    let series = Series::new("certificate_expiration_timestamp_seconds", Kind::Gauge, help);
    all.iter().fold(series, |series, Certificate { role, name, ends_s }| {
        series.with(vec![("role", (*role).to_owned()), ("name", name.clone())], Some(*ends_s as f64))
    })
}

fn seconds(millis: u64) -> f64 {
    millis as f64 / 1_000.0
}

/// Returns the open round of a running run. A paused or ended run may still hold a stale cohort.
fn open_round(run: &Run) -> Option<&Cohort> {
    Some(&run.cohort).filter(|_| run.summary.state() == RunState::Running)
}

/// Returns rejection counts by reason, including zero counts.
fn rejections(run: &Run) -> Vec<(&str, f64)> {
    let reasons = (1..).map_while(|code| RejectReason::try_from(code).ok());
    // A run with a hidden cohort does not reveal whether updates were rejected.
    let reasons = reasons.filter(|_| !run.cohort.hidden);
    let mut counts: BTreeMap<&str, f64> = reasons.map(|reason| (reason.label(), 0.0)).collect();
    counts.extend(run.rejections.iter().map(|(reason, count)| (reason.as_str(), *count as f64)));
    counts.into_iter().collect()
}

fn broken(run: &Run) -> Vec<(&str, f64)> {
    run.broken.map_or_else(Vec::new, |broken| vec![("down", broken.down as f64), ("up", broken.up as f64)])
}

type Of = fn(&Run) -> Option<f64>;

/// Metrics with one sample per run.
const FIELDS: &[(&str, Kind, &str, Of)] = &[
    ("committed", Kind::Gauge, "Rounds committed", |run| Some(run.summary.committed as f64)),
    ("rounds", Kind::Gauge, "Rounds planned", |run| Some(run.summary.rounds as f64)),
    ("round", Kind::Gauge, "Latest round with metrics, counted from 0", |run| {
        Some(run.last.as_ref()?.round as f64)
    }),
    ("seconds", Kind::Gauge, "Duration of the latest round, in seconds", |run| {
        Some(run.last.as_ref()?.seconds)
    }),
    (
        "round_opened_timestamp_seconds",
        Kind::Gauge,
        "Start time of the open round, in seconds since 1970",
        |run| open_round(run)?.opened_ms.map(seconds),
    ),
    (
        "round_deadline_timestamp_seconds",
        Kind::Gauge,
        "First deadline of the open round, in seconds since 1970",
        |run| open_round(run)?.deadline_ms.map(seconds),
    ),
    (
        "commit_seconds",
        Kind::Gauge,
        "Seconds from the last update until the latest commit was on disk",
        |run| run.commit_seconds,
    ),
    ("participants", Kind::Gauge, "Updates aggregated in the latest round", |run| {
        Some(run.last.as_ref()?.participants as f64)
    }),
    ("train_loss", Kind::Gauge, "Mean training loss of the latest round", |run| {
        run.last.as_ref()?.train_loss
    }),
    ("eval_loss", Kind::Gauge, "Newest loss on the coordinator's held-out set", |run| {
        run.points.iter().rev().find_map(|point| point.eval_loss)
    }),
    ("eval_accuracy", Kind::Gauge, "Newest accuracy on the coordinator's held-out set", |run| {
        run.points.iter().rev().find_map(|point| point.eval_accuracy)
    }),
    ("federated_loss", Kind::Gauge, "Newest loss on the workers' held-out sets", |run| {
        run.points.iter().rev().find_map(|point| point.federated_loss)
    }),
    ("federated_accuracy", Kind::Gauge, "Newest accuracy on the workers' held-out sets", |run| {
        run.points.iter().rev().find_map(|point| point.federated_accuracy)
    }),
    ("epsilon", Kind::Gauge, "Total ε of all releases from the run's data set", |run| {
        run.privacy.as_ref().map_or(run.last.as_ref()?.epsilon, |privacy| privacy.epsilon)
    }),
    ("epsilon_budget", Kind::Gauge, "Privacy budget, as ε", |run| run.privacy.as_ref()?.budget),
    ("delta", Kind::Gauge, "δ at which ε is reported", |run| Some(run.privacy.as_ref()?.delta)),
    ("bytes_down", Kind::Counter, "Payload bytes sent to workers", |run| Some(run.totals.bytes_down as f64)),
    ("bytes_up", Kind::Counter, "Payload bytes received from workers", |run| {
        Some(run.totals.bytes_up as f64)
    }),
    ("events", Kind::Counter, "Events in the run's log", |run| Some(run.events as f64)),
    ("secure", Kind::Gauge, "1 if the run uses secure aggregation", |run| {
        Some(f64::from(run.void_rounds.is_some()))
    }),
    (
        "rounds_void",
        Kind::Counter,
        "Rounds of secure aggregation that changed nothing, since the coordinator started",
        |run| run.void_rounds.map(|rounds| rounds as f64),
    ),
];

fn of_runs(runs: &[Run]) -> impl Iterator<Item = Series> + '_ {
    let label = |run: &Run| vec![("run", run.summary.id.clone())];
    let fields = FIELDS.iter().map(move |(name, kind, help, of)| {
        runs.iter().fold(Series::new(name, *kind, help), |series, run| series.with(label(run), of(run)))
    });
    let state = runs.iter().fold(
        Series::new("run_state", Kind::Gauge, "1 for the state that the run is in"),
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
    let by = |name, kind, help, key: &'static str, of: fn(&Run) -> Vec<(&str, f64)>| {
        runs.iter().fold(Series::new(name, kind, help), |series, run| {
            of(run).into_iter().fold(series, |series, (value, count)| {
                let mut labels = label(run);
                labels.push((key, value.to_owned()));
                series.with(labels, Some(count))
            })
        })
    };
    let cohort = by("cohort", Kind::Gauge, "Workers in the current round, by state", "state", |run| {
        run.cohort.states.iter().map(|(state, count)| (state.as_str(), *count as f64)).collect()
    });
    let named = "Latest value of each custom metric that the model reports";
    let named = by("eval_metric", Kind::Gauge, named, "metric", |run| {
        let newest = run.points.iter().rev().map(|point| &point.eval_metrics).find(|named| !named.is_empty());
        newest.into_iter().flatten().map(|(name, value)| (name.as_str(), *value)).collect()
    });
    let rejected = "Updates rejected since the coordinator started, by reason";
    let rejected = by("rejected", Kind::Counter, rejected, "reason", rejections);
    let broken_off = "Interrupted transfers, since the coordinator started";
    let broken_off = by("transfers_broken", Kind::Counter, broken_off, "direction", broken);
    std::iter::once(state).chain(fields).chain([cohort, named, rejected, broken_off])
}
