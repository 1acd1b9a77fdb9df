//! `starling simulate --list`: every point of a sweep, and how far it is.

use super::{
    Args,
    claims::{self, ClaimState},
    point::SUMMARY,
    sweep::Sweep,
};
use crate::{exit::Failure, output, table};
use serde_json::{Value, json};
use std::path::Path;

/// Prints the points that were chosen.
pub(super) fn main(args: &Args, sweep: &Sweep) -> Result<(), Failure> {
    let order = sweep.order();
    let mut rows = Vec::new();
    for place in sweep.chosen(&args.only)? {
        let point = &sweep.points[order[place]];
        let folder = args.folder(&sweep.points, order[place]);
        let mut found = state(&folder, point.spec.rounds);
        if args.json {
            found["number"] = json!(place + 1);
            found["point"] = json!(point.name);
            found["folder"] = json!(folder);
            output::line(&found)?;
        } else {
            rows.push(vec![(place + 1).to_string(), point.name.clone(), text(&found)]);
        }
    }
    if args.json { Ok(()) } else { output::line(table::table(&["number", "point", "state"], &rows)) }
}

fn state(folder: &Path, rounds: u64) -> Value {
    let read = |name: &str| std::fs::read_to_string(folder.join(name)).ok();
    let summary = read(SUMMARY).and_then(|text| serde_json::from_str::<Value>(&text).ok());
    if let Some(summary) = summary {
        let accuracy = summary["accuracy"].clone();
        return json!({"state": "finished", "round": summary["rounds"], "rounds": rounds, "accuracy": accuracy});
    }
    let done = read("metrics.jsonl").map_or(0, |text| text.lines().count());
    let (state, detail) = match claims::state_of(folder) {
        ClaimState::Taken(holder) => ("running", Some(holder.to_string())),
        ClaimState::Failed { why, .. } => ("failed", Some(why)),
        ClaimState::Free | ClaimState::Silent(_) if done > 0 => ("interrupted", None),
        ClaimState::Free | ClaimState::Silent(_) => ("waiting", None),
    };
    json!({"state": state, "round": done, "rounds": rounds, "detail": detail})
}

fn text(found: &Value) -> String {
    let state = found["state"].as_str().unwrap_or_default();
    let done = &found["round"];
    let rounds = &found["rounds"];
    let detail = found["detail"].as_str().unwrap_or_default();
    match state {
        "finished" => {
            let accuracy =
                found["accuracy"].as_f64().map(|share| format!(", accuracy {}", table::percent(share)));
            format!("finished{}", accuracy.unwrap_or_default())
        }
        "running" => format!("running, {done} of {rounds} rounds, {detail}"),
        "failed" => format!("failed after {done} of {rounds} rounds: {detail}"),
        "interrupted" => format!("interrupted after {done} of {rounds} rounds"),
        other => other.to_owned(),
    }
}
