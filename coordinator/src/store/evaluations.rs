//! The summaries of federated evaluations, which operators receive as the key `evaluation` of a metrics record.

use super::{Store, StoreError, backend::Query, decode, encode, tables::EVALUATIONS};
use algorithms::evaluation::EvaluationSummary;
use proto::{
    event::{RoundMetrics, RunEvent, SummarisedRecord},
    limits::MESSAGE_BYTES,
};

/// Writes a round's summary. Like its metrics, it becomes durable with the next commit.
pub(crate) fn save(
    store: &Store,
    run: &str,
    round: u64,
    summary: &EvaluationSummary,
) -> Result<(), StoreError> {
    store.database.write_unsynced(vec![(EVALUATIONS.id, ((run, round).into(), encode(summary)))])
}

/// Reads a round's summary. Rounds of older releases have none, and an error is logged.
pub(crate) fn read(store: &Store, run: &str, round: u64) -> Option<EvaluationSummary> {
    let read = || -> Result<_, StoreError> {
        let row = store.database.begin_read()?.get(EVALUATIONS, (run, round))?;
        row.map(|row| decode("evaluation", &row)).transpose()
    };
    read().inspect_err(|error| tracing::error!(%error, "an evaluation cannot be read")).ok().flatten()
}

/// Serialises an event for operators.
pub(crate) fn event_json(store: &Store, run: &str, event: &RunEvent) -> String {
    if let RunEvent::RoundMetrics { metrics } = event
        && let Some(summary) = read(store, run, metrics.round)
    {
        let metrics = SummarisedRecord::new(metrics, Some(summary), false);
        return serde_json::json!({"event": "round_metrics", "metrics": metrics}).to_string();
    }
    serde_json::to_string(event).unwrap_or_default()
}

/// Adds summaries to the serialised `lines`. The best and the last evaluated round get theirs with curves. The others get
/// theirs, newest first, while the reply stays within the message size that gRPC clients accept by default.
pub(crate) fn attach(store: &Store, run: &str, lines: &[RoundMetrics], texts: &mut [String]) {
    let best = lines.iter().rev().find_map(|line| Some(line.best.as_ref()?.round));
    let mut bytes: usize = texts.iter().map(String::len).sum();
    let mut is_last = true;
    for (line, text) in lines.iter().zip(texts).rev() {
        let has_curves = is_last || best == Some(line.round);
        if (has_curves || bytes < MESSAGE_BYTES / 4 * 3)
            && let Some(summary) = read(store, run, line.round)
        {
            is_last &= summary.figures.is_empty();
            bytes -= text.len();
            *text = serde_json::to_string(&SummarisedRecord::new(line, Some(summary), has_curves))
                .unwrap_or_default();
            bytes += text.len();
        }
    }
}
