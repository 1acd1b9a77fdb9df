//! Recovers from a stop between a commit and its announcement. Finds the events that the log lacks and the
//! models that still need evaluation, so that the best round is the same as in an uninterrupted run.

use crate::store::{RunRecord, Store, StoreError};
use algorithms::{Vector, average::AverageKind};
use proto::{
    digest::Digest,
    event::{RoundMetrics, RunEvent},
};
use std::ops::RangeInclusive;

/// The number of events at the end of the log that are searched.
const RECENT: usize = 4_096;

/// What the store holds about the last committed rounds.
#[derive(Debug)]
pub(crate) struct RecoveredRounds {
    /// The event of the last commit, if the log lacks it.
    pub(crate) missing_commit: Option<RunEvent>,
    /// The stored metrics, in round order.
    pub(crate) lines: Vec<RoundMetrics>,
    /// The newest round whose metrics are in the event log.
    pub(crate) newest: Option<u64>,
}

/// Reads the stored metrics and events of `rounds`, which must end with the last committed round.
pub(crate) fn read_recent_rounds(
    store: &Store,
    run: &str,
    rounds: RangeInclusive<u64>,
    next_sequence: u64,
) -> RecoveredRounds {
    let first = *rounds.start();
    let last = *rounds.end();
    let lines = store.metrics_from(run, first, (last - first) as usize + 1).unwrap_or_default();
    let from = next_sequence.saturating_sub(RECENT as u64);
    let log = store.events(run, from, RECENT).unwrap_or_default();
    let is_committed =
        log.iter().any(|line| matches!(line.event, RunEvent::RoundCommitted { round, .. } if round == last));
    let missing = lines.last().filter(|line| line.round == last && !is_committed);
    let missing_commit = missing.map(|line| RunEvent::RoundCommitted {
        round: last,
        participants: line.participants,
        model_digest: line.model_digest,
    });
    let shown = log.iter().filter_map(|line| match &line.event {
        RunEvent::RoundMetrics { metrics } => Some(metrics.round),
        _ => None,
    });
    // Metrics are logged in order, so all earlier rounds were logged too.
    let newest = shown.max();
    RecoveredRounds { missing_commit, lines, newest }
}

/// Reads a round's model, and also its averages if it is the last committed round.
pub(crate) fn read_models(
    store: &Store,
    record: &RunRecord,
    round: u64,
    model: Digest,
) -> Result<(Vector, Vec<(AverageKind, Vector)>), StoreError> {
    let read = |digest| store.blobs().get(digest, Vec::new);
    let has_averages = round + 1 == record.round;
    let averages = AverageKind::ALL.iter().filter(|_| has_averages).filter_map(|which| {
        let digest = record.vectors.get(&which.vector())?;
        Some(read(*digest).map(|average| (*which, average)))
    });
    let averages = averages.collect::<Result<_, _>>()?;
    Ok((read(model)?, averages))
}
