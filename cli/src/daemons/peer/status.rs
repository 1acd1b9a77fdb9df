//! Formats a peer's status.

use crate::table;
use proto::v1::PeerStatusReply;
use serde_json::{Value, json};
use spec::escape_control_characters;

/// Converts a peer's status to its `--json` form.
pub(crate) fn status_json(status: &PeerStatusReply) -> Value {
    let parsed = |text: &str| serde_json::from_str::<Value>(text).unwrap_or(Value::Null);
    let members: Vec<Value> = status
        .members
        .iter()
        .map(|peer| {
            let incarnation = peer.member.map(|member| member.incarnation);
            json!({
                "name": peer.name, "address": peer.address, "incarnation": incarnation, "live": peer.live,
                "reachable": peer.reachable,
            })
        })
        .collect();
    json!({
        "name": status.name, "run": status.run, "phase": status.phase, "round": status.round,
        "rounds": status.rounds, "epoch": status.epoch, "incarnation": status.member.map(|member| member.incarnation),
        "members": members, "w": status.w, "holding": status.holding, "account": status.account,
        "balanced": status.balanced, "metrics": parsed(&status.metrics), "topology": parsed(&status.topology),
        "run_id": status.run_id, "blockers": status.blockers, "warnings": status.warnings, "result": parsed(&status.result),
    })
}

/// Formats metrics as `accuracy 93.10 %, loss 0.2100`.
pub(crate) fn format_metrics<Name: AsRef<str>>(metrics: impl Iterator<Item = (Name, f64)>) -> String {
    let show = |(name, value): (Name, f64)| match name.as_ref() {
        "accuracy" => format!("accuracy {}", table::percent(value)),
        name => format!("{} {value:.4}", escape_control_characters(name)),
    };
    metrics.map(show).collect::<Vec<_>>().join(", ")
}

fn numbers(object: &Value) -> impl Iterator<Item = (&str, f64)> {
    object
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(name, value)| Some((name.as_str(), value.as_f64()?)))
}

/// Returns the lines about the run's quality and its obstacles. Values that the peer withholds are left out.
pub(super) fn findings(status: &PeerStatusReply) -> Vec<(&'static str, String)> {
    let value = status_json(status);
    let (metrics, result) = (&value["metrics"], &value["result"]);
    let named = [("accuracy", "eval_accuracy"), ("loss", "eval_loss")]
        .into_iter()
        .filter_map(|(name, key)| Some((name, metrics[key].as_f64()?)));
    let pooled = &result["pooled"];
    let pooled =
        match (pooled["sites"].as_array().map_or(0, Vec::len), pooled["withheld"][&status.name].as_str()) {
            (0, reason) => reason.map_or_default(|reason| format!("none: {reason}")),
            (sites, _) => format!(
                "{} (predictions: {}, sites: {sites})",
                format_metrics(numbers(&pooled["metrics"])),
                pooled["predictions"]
            ),
        };
    let lines = status
        .blockers
        .iter()
        .map(|text| ("BLOCKED", text.clone()))
        .chain(status.warnings.iter().map(|text| ("warning", text.clone())))
        .chain([
            ("training loss", metrics["train_loss"].as_f64().map_or_default(|loss| format!("{loss:.4}"))),
            ("held-out", format_metrics(named.chain(numbers(&metrics["eval_metrics"])))),
            (
                "privacy spent",
                metrics["epsilon"].as_f64().map_or_default(|epsilon| format!("ε = {epsilon:.3}")),
            ),
            ("final model", result["digest"].as_str().unwrap_or_default().to_owned()),
            ("pooled metrics", pooled),
        ]);
    lines
        .filter(|(_, text)| !text.is_empty())
        .map(|(name, text)| (name, escape_control_characters(&text)))
        .collect()
}

pub(super) fn status_text(status: &PeerStatusReply) -> String {
    let value = status_json(status);
    let metrics = &value["metrics"];
    let number =
        |key: &str| metrics[key].as_f64().map_or_else(|| "–".to_owned(), |value| format!("{value:.4e}"));
    let mut pairs = vec![
        ("peer", format!("{} of {}", status.name, status.run)),
        ("phase", status.phase.clone()),
        ("round", format!("{} of {}", status.round, status.rounds)),
    ];
    pairs.extend(findings(status));
    let mixing = [
        ("mass", format!("w {:.6}, holding {:.6}, account {:.6}", status.w, status.holding, status.account)),
        ("mass balance", if status.balanced { "correct" } else { "WRONG" }.to_owned()),
        (
            "consensus distance",
            format!("{} (predicted {})", number("consensus_distance"), number("consensus_predicted")),
        ),
    ];
    pairs.extend(mixing.into_iter().filter(|_| status.member.is_some()));
    let rows: Vec<Vec<String>> = status
        .members
        .iter()
        .map(|peer| {
            let state = match (peer.live, peer.reachable) {
                (true, true) => "live",
                (true, false) => "unreachable",
                (false, _) => "gone",
            };
            vec![peer.name.clone(), state.to_owned(), peer.address.clone()]
        })
        .collect();
    format!("{}\n\n{}", table::pairs(&pairs), table::table(&["member", "state", "address"], &rows))
}
