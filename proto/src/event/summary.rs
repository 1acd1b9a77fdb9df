//! The key `evaluation` of a metrics record, for which the released [`super::RoundMetrics`] has no field.

use algorithms::evaluation::EvaluationSummary;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A metrics record with the published part of its evaluation summary.
#[derive(Debug, Serialize)]
pub struct SummarisedRecord<'a, Record> {
    #[serde(flatten)]
    record: &'a Record,
    #[serde(skip_serializing_if = "Option::is_none")]
    evaluation: Option<EvaluationSummary>,
}

impl<'a, Record> SummarisedRecord<'a, Record> {
    /// Combines a record and its summary.
    pub fn new(record: &'a Record, mut evaluation: Option<EvaluationSummary>, with_curves: bool) -> Self {
        if let Some(summary) = &mut evaluation {
            summary.selection_panel = None;
            summary.curves.take_if(|_| !with_curves);
        }
        Self { record, evaluation }
    }
}

/// Reads the summary from a metrics record. Only rounds with a federated evaluation have one.
pub fn read_summary(record: &Value) -> Option<EvaluationSummary> {
    EvaluationSummary::deserialize(record.get("evaluation")?).ok()
}
