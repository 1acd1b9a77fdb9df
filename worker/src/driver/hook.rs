//! Reports to the owner's `hook` command that a run waits for approval or has ended.

use platform::sync::lock;
use serde_json::json;
use site::Config;
use spec::names::RunId;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// The owner's command, and the runs whose end it has yet to receive.
#[derive(Debug, Clone, Default)]
pub(super) struct RunHook {
    command: Vec<String>,
    site: String,
    /// The id of the request that was last reported for each active run. Empty if there was none.
    active: Arc<Mutex<BTreeMap<RunId, String>>>,
}

impl RunHook {
    pub(super) fn new(settings: &Config) -> Self {
        Self { command: settings.hook.clone(), site: settings.name.to_string(), active: Arc::default() }
    }

    /// Records that this site takes part in a run.
    pub(super) fn track(&self, run: &RunId) {
        if !self.command.is_empty() {
            lock(&self.active).entry(run.clone()).or_default();
        }
    }

    /// Reports a request, unless a reconnection has only repeated it. Reads the state directory.
    pub(super) fn approval_pending(&self, config: &site::Config, run: &str) {
        let reviews = if self.command.is_empty() { None } else { site::consent::list(config).ok() };
        let is_it = |review: &site::consent::ConsentReview| {
            review.run.as_str() == run && review.state == site::consent::ReviewState::Pending
        };
        let Some(review) = reviews.into_iter().flatten().find(is_it) else { return };
        if lock(&self.active).insert(review.run.clone(), review.id.clone()).as_ref() != Some(&review.id) {
            let notice = json!({
                "event": "approval_pending", "run": run, "site": self.site, "request": review.id,
                "project": spec::project::project(&review.spec), "purpose": review.spec.purpose.as_str(),
                "submitter": review.claims(config).map(|claims| claims.submitter),
            });
            proto::hook::notify(&self.command, notice);
        }
    }

    /// Reports that a tracked run has `finished`, has `failed` or was `cancelled`.
    pub(super) fn ended(&self, run: &RunId, event: &str) {
        if lock(&self.active).remove(run).is_some() {
            proto::hook::notify(&self.command, json!({"event": event, "run": run, "site": self.site}));
        }
    }
}
