//! Stores when each worker was last seen.

use super::Fleet;
use crate::{
    Clock,
    store::{Store, set_last_seen},
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The interval at which changes to the connected workers are stored.
const PAUSE: Duration = Duration::from_secs(5);
/// The interval at which the last-seen times of connected workers are refreshed.
const REFRESH: Duration = Duration::from_mins(10);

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
            let saved =
                tokio::task::spawn_blocking(move || set_last_seen(&store, &seen, Clock::unix_ms())).await;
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
