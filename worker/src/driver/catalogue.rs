//! Sends the owner's catalogue entries at the start of each session, and again whenever they change.

use crate::transfer::SessionWatch;
use platform::sync::lock;
use proto::v1::{CatalogueEntry, CatalogueUpdate, WorkerMessage, worker_message::Body};
use site::{Config, catalogue, disclosures::DisclosureLog, gateway::DisclosureGateway};
use std::{
    fs,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};
use tokio::task::spawn_blocking;

/// The interval between two checks for a change.
const POLL: Duration = Duration::from_secs(1);

/// Admits, records and sends catalogue entries.
pub(super) struct CataloguePublisher {
    config: Arc<Config>,
    gateway: DisclosureGateway,
    /// The entries that this process has written to the disclosure record, without their remaining budgets.
    recorded: Mutex<Vec<CatalogueEntry>>,
}

impl CataloguePublisher {
    pub(super) fn new(config: Arc<Config>, gateway: DisclosureGateway) -> Arc<Self> {
        Arc::new(Self { config, gateway, recorded: Mutex::default() })
    }

    /// Returns the name, size and time of each file whose change can change an entry. A charge to a budget is always
    /// followed by a line in the disclosure record.
    fn stamps(&self) -> Vec<(PathBuf, u64, Option<SystemTime>)> {
        let state_dir = &self.config.state_dir;
        let drafts = fs::read_dir(catalogue::folder(state_dir)).into_iter().flatten().flatten();
        let mut files: Vec<PathBuf> = drafts.map(|file| file.path()).collect();
        if !files.is_empty() && !self.config.budgets.is_empty() {
            files.push(DisclosureLog::new(state_dir).path());
        }
        let stamp =
            |file: PathBuf| fs::metadata(&file).ok().map(|found| (file, found.len(), found.modified().ok()));
        files.into_iter().filter_map(stamp).collect()
    }

    /// Returns the entries that may be sent, after recording the new ones. Call on a blocking thread.
    fn release(&self) -> Result<Vec<CatalogueEntry>, String> {
        let mut recorded = lock(&self.recorded);
        let drafts = catalogue::entries(&self.config).map_err(|error| error.to_string())?.into_iter();
        let withheld =
            |why: &catalogue::CatalogueError| tracing::warn!(%why, "a catalogue entry is withheld");
        let entries: Vec<_> = drafts.filter_map(|entry| entry.inspect_err(withheld).ok()).collect();
        proto::catalogue::check(&entries).map_err(|error| error.to_string())?;
        for entry in &entries {
            let fixed = CatalogueEntry { budget: None, ..entry.clone() };
            if !recorded.contains(&fixed) {
                let written = self.gateway.record_catalogue_entry(entry);
                written.map_err(|error| format!("the disclosure record cannot be written: {error}"))?;
                recorded.retain(|earlier| earlier.dataset != entry.dataset);
                recorded.push(fixed);
            }
        }
        Ok(entries)
    }

    /// Serves one session until it is dropped.
    pub(super) async fn serve(self: Arc<Self>, mut session: SessionWatch) {
        let (mut seen, mut sent) = (None, None);
        loop {
            let stamps = self.stamps();
            if seen.as_ref() != Some(&stamps) {
                let publisher = Arc::clone(&self);
                let released = if stamps.is_empty() {
                    Ok(Vec::new())
                } else {
                    spawn_blocking(move || publisher.release())
                        .await
                        .unwrap_or_else(|error| Err(error.to_string()))
                };
                seen = released.is_ok().then_some(stamps);
                // If the present entries cannot be sent, the earlier ones are withdrawn.
                let entries = released
                    .inspect_err(|why| tracing::warn!(why, "no catalogue entry is sent"))
                    .unwrap_or_default();
                if sent.as_ref() != Some(&entries) {
                    let Ok(live) = session.live().await else { return };
                    let body = Body::Catalogue(CatalogueUpdate { entries: entries.clone() });
                    let _ = live.out.send(WorkerMessage { body: Some(body) }).await;
                    sent = Some(entries);
                }
            }
            tokio::time::sleep(if seen.is_some() { POLL } else { 30 * POLL }).await;
        }
    }
}
