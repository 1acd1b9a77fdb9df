//! Converts a model's custom metrics to and from their protobuf form.

use crate::{
    limits::MESSAGE_BYTES,
    v1::{MetricFunction, NamedMetric},
};
use algorithms::evaluation::{ACCURACY, LOSS, Metric, MetricError, MetricTransform, Metrics, Omission};

/// The most non-empty histogram bins in one report.
const BINS_MAX: usize = 100_000;

/// Encodes an evaluation report with all of its current fields.
pub fn encode_current(report: &impl prost::Message) -> Vec<u8> {
    report.encode_to_vec()
}

/// Returns the field `metric_extras` of a report.
pub fn write_extras(metrics: &Metrics) -> String {
    let text =
        metrics.extras(BINS_MAX).and_then(|extras| serde_json::to_string(&extras).ok()).unwrap_or_default();
    if text.len() < MESSAGE_BYTES / 4 * 3 {
        return text;
    }
    // Only the sites' own values fit, which `write` includes.
    let mut smaller = read(&write(metrics)).0;
    for (source, ..) in
        metrics.figures().filter(|(source, ..)| metrics.get(source).is_none() || metrics.is_site_mean(source))
    {
        match smaller.get(source) {
            Some(_) => smaller.mark_site_mean(source),
            None => smaller.omit(source, Omission::TooMany),
        }
    }
    metrics.omitted().for_each(|(name, reason)| smaller.omit(name, reason));
    write_extras(&smaller)
}

/// Adds the field `metric_extras` of a report to its metrics.
pub fn read_extras(metrics: &mut Metrics, text: &str) {
    match serde_json::from_str(text) {
        Ok(extras) => metrics.extend(extras),
        Err(_) if text.is_empty() => {}
        Err(_) => metrics.omit(algorithms::evaluation::MAIN_SCORES, Omission::Mismatch),
    }
}

/// Converts metrics to their protobuf form for an evaluation report.
pub fn write(metrics: &Metrics) -> Vec<NamedMetric> {
    let named = |(name, metric): (&str, &Metric)| NamedMetric {
        name: name.to_owned(),
        sum: metric.sum,
        weight: metric.weight,
        function: match metric.function {
            MetricTransform::None => MetricFunction::Unspecified,
            MetricTransform::Sqrt => MetricFunction::Sqrt,
            MetricTransform::Exp => MetricFunction::Exp,
        }
        .into(),
    };
    // The site's own value stands in for scores that do not fit into the message.
    let own_values = metrics.scores().filter_map(|(name, counts)| {
        let value = counts.figures(name).into_iter().find(|(figure, _)| figure == name)?.1?;
        Some(named((name, &Metric::new(value * counts.rows(), counts.rows()))))
    });
    let mut all: Vec<NamedMetric> = metrics.iter().map(named).chain(own_values).collect();
    all.sort_by_key(|metric| ![LOSS, ACCURACY].contains(&metric.name.as_str()));
    all
}

/// Returns the valid metrics of a report, and the error for the first invalid one, if any.
pub fn read(encoded: &[NamedMetric]) -> (Metrics, Option<MetricError>) {
    let mut metrics = Metrics::default();
    let mut fault = None;
    for NamedMetric { name, sum, weight, function } in encoded {
        let function = match MetricFunction::try_from(*function) {
            Ok(MetricFunction::Unspecified) => MetricTransform::None,
            Ok(MetricFunction::Sqrt) => MetricTransform::Sqrt,
            Ok(MetricFunction::Exp) => MetricTransform::Exp,
            // Skip functions that only a newer worker knows.
            Err(_) => continue,
        };
        if let Err(error) = metrics.insert(name, Metric::new(*sum, *weight).with(function)) {
            fault.get_or_insert(error);
        }
    }
    (metrics, fault)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_round_trip_and_invalid_values_are_omitted() {
        let mut metrics = Metrics::default();
        metrics.insert("f1", Metric::new(3.0, 4.0)).unwrap();
        metrics.insert("rmse", Metric::new(3.0, 4.0).with(MetricTransform::Sqrt)).unwrap();
        metrics.insert("perplexity", Metric::new(3.0, 4.0).with(MetricTransform::Exp)).unwrap();
        let mut encoded = write(&metrics);
        assert_eq!(read(&encoded), (metrics.clone(), None));
        let good = encoded[0].clone();
        encoded.push(NamedMetric { name: "auc".into(), weight: 0.0, ..good.clone() });
        encoded.push(NamedMetric { name: "x".into(), function: 9, ..good });
        let (read, fault) = read(&encoded);
        assert_eq!(read, metrics);
        assert!(fault.unwrap().to_string().contains("`auc`"));
    }
}
