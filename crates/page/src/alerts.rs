//! Formats the alerts of runs for `run list` and for Prometheus.

use crate::{
    describe::{run_json, run_table},
    metrics::{MetricKind, MetricSeries},
    view::RunView,
};
use proto::{
    alert::AlertKind,
    v1::{RunAlert, RunList, RunState, RunSummary},
};
use serde_json::{Value, json};

fn alerts_of<'a>(list: &'a RunList, run: &RunSummary) -> &'a [RunAlert] {
    list.alerts.get(&run.id).map_or(&[], |of_run| &of_run.alerts)
}

fn is_active(run: &RunSummary) -> bool {
    matches!(run.state(), RunState::Waiting | RunState::Running | RunState::Paused)
}

/// Formats the table of runs, followed by the alerts of those that have not ended. Each further column is a heading and a
/// cell for each run.
pub fn run_list_text(list: &RunList, columns: &[(&str, Vec<String>)]) -> String {
    let lines =
        list.runs.iter().filter(|run| is_active(run)).flat_map(|run| {
            alerts_of(list, run).iter().map(|alert| format!("{}: {}", run.id, alert.message()))
        });
    let lines: Vec<String> = lines.collect();
    let table = run_table(&list.runs, columns);
    if lines.is_empty() { table } else { format!("{table}\n\n{}", lines.join("\n")) }
}

/// Returns the objects that `run list --json` prints.
pub fn run_list_json(list: &RunList) -> Vec<Value> {
    let object = |run: &RunSummary| {
        let mut object = run_json(run);
        object["alerts"] = json!(alerts_of(list, run));
        object
    };
    list.runs.iter().map(object).collect()
}

/// Returns the metrics for the alerts of active runs. The free text of `detail` is not a label, because workers supply
/// parts of it and every change would start a new series.
pub(crate) fn series(runs: &[RunView]) -> [MetricSeries; 2] {
    let mut counts =
        MetricSeries::new("run_alerts", MetricKind::Gauge, "Listed alerts of an active run, by kind");
    let help = "1 for each alert about a worker, with the next step as a label";
    let mut workers = MetricSeries::new("run_worker_alert", MetricKind::Gauge, help);
    for run in runs.iter().filter(|run| is_active(&run.summary)) {
        let labels = |kind: &str| vec![("run", run.summary.id.clone()), ("kind", kind.to_owned())];
        for kind in AlertKind::ALL {
            let count = run.alerts.iter().filter(|alert| alert.is(kind)).count();
            counts = counts.with(labels(kind.label()), Some(count as f64));
        }
        for alert in run.alerts.iter().filter(|alert| !alert.worker.is_empty()) {
            let mut labels = labels(&alert.kind);
            let more =
                [("worker", &alert.worker), ("other_run", &alert.other_run), ("remedy", &alert.remedy)];
            labels.extend(more.map(|(name, value)| (name, value.clone())));
            workers = workers.with(labels, Some(1.0));
        }
    }
    [counts, workers]
}
