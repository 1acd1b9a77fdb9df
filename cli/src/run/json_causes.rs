//! Adds the causes of failures, declines and notes to the JSON object of a run.

use proto::{
    alert::AlertKind,
    v1::{Cause, RunCauses, WorkerApproval},
};
use serde_json::{Value, json};

fn cause_json(cause: Option<&Cause>) -> Value {
    json!(cause.and_then(Cause::parse))
}

/// Adds the causes of a run's reason and alerts.
pub(super) fn add_causes(run: &mut Value, causes: &RunCauses) {
    run["cause"] = cause_json(causes.reason.as_ref());
    run["summary"] = json!(summary::ResultSummary::from_json(&causes.summary));
    for alert in run["alerts"].as_array_mut().into_iter().flatten() {
        let worker = alert["worker"].as_str().filter(|_| alert["kind"] == AlertKind::WorkerExcluded.label());
        if let Some(cause) = worker.and_then(|worker| causes.exclusions.get(worker)) {
            alert["cause"] = cause_json(Some(cause));
        }
    }
}

/// Like [`add_causes`], and also adds the declines and notes that only `run show` prints.
pub(super) fn add_detailed_causes(run: &mut Value, causes: &RunCauses, approvals: &[WorkerApproval]) {
    add_causes(run, causes);
    run["declines"] = (causes.declines.iter())
        .map(|decline| {
            json!({
                "worker": decline.worker, "round": decline.round, "reason": decline.reason, "detail": decline.detail,
                "cause": cause_json(decline.cause.as_ref()),
            })
        })
        .collect();
    for (object, approval) in run["approvals"].as_array_mut().into_iter().flatten().zip(approvals) {
        object["cause"] = cause_json(approval.cause.as_ref());
    }
    run["notes"] = causes
        .notes
        .iter()
        .map(|note| json!({"text": note.text, "cause": cause_json(note.cause.as_ref())}))
        .collect();
}
