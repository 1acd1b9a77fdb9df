//! The workers that need an upgrade before they can connect.

use super::last_seen::{PAUSE, REFRESH};
use crate::store::{
    Store, StoreError,
    holdings::{self, Holdings},
};
use proto::version::PROTOCOL_VERSION;
use std::collections::{BTreeMap, BTreeSet};

/// The workers that are known to speak another protocol version.
#[derive(Debug, Default)]
pub(super) struct OtherVersions {
    /// Those that this process has refused, with the reason.
    pub(super) refused: BTreeMap<String, String>,
    /// Those that were connected when a coordinator of another version stopped, and have not connected since.
    pub(super) outdated: BTreeSet<String>,
}

impl OtherVersions {
    pub(super) fn remove(&mut self, worker: &str) {
        self.refused.remove(worker);
        self.outdated.remove(worker);
    }
}

/// Reads the holdings of the workers in `seen`. At the first start of a protocol version, it also stores which of them
/// await an upgrade.
pub(super) fn read_holdings(
    store: &Store,
    seen: &BTreeMap<String, u64>,
) -> Result<BTreeMap<String, Holdings>, StoreError> {
    let mut stored = holdings::read(store)?;
    let stopped_at = seen.values().copied().max().unwrap_or_default();
    let mut converted = Vec::new();
    for (worker, seen_at) in seen {
        let holdings = stored.entry(worker.clone()).or_default();
        if holdings.protocol != PROTOCOL_VERSION {
            holdings.protocol = PROTOCOL_VERSION;
            // After a crash, the time of a connected worker can be this old.
            holdings.awaits_upgrade |= u128::from(stopped_at - seen_at) <= (REFRESH + PAUSE).as_millis();
            converted.push((worker.clone(), holdings.clone()));
        }
    }
    if !converted.is_empty() {
        holdings::save(store, &converted)?;
    }
    Ok(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_workers_that_were_connected_at_the_upgrade_are_awaited_after_any_number_of_starts() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        let minutes = |name: &str, minutes: u64| (name.to_owned(), minutes * 60_000);
        let mut seen = BTreeMap::from([minutes("gone", 10), minutes("quiet", 91), minutes("new", 100)]);
        let awaited = |seen: &_| -> Vec<String> {
            let stored = read_holdings(&store, seen).unwrap().into_iter();
            stored.filter(|(_, holdings)| holdings.awaits_upgrade).map(|(worker, _)| worker).collect()
        };
        assert_eq!(awaited(&seen), ["new", "quiet"]);

        let upgraded = Holdings { protocol: PROTOCOL_VERSION, ..Holdings::default() };
        holdings::save(&store, &[("new".to_owned(), upgraded)]).unwrap();
        seen.extend([minutes("new", 5_000)]);
        assert_eq!(awaited(&seen), ["quiet"]);
    }
}
