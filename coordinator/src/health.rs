//! The coordinator's health, as reported by `grpc.health.v1`: whether it is serving, and if not, why.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::sync::watch;

/// The services whose health is reported. The empty name stands for the whole server.
pub(crate) const SERVICES: [&str; 4] =
    ["", "starling.v1.Access", "starling.v1.Fleet", "starling.v1.Operator"];

/// A part of the coordinator that can fail while the process keeps running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Component {
    /// The database and vector files on disk.
    Store,
    /// The coordinator's certificate or the CA certificate.
    Certificate,
    /// A relay's connection to its upstream coordinator.
    Upstream,
}

impl Component {
    fn label(self) -> &'static str {
        match self {
            Self::Store => "the store",
            Self::Certificate => "the certificate",
            Self::Upstream => "the connection to the coordinator",
        }
    }
}

/// The current failures of all components. Clones share the same state.
#[derive(Debug, Clone)]
pub(crate) struct Health {
    serving: watch::Sender<bool>,
    trouble: Arc<Mutex<BTreeMap<Component, String>>>,
    store_errors: Arc<AtomicU64>,
}

impl Health {
    pub(crate) fn new() -> Self {
        Self { serving: watch::Sender::new(true), trouble: Arc::default(), store_errors: Arc::default() }
    }

    /// Records that a component failed, and stops serving.
    pub(crate) fn failed(&self, component: Component, error: &str) {
        if component == Component::Store {
            self.store_errors.fetch_add(1, Ordering::Relaxed);
        }
        let mut trouble = self.trouble.lock().unwrap_or_else(PoisonError::into_inner);
        if trouble.insert(component, error.to_owned()).as_deref() != Some(error) {
            tracing::error!(error, "{} failed: not serving", component.label());
        }
        self.serving.send_if_modified(|serving| std::mem::replace(serving, false));
    }

    /// Records that a component is not ready yet.
    pub(crate) fn waits_for(&self, component: Component, why: &str) {
        self.trouble.lock().unwrap_or_else(PoisonError::into_inner).insert(component, why.to_owned());
        self.serving.send_replace(false);
    }

    /// Records that a component works. Serving resumes once all components work.
    pub(crate) fn works(&self, component: Component) {
        let mut trouble = self.trouble.lock().unwrap_or_else(PoisonError::into_inner);
        if trouble.remove(&component).is_none() {
            return;
        }
        tracing::info!("{} works", component.label());
        if trouble.is_empty() {
            self.serving.send_if_modified(|serving| !std::mem::replace(serving, true));
        }
    }

    /// Returns whether a component works.
    pub(crate) fn is_working(&self, component: Component) -> bool {
        !self.trouble.lock().unwrap_or_else(PoisonError::into_inner).contains_key(&component)
    }

    /// Returns whether all components work, and a message for each one that does not.
    pub(crate) fn told(&self) -> (bool, Vec<String>) {
        let trouble = self.trouble.lock().unwrap_or_else(PoisonError::into_inner);
        let told = trouble
            .iter()
            .map(|(component, error)| format!("{} failed: {error}", component.label()))
            .collect();
        (trouble.is_empty(), told)
    }

    /// Returns the number of store failures since startup, including failed retries.
    pub(crate) fn store_errors(&self) -> u64 {
        self.store_errors.load(Ordering::Relaxed)
    }

    /// Subscribes to changes of the serving status.
    pub(crate) fn watch(&self) -> watch::Receiver<bool> {
        self.serving.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_serves_once_all_that_it_waits_for_works() {
        let health = Health::new();
        health.waits_for(Component::Upstream, "not joined");
        assert_eq!(
            health.told(),
            (false, vec!["the connection to the coordinator failed: not joined".to_owned()])
        );
        health.works(Component::Upstream);
        assert!(*health.watch().borrow());
    }

    #[test]
    fn it_serves_again_when_everything_is_mended() {
        let health = Health::new();
        let watch = health.watch();
        assert_eq!(health.store_errors(), 0);
        health.failed(Component::Store, "full");
        health.failed(Component::Certificate, "expired");
        assert_eq!(health.store_errors(), 1);
        assert!(!*watch.borrow());
        health.works(Component::Store);
        assert!(!*watch.borrow(), "the certificate has still expired");
        health.works(Component::Certificate);
        assert!(*watch.borrow());
        health.works(Component::Certificate);
        assert!(*watch.borrow());
    }
}
