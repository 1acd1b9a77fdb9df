//! The disk under the data folder: how much is free, and when it works again after a run could not be stored.

use crate::{
    Clock,
    fleet::Fleet,
    health::{Component, Health},
    store::{Store, set_last_seen},
};
use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A full disk is looked at so often, and so often it is written down which workers are there.
const PAUSE: Duration = Duration::from_secs(5);
/// Workers that stay connected are written down so often.
const REFRESH: Duration = Duration::from_mins(10);

/// Bytes that are free where runs and models are kept; `None` if the system does not say.
pub(crate) fn free_bytes(folder: &Path) -> Option<u64> {
    let space = rustix::fs::statvfs(folder).ok()?;
    Some(space.f_bavail * space.f_frsize)
}

/// A run could not be stored: nothing tries that by itself, so the disk works again once it has more room.
pub(crate) async fn wait_for_room(store: Arc<Store>, health: Health, stop: CancellationToken) {
    let folder = store.folder().to_owned();
    let before = free_bytes(&folder);
    while !health.is_working(Component::Store) {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = tokio::time::sleep(PAUSE) => {}
        }
        if free_bytes(&folder) > before {
            health.works(Component::Store);
        }
    }
}

/// Keeps a list of workers on disk, and when each was last seen.
pub(crate) async fn remember_workers(fleet: Arc<Fleet>, store: Arc<Store>, stop: CancellationToken) {
    let mut known: BTreeSet<String> = BTreeSet::new();
    let mut refreshed = Instant::now();
    loop {
        let is_last = tokio::select! {
            biased;
            () = stop.cancelled() => true,
            () = tokio::time::sleep(PAUSE) => false,
        };
        let there: BTreeSet<String> = fleet.connected().into_iter().collect();
        let mut seen = fleet.seen();
        // Those who came or went; from time to time everybody who is there, or a crash would make them seem long gone.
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
                // Tried again after the next pause.
                Err(error) => tracing::warn!(error, "the list of workers cannot be written"),
            }
        }
        if is_last {
            return;
        }
    }
}
