//! Keeps one snapshot of a database query for each run.
//!
//! A run's first job stores the result in `snapshots/runs/RUN` in the state directory, so the run reads the same rows
//! after a restart or an eviction. Jobs execute one at a time. Each first points the link `snapshots/current` to its
//! run's folder, and then reads an ordinary table through that link.
//!
//! The digest of the rows outlives them. A run that continues after they were deleted must get the same result again.

use crate::{
    Config,
    data_description::{read, write},
};
use data::{DataSource, DatabaseSource};
use platform::{files, sync::lock};
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use spec::{RunSpec, names::RunId, pretrained::is_pretrained};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};
use training::TrainError;

const FOLDER: &str = "snapshots";
const CURRENT: &str = "current";
const RUNS: &str = "runs";
/// The folder of a snapshot that is being written.
const PARTIAL: &str = "partial";
/// The files of a snapshot, named after the keys that fill them.
const TABLES: [&str; 2] = ["query", "test_query"];
/// Time without a job after which a snapshot is deleted.
const MAX_IDLE: Duration = Duration::from_hours(7 * 24);
/// Time for which a finished run may still request its last evaluation.
const EVALUATION_GRACE: Duration = Duration::from_mins(10);
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);

/// Returns the configuration that jobs read data with, in which each query is replaced by the current snapshot.
pub fn redirected(config: &Config) -> Config {
    let [train, test] = TABLES.map(|table| config.state_dir.join(FOLDER).join(CURRENT).join(table));
    let mut reading = config.clone();
    for (name, source) in &mut reading.datasets {
        if let Some(database) = DatabaseSource::from_source(source) {
            *source = database.snapshot_source(&train, &test);
        }
        *source = source.clone().leaving_out(Some(super::left_out::file(config, name)));
    }
    reading
}

/// What is stored next to a run's snapshot. It never leaves the site.
#[derive(Serialize, Deserialize)]
struct SnapshotRecord {
    /// The coordinator's history id, because another coordinator may reuse a run id.
    history: u64,
    dataset: String,
    /// Digest of the data set's configuration. An owner who narrows a query must not keep serving its old result.
    configuration: Digest,
    rows: Digest,
    is_evaluated: bool,
}

/// The snapshots of a site's runs.
pub struct SnapshotStore {
    folder: PathBuf,
    /// The data sets that are queries.
    sources: BTreeMap<String, DataSource>,
    history: Box<dyn Fn() -> u64 + Send + Sync>,
    /// Held while a query runs, which may outlast a cancelled job.
    writing: Mutex<()>,
}

impl SnapshotStore {
    /// `history` returns the history id of the current coordinator.
    pub fn new(config: &Config, history: impl Fn() -> u64 + Send + Sync + 'static) -> Arc<Self> {
        let mut sources = config.datasets.clone();
        sources.retain(|_, source| DatabaseSource::from_source(source).is_some());
        let folder = config.state_dir.join(FOLDER);
        Arc::new(Self { folder, sources, history: Box::new(history), writing: Mutex::default() })
    }

    /// Whether a run reads a query. A custom model loads its own data.
    pub fn is_needed(&self, spec: &RunSpec) -> bool {
        self.sources.contains_key(&spec.data.name) && (spec.external().is_none() || is_pretrained(spec))
    }

    /// Makes a run's snapshot the current one, and takes it if necessary. `has_contributed` says whether the run has
    /// already used this site's rows. Does nothing for a run that reads no query.
    pub async fn select(
        self: &Arc<Self>,
        run: &RunId,
        spec: &RunSpec,
        has_contributed: bool,
    ) -> Result<(), TrainError> {
        if !self.is_needed(spec) {
            return Ok(());
        }
        // After a failure, no other run's rows may be read in their place.
        let link = self.folder.join(CURRENT);
        let _ = platform::fs::remove_folder_link(&link);
        let (sender, ready) = tokio::sync::oneshot::channel();
        let (store, id, spec) = (Arc::clone(self), run.clone(), spec.clone());
        // The runtime would wait for one of its blocking threads at shutdown.
        std::thread::spawn(move || drop(sender.send(store.ensure(&id, &spec, has_contributed))));
        ready.await.map_err(|error| self.storage_error(&error))??;
        platform::fs::link_folder(&Path::new(RUNS).join(run.as_str()), &link)
            .map_err(|error| self.storage_error(&error))
    }

    fn ensure(&self, run: &RunId, spec: &RunSpec, has_contributed: bool) -> Result<(), TrainError> {
        let _writing = lock(&self.writing);
        let failed = |error: io::Error| self.storage_error(&error);
        let (dataset, history) = (spec.data.name.clone(), (self.history)());
        let source =
            serde_json::to_vec(&self.sources[&dataset]).map_err(|error| self.storage_error(&error))?;
        let configuration = Digest::hash(&source);
        let (folder, record_file) = self.paths(run);
        let earlier = read::<Option<SnapshotRecord>>(&record_file)?
            .filter(|record| record.dataset == dataset && (record.history == history || has_contributed));
        if let Some(record) =
            earlier.as_ref().filter(|record| record.configuration == configuration && folder.exists())
        {
            if record.history != history {
                write(&record_file, &SnapshotRecord { history, dataset, ..*record })?;
            }
            return keep_for(&folder, MAX_IDLE).map_err(failed);
        }
        if earlier.is_none() && has_contributed {
            return Err(snapshot_lost());
        }
        let partial = self.folder.join(PARTIAL);
        let stored = self.query(&dataset, &partial).and_then(|rows| {
            if earlier.is_some_and(|record| record.rows != rows) {
                return Err(snapshot_lost());
            }
            tracing::info!(%run, "took a snapshot of data set `{dataset}`");
            files::remove_folder(&folder).map_err(failed)?;
            let is_evaluated = spec.evaluation.federated;
            write(&record_file, &SnapshotRecord { history, dataset, configuration, rows, is_evaluated })?;
            platform::fs::rename(&partial, &folder)
                .and_then(|()| files::sync_folder(&self.folder.join(RUNS)))
                .map_err(failed)
        });
        delete(&partial);
        stored
    }

    /// Writes a data set's rows to `folder` and returns their digest.
    fn query(&self, dataset: &str, folder: &Path) -> Result<Digest, TrainError> {
        let failed = |error: io::Error| self.storage_error(&error);
        delete(folder);
        for folder in [folder, &self.folder.join(RUNS)] {
            platform::access::create_private_folder(folder).map_err(failed)?;
        }
        let [train, test] = TABLES
            .map(|table| platform::access::create_new(&folder.join(table), files::SECRET).map_err(failed));
        let database = DatabaseSource::from_source(&self.sources[dataset])
            .expect("only database sources have snapshots");
        database.write_snapshot(&mut train?, &mut test?).map_err(|error| TrainError::Source {
            text: format!(
                "data set `{dataset}`: {error}; `starling data {dataset} --config FILE` shows the details"
            ),
            without_cells: data::QueryError::PUBLIC_MESSAGE.to_owned(),
        })?;
        let mut hasher = blake3::Hasher::new();
        for table in TABLES {
            let file = File::options().read(true).write(true).open(folder.join(table)).map_err(failed)?;
            hasher.update_reader(&file).and_then(|_| file.sync_all()).map_err(failed)?;
        }
        files::sync_folder(folder).map_err(failed)?;
        Ok(Digest(*hasher.finalize().as_bytes()))
    }

    /// Deletes the rows of a run that has ended, or shortens their life if an evaluation may follow.
    pub fn end(&self, run: &RunId, is_finished: bool) {
        let (folder, record_file) = self.paths(run);
        let is_evaluated = matches!(read(&record_file), Ok(Some(SnapshotRecord { is_evaluated: true, .. })));
        if !(is_finished && is_evaluated && keep_for(&folder, EVALUATION_GRACE).is_ok()) {
            delete(&folder);
        }
    }

    /// Deletes a run's rows and their digest, so that its next job sees the database as it is then.
    pub fn discard(&self, run: &RunId) {
        let (folder, record_file) = self.paths(run);
        delete(&folder);
        let _ = fs::remove_file(record_file);
    }

    /// Deletes the snapshots that expire within `margin`, and one that a crash left unfinished.
    pub fn sweep(&self, margin: Duration) {
        let Ok(_writing) = self.writing.try_lock() else { return };
        delete(&self.folder.join(PARTIAL));
        for entry in fs::read_dir(self.folder.join(RUNS)).into_iter().flatten().flatten() {
            let idle = entry.metadata().ok().and_then(|metadata| metadata.modified().ok()?.elapsed().ok());
            if entry.path().is_dir()
                && (self.sources.is_empty() || idle.is_some_and(|idle| idle + margin > MAX_IDLE))
            {
                delete(&entry.path());
            }
        }
    }

    /// Deletes expired snapshots until `work` ends, and then those of finished runs.
    pub async fn sweep_during<T>(self: Arc<Self>, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            self.sweep(Duration::ZERO);
            if self.sources.is_empty() {
                return work.await;
            }
            if let Ok(result) = tokio::time::timeout(SWEEP_INTERVAL, &mut work).await {
                self.sweep(EVALUATION_GRACE);
                return result;
            }
        }
    }

    /// Returns the folder of a run's rows and the file of its record.
    fn paths(&self, run: &RunId) -> (PathBuf, PathBuf) {
        (self.folder.join(RUNS).join(run.as_str()), self.folder.join(format!("{run}.json")))
    }

    fn storage_error(&self, error: &dyn std::fmt::Display) -> TrainError {
        TrainError::Source {
            text: format!("cannot store a database snapshot in {}: {error}", self.folder.display()),
            without_cells: "this site cannot store a snapshot of its database".to_owned(),
        }
    }
}

/// Sets a snapshot's modification time so that it expires after `duration`.
fn keep_for(folder: &Path, duration: Duration) -> io::Result<()> {
    platform::fs::set_modified(folder, SystemTime::now() + duration - MAX_IDLE)
}

fn delete(folder: &Path) {
    if folder.exists()
        && let Err(error) = files::remove_folder(folder)
    {
        tracing::warn!(%error, "cannot delete the database snapshot {}", folder.display());
    }
}

fn snapshot_lost() -> TrainError {
    TrainError::Data(
        "this site cannot reproduce the database snapshot that the run started with: submit the run again"
            .to_owned(),
    )
}
