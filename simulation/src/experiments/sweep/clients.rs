//! Per-client results in a trial's summary: the final model's metrics for each named client, after
//! fine-tuning, and for unseen clients.

use crate::{
    evaluation::ClientSpread,
    experiments::trial_files::{TUNED, UNSEEN, UNSEEN_TUNED},
    training::FinalClientMetrics,
};
use page::table;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Maximum number of clients that are listed individually.
const SHOWN: usize = 20;

/// Adds the per-client results and their aggregates to `summary`.
pub(super) fn add_to_summary(summary: &mut Value, clients: &[FinalClientMetrics]) {
    if clients.is_empty() {
        return;
    }
    summary["by_client"] = json!(clients);
    let spread = |is_unseen: bool, of: fn(&FinalClientMetrics) -> &BTreeMap<String, f64>| {
        let chosen = clients.iter().filter(|client| client.is_unseen == is_unseen);
        ClientSpread::from_scores(chosen.filter_map(|client| of(client).get("accuracy").copied()).collect())
    };
    for (key, found) in [
        (TUNED, spread(false, |client| &client.tuned)),
        (UNSEEN, spread(true, |client| &client.metrics)),
        (UNSEEN_TUNED, spread(true, |client| &client.tuned)),
    ] {
        if let Some(spread) = found {
            summary[key] = json!(spread.mean);
            summary[format!("{key}_worst_decile")] = json!(spread.worst_decile);
        }
    }
}

/// Formats the per-client results in `summary` as label and value pairs.
pub fn summary_lines(summary: &Value) -> Vec<(String, String)> {
    let percent = |key: &str| summary[key].as_f64().map(table::percent);
    let mut lines = Vec::new();
    for (key, name) in
        [(TUNED, "after fine-tuning"), (UNSEEN, "unseen clients"), (UNSEEN_TUNED, "unseen, fine-tuned")]
    {
        if let (Some(mean), Some(worst)) = (percent(key), percent(&format!("{key}_worst_decile"))) {
            lines.push((name.to_owned(), format!("{mean} on average, {worst} for the worst 10 %")));
        }
    }
    let clients: Vec<FinalClientMetrics> =
        serde_json::from_value(summary["by_client"].clone()).unwrap_or_default();
    if clients.len() <= SHOWN {
        let named = clients.iter().filter(|client| !client.names.is_empty());
        lines.extend(named.map(|client| (client.names.join(" + "), line(client))));
    }
    lines
}

/// Formats the result of a client that has a name in the data set.
fn line(client: &FinalClientMetrics) -> String {
    let FinalClientMetrics { client: name, examples, held_out, metrics, .. } = client;
    let accuracy = metrics.get("accuracy").map(|share| format!("accuracy {}", table::percent(*share)));
    let others = || metrics.iter().next().map(|(name, value)| format!("{name} {value:.4}"));
    let found = metrics.get("mae").map(|error| format!("mae {error:.4}"));
    let result = accuracy.or(found).or_else(others);
    let result = result.map_or_default(|result| format!(", {result} on {held_out} held out"));
    format!("{name}, {examples} examples{result}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hospitals_keep_their_names() {
        let client = |number: usize, name: &str, is_unseen, accuracy: f64| FinalClientMetrics {
            client: format!("worker-{number}"),
            names: vec![name.to_owned()],
            examples: 80,
            held_out: 10,
            is_unseen,
            metrics: BTreeMap::from([("accuracy".to_owned(), accuracy)]),
            tuned: BTreeMap::from([("accuracy".to_owned(), accuracy + 0.25)]),
        };
        let mut summary = json!({});
        let clients =
            [client(1, "north", false, 0.5), client(2, "south", false, 0.75), client(3, "west", true, 0.25)];
        add_to_summary(&mut summary, &clients);
        assert_eq!([&summary[TUNED], &summary[UNSEEN], &summary[UNSEEN_TUNED]], [0.875, 0.25, 0.5]);
        let lines = summary_lines(&summary);
        assert_eq!(lines[0].1, "87.50 % on average, 75.00 % for the worst 10 %");
        let north = "worker-1, 80 examples, accuracy 50.00 % on 10 held out";
        assert!(lines.contains(&("north".to_owned(), north.to_owned())), "{lines:?}");
    }
}
