//! Activity counters for the worker's own metrics endpoint.

use crate::session::{JobSpec, SessionAction};
use identity::CurrentCertificate;
use page::{metrics, view};
use platform::{sync::lock, system::ResourceUsage};
use site::{Config, message::OutgoingMessage, provider};
use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

/// Counters of a worker's activity since it started.
#[derive(Debug, Default)]
pub(super) struct ActivityCounters {
    /// The worker's client certificate, once it has one.
    certificate: Mutex<Option<Arc<CurrentCertificate>>>,
    sessions: AtomicU64,
    trainings: AtomicU64,
    evaluations: AtomicU64,
    declined: AtomicU64,
    /// Names of the configured providers. Their query budgets are stored in `state_dir`.
    providers: Vec<String>,
    state_dir: PathBuf,
}

impl ActivityCounters {
    pub(super) fn new(config: &Config) -> Self {
        let providers = config.providers.keys().cloned().collect();
        Self { providers, state_dir: config.state_dir.clone(), ..Self::default() }
    }

    /// Sets the certificate whose expiry the metrics show.
    pub(super) fn set_certificate(&self, certificate: Option<Arc<CurrentCertificate>>) {
        *lock(&self.certificate) = certificate;
    }

    fn queries(&self) -> Vec<(String, u64)> {
        let used =
            |name: &String| Some((name.clone(), provider::public_query_count(&self.state_dir, name).ok()?));
        self.providers.iter().filter_map(used).collect()
    }

    /// Updates the counters for an action of the session state machine.
    pub(super) fn record(&self, action: &SessionAction) {
        let counter = match action {
            SessionAction::Up => &self.sessions,
            // Do not count private runs, whose privacy guarantee may rely on participation being secret.
            SessionAction::Begin(_, JobSpec::Train(assignment))
                if !assignment.spec.pipeline().is_private() =>
            {
                &self.trainings
            }
            SessionAction::Begin(_, JobSpec::Evaluate(_)) => &self.evaluations,
            SessionAction::Send(OutgoingMessage::Decline { .. }) => &self.declined,
            _ => return,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Renders the metrics in Prometheus format.
    pub(super) fn metrics(&self, connected: bool) -> String {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        metrics::encode_worker(&view::WorkerView {
            version: proto::build_info::version().to_owned(),
            connected,
            sessions: count(&self.sessions),
            jobs: vec![("train", count(&self.trainings)), ("evaluate", count(&self.evaluations))],
            declined: count(&self.declined),
            queries: self.queries(),
            certificate: lock(&self.certificate).as_ref().and_then(|shown| shown.identity()).map(Into::into),
            usage: ResourceUsage::of_this_process(),
        })
    }
}
