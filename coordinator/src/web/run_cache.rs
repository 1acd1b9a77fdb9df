//! Caches the dashboard's view of a run, so that repeated requests stay cheap.

use super::privacy_cost;
use crate::{
    fleet::{
        RunHandle,
        command::{ActorCommand, RoundStatus},
    },
    store::{Store, StoreError},
};
use page::{
    MetricsHistory,
    view::{PrivacyView, RunView},
};
use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

/// How long a cached view is reused.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// If the run's actor does not reply within this time, the previous status is shown.
pub(super) const ACTOR_TIMEOUT: Duration = Duration::from_millis(500);
/// The most metrics records that one refresh reads. The next refresh continues from there.
const LINES: usize = 20_000;

/// The cached view of one run.
#[derive(Default)]
pub(super) struct CachedRun {
    /// The time of the last refresh, the number of events then, and whether the run had ended.
    seen: Option<(Instant, u64, bool)>,
    history: MetricsHistory,
    /// The number of ledger entries, and the privacy summary computed from them.
    promise: Option<(usize, PrivacyView)>,
    run: Arc<RunView>,
}

impl CachedRun {
    /// Makes the next request refresh the view.
    pub(super) fn invalidate(&mut self) {
        self.seen = None;
    }

    /// Returns the run's view, refreshing it if it is out of date.
    pub(super) async fn refresh(&mut self, handle: &RunHandle, store: &Arc<Store>) -> Arc<RunView> {
        let (next, ended) = *handle.log.borrow();
        let over = |seen: &(Instant, u64, bool)| seen.2 && seen.1 == next;
        if self.seen.is_some_and(|seen| seen.0.elapsed() < CACHE_TTL || over(&seen)) {
            return Arc::clone(&self.run);
        }
        let mut run = RunView::clone(&self.run);
        run.summary = handle.status();
        run.alerts.clone_from(&handle.alerts.borrow());
        run.events = next;
        run.broken = handle.shared.broken_transfers();
        if let Some(RoundStatus { cohort, rejections, commit_seconds, void_rounds }) =
            handle.ask_if_idle(ACTOR_TIMEOUT, |reply| ActorCommand::Look { reply }).await
        {
            (run.cohort, run.rejections, run.commit_seconds) = (cohort, rejections, commit_seconds);
            run.void_rounds = void_rounds;
        }
        let history = std::mem::take(&mut self.history);
        let guarantee = self.promise.take();
        let shared = handle.clone();
        let reading = Arc::clone(store);
        let read = tokio::task::spawn_blocking(move || read(&shared, &reading, history, guarantee)).await;
        let mut whole = true;
        if let Ok((history, newest, guarantee, error)) = read {
            whole = error.is_none() && newest.is_some();
            if let Some(error) = error {
                tracing::warn!(run = run.summary.id, %error, "the page cannot read the store");
            }
            let shown = newest.as_ref().unwrap_or(&history);
            run.copy_history(shown);
            if handle.shared.spec.evaluation.federated {
                run.evaluation = shown.last_scored();
            }
            run.privacy = guarantee.as_ref().map(|(_, privacy)| privacy.clone());
            (self.history, self.promise) = (history, guarantee);
        }
        // If the metrics were not read completely, the next request continues at once.
        self.seen = whole.then(|| (Instant::now(), next, ended));
        self.run = Arc::new(run);
        Arc::clone(&self.run)
    }
}

/// The result of a refresh: the final metrics, the same plus those that may still change (once all are read),
/// the privacy summary, and any error.
type RefreshResult =
    (MetricsHistory, Option<MetricsHistory>, Option<(usize, PrivacyView)>, Option<StoreError>);

fn read(
    handle: &RunHandle,
    store: &Store,
    mut history: MetricsHistory,
    guarantee: Option<(usize, PrivacyView)>,
) -> RefreshResult {
    let newest = catch_up(handle, store, &mut history);
    let guarantee = privacy_summary(handle, store, guarantee);
    let mut failed = None;
    let newest = newest.unwrap_or_else(|error| {
        failed = Some(error);
        None
    });
    let guarantee = guarantee.unwrap_or_else(|error| {
        failed = Some(error);
        None
    });
    (history, newest, guarantee, failed)
}

fn catch_up(
    handle: &RunHandle,
    store: &Store,
    history: &mut MetricsHistory,
) -> Result<Option<MetricsHistory>, StoreError> {
    let run = &handle.shared.id;
    let ended = handle.has_ended();
    let settled_rounds = if ended { u64::MAX } else { handle.shared.settled_rounds.load(Ordering::Relaxed) };
    let lines = store.metrics_from(run, history.next(), LINES)?;
    let all = lines.len() < LINES;
    let (settled, open): (Vec<_>, Vec<_>) = lines.into_iter().partition(|line| line.round < settled_rounds);
    for line in &settled {
        history.push(line);
    }
    Ok(all.then(|| {
        let mut newest = history.clone();
        for line in &open {
            newest.push(line);
        }
        newest
    }))
}

fn privacy_summary(
    handle: &RunHandle,
    store: &Store,
    known: Option<(usize, PrivacyView)>,
) -> Result<Option<(usize, PrivacyView)>, StoreError> {
    let Some(aggregator) = handle.shared.privacy.mechanism() else { return Ok(None) };
    let dataset = &handle.shared.spec.data.name;
    let journal = store.journal(dataset)?;
    let entries = journal.as_ref().map_or(0, |journal| journal.entries().len());
    if known.as_ref().is_some_and(|known| known.0 == entries) {
        return Ok(known);
    }
    Ok(Some((
        entries,
        privacy_cost::summarise(aggregator, dataset, journal.as_deref(), store.budget_status(dataset)?),
    )))
}
