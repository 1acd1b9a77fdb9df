//! Work that a coordinator left undone when it stopped between a commit and its announcement: what the log lacks of
//! the last rounds, and the models to evaluate, so that the best round is that of an undisturbed run.

use crate::store::{RunRecord, Store, StoreError};
use algorithms::{Vector, average::Average};
use proto::{
    digest::Digest,
    event::{Metrics, RunEvent},
};
use std::ops::RangeInclusive;

/// Events at the end of the log among which those of the last rounds are looked for.
const RECENT: usize = 4_096;

/// Announcements of the last rounds, as far as they are on disk.
#[derive(Debug)]
pub(super) struct Announced {
    /// The event of the last commit, if the log lacks it.
    pub(super) missing_commit: Option<RunEvent>,
    /// Stored lines of metrics, in order of rounds.
    pub(super) lines: Vec<Metrics>,
    /// The newest round whose metrics the log has.
    pub(super) newest: Option<u64>,
}

/// Reads what was announced of some rounds, the last of which is the run's last committed one.
pub(super) fn announced(
    store: &Store,
    run: &str,
    rounds: RangeInclusive<u64>,
    next_sequence: u64,
) -> Announced {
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
    // Lines come in order: whatever is before the last one was shown, too.
    let newest = shown.max();
    Announced { missing_commit, lines, newest }
}

/// Reads the model of a round, and its averages if the record is that of the round.
pub(super) fn models(
    store: &Store,
    record: &RunRecord,
    round: u64,
    model: Digest,
) -> Result<(Vector, Vec<(Average, Vector)>), StoreError> {
    let read = |digest| store.blobs().get(digest, Vec::new);
    let has_averages = round + 1 == record.round;
    let averages = Average::ALL.iter().filter(|_| has_averages).filter_map(|which| {
        let digest = record.vectors.get(&which.vector())?;
        Some(read(*digest).map(|average| (*which, average)))
    });
    let averages = averages.collect::<Result<_, _>>()?;
    Ok((read(model)?, averages))
}
