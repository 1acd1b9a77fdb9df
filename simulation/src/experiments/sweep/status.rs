//! Reads how far a trial has progressed, without changing its folder.

use super::claims::{self, ClaimState};
use crate::experiments::trial_files::SUMMARY;
use serde_json::{Value, json};
use std::path::Path;

/// Returns the status of the trial in `folder` as a JSON object with `state`, `round` and `rounds`.
pub fn trial_status(folder: &Path, rounds: u64) -> Value {
    let read = |name: &str| std::fs::read_to_string(folder.join(name)).ok();
    let summary = read(SUMMARY).and_then(|text| serde_json::from_str::<Value>(&text).ok());
    if let Some(summary) = summary {
        let accuracy = summary["accuracy"].clone();
        return json!({"state": "finished", "round": summary["rounds"], "rounds": rounds, "accuracy": accuracy});
    }
    let done = read("metrics.jsonl").map_or(0, |text| text.lines().count());
    let (state, detail) = match claims::claim_state(folder) {
        ClaimState::Taken(holder) => ("running", Some(holder.to_string())),
        ClaimState::Failed { why, .. } => ("failed", Some(why)),
        ClaimState::Free | ClaimState::Silent(_) if done > 0 => ("interrupted", None),
        ClaimState::Free | ClaimState::Silent(_) => ("waiting", None),
    };
    json!({"state": state, "round": done, "rounds": rounds, "detail": detail})
}
