//! Ends a session when the header of a `csv` data set changes, so that the next one announces the new header.

use data::DataSource;
use proto::v1::{CoordinatorMessage, coordinator_message::Body};
use site::Config;
use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{task::spawn_blocking, time::sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The header digests that one session announces to the coordinator.
pub(super) struct AnnouncedHeaders {
    config: Arc<Config>,
    files: Arc<[PathBuf]>,
    pub(super) digests: BTreeMap<String, String>,
}

impl AnnouncedHeaders {
    pub(super) fn new(config: &Arc<Config>) -> Self {
        let files = config.datasets.values().filter_map(|source| match source {
            DataSource::Csv { path, header: true, .. } => Some(path.clone()),
            _ => None,
        });
        Self { config: Arc::clone(config), files: files.collect(), digests: read_digests(config) }
    }

    /// Fails if a message would read data whose header the coordinator has not compared.
    pub(super) async fn admit(&self, message: &CoordinatorMessage) -> Result<(), String> {
        let reads_data =
            matches!(message.body, Some(Body::Assignment(_) | Body::Evaluate(_) | Body::Check(_)));
        if reads_data && !self.files.is_empty() { self.check().await } else { Ok(()) }
    }

    /// Waits until a header changes, and returns the reason to reconnect.
    pub(super) async fn wait_for_change(&self) -> String {
        let mut known = Vec::new();
        while !self.files.is_empty() {
            sleep(POLL_INTERVAL).await;
            let files = Arc::clone(&self.files);
            let times = spawn_blocking(move || modification_times(&files)).await.unwrap_or_default();
            if times != known
                && let Err(why) = self.check().await
            {
                return why;
            }
            known = times;
        }
        std::future::pending().await
    }

    /// A file that has become unreadable needs no new session, because its jobs are declined.
    async fn check(&self) -> Result<(), String> {
        let config = Arc::clone(&self.config);
        let current =
            spawn_blocking(move || read_digests(&config)).await.map_err(|error| error.to_string())?;
        if current.iter().all(|(name, digest)| self.digests.get(name) == Some(digest)) {
            return Ok(());
        }
        Err("the header of a `csv` data set has changed; reconnecting to have its columns compared"
            .to_owned())
    }
}

fn read_digests(config: &Config) -> BTreeMap<String, String> {
    config
        .datasets
        .iter()
        .filter_map(|(name, source)| Some((name.clone(), data::csv_header_digest(source)?)))
        .collect()
}

fn modification_times(files: &[PathBuf]) -> Vec<Option<SystemTime>> {
    files.iter().map(|file| file.metadata().and_then(|metadata| metadata.modified()).ok()).collect()
}
