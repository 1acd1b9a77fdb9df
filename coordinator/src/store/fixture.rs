//! Lets the store's tests run against either implementation. `shared::tests` repeats them with PostgreSQL and SeaweedFS.

use super::Store;
#[cfg(feature = "connectors")]
use super::shared::{Candidate, Term};
#[cfg(feature = "connectors")]
use crate::config::store::StoreSettings;

/// The location of a store that a test can open repeatedly.
pub(super) struct TestStore {
    #[cfg(feature = "connectors")]
    term: std::cell::Cell<Option<Term>>,
    folder: tempfile::TempDir,
}

impl TestStore {
    pub(super) fn new() -> Self {
        Self {
            #[cfg(feature = "connectors")]
            term: None.into(),
            folder: tempfile::tempdir().unwrap(),
        }
    }

    /// Opens the store as a restarted coordinator would. A shared store starts with an empty cache.
    pub(super) fn open(&self) -> Store {
        #[cfg(feature = "connectors")]
        if let Some(section) = test_stores::inherited_section(&self.folder) {
            self.term.set(None);
            let (store, term) = lead(&section, self.folder.path());
            self.term.set(Some(term));
            return store;
        }
        Store::open(self.folder.path()).unwrap()
    }
}

#[cfg(feature = "connectors")]
pub(super) fn parse_section(section: &str) -> StoreSettings {
    section.parse::<toml::Table>().unwrap().remove("store").unwrap().try_into().unwrap()
}

/// Waits for the lease of a shared store.
#[cfg(feature = "connectors")]
pub(super) fn lead(section: &str, cache: &std::path::Path) -> (Store, Term) {
    let mut candidate = Candidate::new(&parse_section(section)).unwrap();
    loop {
        match candidate.try_lead(cache).unwrap() {
            Some(elected) => return elected,
            None => std::thread::sleep(std::time::Duration::from_millis(100)),
        }
    }
}
