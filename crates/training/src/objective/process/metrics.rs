//! Parses the metrics that a model's process reports.

use super::responses::field;
use crate::objective::ObjectiveError;
use algorithms::evaluation::{ACCURACY, LOSS, Metric, MetricExtras, MetricTransform, Metrics, Omission};
use platform::sync::lock;
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Mutex,
};

/// Parses the answer to an `evaluate` request. Metrics that cannot be aggregated are recorded as left out.
///
/// # Errors
/// Fails if the answer has another structure.
pub fn parse_evaluation(answer: &Value) -> Result<Metrics, ObjectiveError> {
    let mut reported = Vec::from_iter(field::<BTreeMap<String, Vec<Value>>>(answer, "metrics")?);
    // If there are too many, those of single classes such as `dice/7` give way first.
    reported.sort_by_key(|(name, _)| {
        (![LOSS, ACCURACY].contains(&name.as_str()), name.ends_with(|c: char| c.is_ascii_digit()), name.len())
    });
    let mut metrics = Metrics::default();
    for (name, parts) in &reported {
        // JSON has no infinity, so `null` represents a non-finite sum.
        let number = |at: usize| parts.get(at).and_then(Value::as_f64).unwrap_or(f64::NAN);
        if let Ok(function) = parts.get(2).map_or(Ok(MetricTransform::None), MetricTransform::deserialize) {
            metrics.insert_or_omit(name, Metric::new(number(0), number(1)).with(function));
        } else {
            warn_once(format!(
                "metric `{name}` is left out: {} is not a known function, expected `sqrt` or `exp`",
                parts[2]
            ));
            metrics.omit(name, Omission::Unsupported);
        }
    }
    metrics.extend(field::<Option<MetricExtras>>(answer, "extras")?.unwrap_or_default());
    metrics.set_records(answer["records"].as_u64());
    for (name, reason) in metrics.omitted().filter(|(_, reason)| *reason != Omission::Unsupported).take(4) {
        warn_once(format!("metric `{name}` is {reason}"));
    }
    Ok(metrics)
}

/// Logs a warning that simulations show too, unless it is one of the most recent ones.
fn warn_once(text: String) {
    const REMEMBERED: usize = 64;
    static RECENT: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());
    let mut recent = lock(&RECENT);
    if !recent.contains(&text) {
        tracing::warn!(target: crate::UPDATE_WARNINGS, "{text}");
        recent.truncate(REMEMBERED - 1);
        recent.push_front(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn undefined_metrics_are_omitted() {
        let reported = json!({
            "loss": [3.0, 4], "rmse": [9, 1, "sqrt"], "perplexity": [0, 2, "exp"], "none": [1, 0],
            "infinite": [null, 4], "odd": [1, 1, "cube"], "short": [1], "a b": [1, 1],
        });
        let metrics = parse_evaluation(&json!({"metrics": reported})).unwrap();
        assert_eq!(metrics.omitted().count(), 5);
        let values: Vec<_> = metrics.iter().map(|(name, metric)| (name, metric.value().unwrap())).collect();
        assert_eq!(values, [("loss", 0.75), ("perplexity", 1.0), ("rmse", 3.0)]);
    }
}
