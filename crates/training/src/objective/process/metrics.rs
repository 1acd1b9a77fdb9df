//! Parses the named metrics that a model's process reports. Each has a sum, a weight and an optional
//! function.

use algorithms::evaluation::{Metric, MetricTransform, Metrics};
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, PoisonError},
};

/// Parses the reported metrics. Those that cannot be aggregated are skipped with a warning.
pub(super) fn parse_metrics(model: &str, reported: &BTreeMap<String, Vec<Value>>) -> Metrics {
    let mut metrics = Metrics::default();
    for (name, parts) in reported {
        let function = match parts.get(2).map(MetricTransform::deserialize) {
            None => MetricTransform::None,
            Some(Ok(function)) => function,
            Some(Err(_)) => {
                let function = &parts[2];
                warn_once(format!(
                    "metric `{name}` is left out: {function} is not a known function, expected `sqrt` or `exp`"
                ));
                continue;
            }
        };
        // JSON has no infinity, so `null` represents a non-finite sum.
        let number = |at: usize| parts.get(at).and_then(Value::as_f64).unwrap_or(f64::NAN);
        if let Err(error) = metrics.insert(name, Metric::new(number(0), number(1)).with(function)) {
            warn_once(format!("a metric of model `{model}` is left out: {error}"));
        }
    }
    metrics
}

/// Logs a warning that simulations show too, unless it is one of the most recent ones.
fn warn_once(text: String) {
    const REMEMBERED: usize = 64;
    static RECENT: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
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
    fn what_has_no_value_is_left_out() {
        let reported = json!({
            "loss": [3.0, 4], "rmse": [9, 1, "sqrt"], "perplexity": [0, 2, "exp"], "none": [1, 0],
            "infinite": [null, 4], "odd": [1, 1, "cube"], "short": [1], "a b": [1, 1],
        });
        let metrics = parse_metrics("cnn", &serde_json::from_value(reported).unwrap());
        let values: Vec<_> = metrics.iter().map(|(name, metric)| (name, metric.value().unwrap())).collect();
        assert_eq!(values, [("loss", 0.75), ("perplexity", 1.0), ("rmse", 3.0)]);
    }
}
