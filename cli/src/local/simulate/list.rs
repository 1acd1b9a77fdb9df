//! `starling simulate --list`: lists the trials of a sweep and their progress.

use super::SimulateArgs;
use crate::{table, terminal::output};
use causes::CommandError;
use serde_json::{Value, json};
use simulation::experiments::sweep::{Sweep, trial_folder, trial_status};

/// Prints the selected trials.
pub(super) fn main(args: &SimulateArgs, sweep: &Sweep) -> Result<(), CommandError> {
    let order = sweep.order();
    let mut rows = Vec::new();
    for place in sweep.select(&args.only)? {
        let point = &sweep.points[order[place]];
        let folder = trial_folder(&args.out, &sweep.points, order[place]);
        let mut found = trial_status(&folder, point.spec.rounds);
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
