//! The coordinator's health, as reported by `grpc.health.v1`: whether it is serving, and if not, why.

use platform::sync::lock;
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::sync::watch;

/// The services whose health is reported. The empty name stands for the whole server.
pub(crate) const SERVICES: [&str; 4] =
    ["", "starling.v1.Access", "starling.v1.Fleet", "starling.v1.Operator"];

/// A part of the coordinator that can fail while the process keeps running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HealthComponent {
    /// The database and vector files on disk.
    Store,
    /// The coordinator's certificate or the CA certificate.
    Certificate,
    /// A relay's connection to its upstream coordinator.
    Upstream,
}

impl HealthComponent {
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
    trouble: Arc<Mutex<BTreeMap<HealthComponent, String>>>,
    store_errors: Arc<AtomicU64>,
}

impl Default for Health {
    fn default() -> Self {
        Self::new()
    }
}

impl Health {
    pub(crate) fn new() -> Self {
        Self { serving: watch::Sender::new(true), trouble: Arc::default(), store_errors: Arc::default() }
    }

    /// Records that a component failed, and stops serving.
    pub(crate) fn report_failure(&self, component: HealthComponent, error: &str) {
        if component == HealthComponent::Store {
            self.store_errors.fetch_add(1, Ordering::Relaxed);
        }
        let mut trouble = lock(&self.trouble);
        if trouble.insert(component, error.to_owned()).as_deref() != Some(error) {
            tracing::error!(error, "{} failed: not serving", component.label());
        }
        self.serving.send_if_modified(|serving| std::mem::replace(serving, false));
    }

    /// Records that a component is not ready yet.
    pub(crate) fn report_not_ready(&self, component: HealthComponent, why: &str) {
        lock(&self.trouble).insert(component, why.to_owned());
        self.serving.send_replace(false);
    }

    /// Records that a component works. Serving resumes once all components work.
    pub(crate) fn report_healthy(&self, component: HealthComponent) {
        let mut trouble = lock(&self.trouble);
        if trouble.remove(&component).is_none() {
            return;
        }
        tracing::info!("{} works", component.label());
        if trouble.is_empty() {
            self.serving.send_if_modified(|serving| !std::mem::replace(serving, true));
        }
    }

    /// Returns whether a component works.
    pub(crate) fn is_working(&self, component: HealthComponent) -> bool {
        !lock(&self.trouble).contains_key(&component)
    }

    /// Returns whether all components work, and a message for each one that does not.
    pub(crate) fn status(&self) -> (bool, Vec<String>) {
        let trouble = lock(&self.trouble);
        let messages = trouble
            .iter()
            .map(|(component, error)| format!("{} failed: {error}", component.label()))
            .collect();
        (trouble.is_empty(), messages)
    }

    /// Like [`Self::status`], without the causes, which may name a run.
    pub(crate) fn status_without_causes(&self) -> (bool, Vec<String>) {
        let trouble = lock(&self.trouble);
        (
            trouble.is_empty(),
            trouble.keys().map(|component| format!("{} failed", component.label())).collect(),
        )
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
    fn health_is_serving_once_all_components_are_ready() {
        let health = Health::new();
        health.report_not_ready(HealthComponent::Upstream, "not joined");
        assert_eq!(
            health.status(),
            (false, vec!["the connection to the coordinator failed: not joined".to_owned()])
        );
        health.report_healthy(HealthComponent::Upstream);
        assert!(*health.watch().borrow());
    }

    #[test]
    fn health_is_serving_again_once_all_failures_are_resolved() {
        let health = Health::new();
        let watch = health.watch();
        assert_eq!(health.store_errors(), 0);
        health.report_failure(HealthComponent::Store, "full");
        health.report_failure(HealthComponent::Certificate, "expired");
        assert_eq!(health.store_errors(), 1);
        assert!(!*watch.borrow());
        health.report_healthy(HealthComponent::Store);
        assert!(!*watch.borrow(), "the certificate has still expired");
        health.report_healthy(HealthComponent::Certificate);
        assert!(*watch.borrow());
        health.report_healthy(HealthComponent::Certificate);
        assert!(*watch.borrow());
    }
}
