//! Stores when each worker was last seen, and what it offered.

use super::{Fleet, KnownWorker, LastSeen, WorkerOffers};
use crate::{
    Clock,
    store::{
        Store, StoreError,
        holdings::{self, Holdings},
        set_last_seen,
    },
};
use platform::sync::lock;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The interval at which changes to the connected workers are stored.
pub(super) const PAUSE: Duration = Duration::from_secs(5);
/// The interval at which the last-seen times of connected workers are refreshed.
pub(super) const REFRESH: Duration = Duration::from_mins(10);

/// Periodically stores when each worker was last seen.
pub(crate) async fn persist_last_seen(fleet: Arc<Fleet>, store: Arc<Store>, stop: CancellationToken) {
    let mut known: BTreeSet<String> = BTreeSet::new();
    let mut refreshed = Instant::now();
    loop {
        let is_last = tokio::select! {
            biased;
            () = stop.cancelled() => true,
            () = tokio::time::sleep(PAUSE) => false,
        };
        let there: BTreeSet<String> = fleet.connected().into_iter().collect();
        let mut seen = fleet.last_seen_times();
        // Store workers that connected or disconnected. Also refresh the connected ones now and then, or
        // after a crash they would seem long gone.
        let all = refreshed.elapsed() >= REFRESH;
        let changed = |name: &String| known.contains(name) != there.contains(name);
        seen.retain(|name, _| is_last || changed(name) || (all && there.contains(name)));
        if !seen.is_empty() {
            let store = Arc::clone(&store);
            let offered = current_holdings(&fleet, seen.keys());
            let save = move || {
                holdings::save(&store, &offered)?;
                set_last_seen(&store, &seen, Clock::unix_ms())
            };
            let saved = tokio::task::spawn_blocking(save).await;
            let saved = saved.map_err(|error| error.to_string());
            match saved.and_then(|saved| saved.map_err(|error| error.to_string())) {
                Ok(()) => {
                    known = there;
                    refreshed = if all { Instant::now() } else { refreshed };
                }
                // The next iteration retries.
                Err(error) => tracing::warn!(error, "the list of workers cannot be written"),
            }
        }
        if is_last {
            return;
        }
    }
}

/// Returns the holdings of those of these workers that have connected to this process.
fn current_holdings<'a>(fleet: &Fleet, names: impl Iterator<Item = &'a String>) -> Vec<(String, Holdings)> {
    let workers = lock(&fleet.workers);
    let is_current =
        |known: &&KnownWorker| known.session.is_some() || matches!(known.seen, LastSeen::Here(_));
    names
        .filter_map(|name| Some((name.clone(), workers.get(name).filter(is_current)?.offers.holdings())))
        .collect()
}

/// Returns the names of all workers that have ever connected.
pub(crate) fn known_workers(fleet: &Fleet) -> Vec<String> {
    lock(&fleet.workers).keys().cloned().collect()
}

/// Returns whether a worker has ever connected.
pub(crate) fn is_known(fleet: &Fleet, worker: &str) -> bool {
    lock(&fleet.workers).contains_key(worker)
}

/// Ends a revoked worker's session and forgets what it offered, so that later runs do not expect it.
pub(crate) fn dismiss(fleet: &Fleet, store: &Store, worker: &str) -> Result<(), StoreError> {
    fleet.end_session(worker);
    let forget = |known: &mut KnownWorker| (known.offers, known.earlier_offers) = Default::default();
    let is_known = lock(&fleet.workers).get_mut(worker).map(forget).is_some();
    lock(&fleet.versions).remove(worker);
    let nothing = [(worker.to_owned(), WorkerOffers::default().holdings())];
    if is_known { holdings::save(store, &nothing) } else { Ok(()) }
}
