//! JSON for runs, workers and events, with the same field names as the command line's `--json`.

use crate::{
    RunEvaluations,
    describe::{run_json, worker_json},
    view::{CohortView, ListPage, LogEntry, RunDetailView, RunView, WorkerListView},
};
use proto::event::{RoundMetrics, SummarisedRecord};
use serde_json::{Value, json};

/// Returns one page of runs as an object with `runs`, `page` and `pages`.
pub fn runs(part: &ListPage<RunView>) -> Value {
    json!({ "runs": part.items.iter().map(run).collect::<Vec<_>>(), "page": part.page, "pages": part.pages })
}

/// Returns a run in the format of `starling run list --json`, with extra fields.
///
/// They are `last` (the latest metrics), `bytes_down`, `bytes_up` and `rejected` (totals over all rounds),
/// `cohort` (counts by state), `rejections`, `privacy`, `events` and `alerts`.
pub fn run(run: &RunView) -> Value {
    let mut all = run_json(&run.summary);
    all["last"] = json!(run.last);
    all["bytes_down"] = run.totals.bytes_down.into();
    all["bytes_up"] = run.totals.bytes_up.into();
    all["rejected"] = run.totals.rejected.into();
    all["cohort"] = cohort(&run.cohort);
    all["rejections"] =
        run.rejections.iter().map(|(reason, count)| json!({"reason": reason, "count": count})).collect();
    all["privacy"] = json!(run.privacy);
    all["events"] = run.events.into();
    all["alerts"] = json!(run.alerts);
    all
}

fn cohort(cohort: &CohortView) -> Value {
    let member = |member: &proto::v1::CohortMember| json!({"worker": member.worker, "state": member.state, "progress": member.progress});
    json!({
        "hidden": cohort.hidden, "round": cohort.round, "states": cohort.states,
        "members": cohort.members.iter().map(member).collect::<Vec<_>>(),
    })
}

/// Returns a run with the extra fields `spec`, `metrics` (latest records), `curve` (all rounds, downsampled),
/// `evaluation` (the latest record with a federated evaluation), `report` (the result of an analysis) and
/// `log` (latest events).
pub fn detail(detail: &RunDetailView) -> Value {
    detail_with_coverage(detail, &RunEvaluations::default())
}

/// Like [`detail`]. The records in `metrics` and `evaluation` get their summaries, as in `run watch --json`.
pub fn detail_with_coverage(detail: &RunDetailView, evaluations: &RunEvaluations) -> Value {
    let summarised = |record: &RoundMetrics| {
        json!(SummarisedRecord::new(record, evaluations.get(record.round).cloned(), false))
    };
    let mut all = run(&detail.run);
    all["spec"] = crate::describe::shown_spec(detail.spec.clone());
    all["metrics"] = detail.metrics.iter().map(summarised).collect();
    all["curve"] = json!(detail.run.points);
    all["evaluation"] = json!(detail.run.evaluation.as_deref().map(summarised));
    all["report"] = json!(detail.run.report.as_ref().map(analyses::Report::exported));
    all["log"] = detail.events.iter().map(line).collect();
    all
}

/// Returns an object whose field `runs` holds each compared run with its `curve`.
pub fn comparison(runs: &[RunView]) -> Value {
    let with_curve = |view: &RunView| {
        let mut all = run(view);
        all["curve"] = json!(view.points);
        all
    };
    json!({ "runs": runs.iter().map(with_curve).collect::<Vec<_>>() })
}

/// Returns an event in the format of `starling run watch --json`.
pub fn line(line: &LogEntry) -> Value {
    let mut all = match &line.body {
        Value::Object(map) => map.clone(),
        other => serde_json::Map::from_iter([("body".to_owned(), other.clone())]),
    };
    all.insert("sequence".into(), line.sequence.into());
    all.insert("time_ms".into(), line.time_ms.into());
    Value::Object(all)
}

/// Returns one page of workers as an object with `known`, `connected`, `quarantined`, `workers`, `page` and
/// `pages`.
pub fn workers(workers: &WorkerListView) -> Value {
    let mut all = json!(workers.census);
    all["workers"] = workers.part.items.iter().map(worker_json).collect();
    all["page"] = workers.part.page.into();
    all["pages"] = workers.part.pages.into();
    all
}
