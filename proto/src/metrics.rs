//! Converts a model's custom metrics to and from their protobuf form.

use crate::v1::{EvaluationReport, MetricFunction, NamedMetric};
use algorithms::evaluation::{Metric, MetricError, MetricTransform, Metrics};

/// Encodes an evaluation report as protobuf.
pub fn encode_report(report: &EvaluationReport) -> Vec<u8> {
    prost::Message::encode_to_vec(report)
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
    metrics.iter().map(named).collect()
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
    fn what_is_written_is_read_and_the_impossible_is_left_out() {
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
