//! The store that several coordinators share: rows in PostgreSQL, and vectors in S3-compatible storage.

mod bucket;
mod common_settings;
mod connection;
mod database;
mod lease;
mod manifest;
pub(super) mod migration;
mod rows;
#[cfg(test)]
mod tests;
mod transaction;

use super::{
    BlobStore, CACHE_MARKER, DATABASE, Store, StoreError,
    backend::Query,
    misconfigured,
    reconciliation::ROLLED_BACK,
    tables::{META, RowValue},
};
use crate::config::store::StoreSettings;
use bucket::{Bucket, CommitMark};
use common_settings::CommonSettings;
use connection::{Connection, failure};
use database::SharedDatabase;
use lease::Lease;
use std::{
    fmt::Display,
    fs::{self, File},
    path::Path,
    sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock, atomic::Ordering},
    time::Duration,
};
use tokio::{
    runtime::{Builder, Runtime},
    time::{Instant, timeout},
};
use tokio_postgres::types::Type;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// The folder in the data directory that holds each term's vector files.
const VECTOR_CACHE: &str = "vector-cache";

const UNFINISHED_MIGRATION: &str =
    "a migration into this store did not finish; repeat `starling store migrate`";

/// The time for one attempt to reach both services.
const ATTEMPT: Duration = Duration::from_secs(15);

/// The key of the epoch until which unknown objects are kept. After a rollback, the operator has a day to return to the
/// newer database. Epochs follow the Unix time.
const KEEP_ORPHANS_UNTIL: &str = "keep-orphans-until";
const DAY_S: u64 = 24 * 3600;

/// The key of the advisory lock that all standbys share, which tells the leader that they exist.
const STANDBY_LOCK: &str = "'lease'::regclass::oid::bigint";

/// Drives the connections and the lease, so that a busy coordinator cannot delay a renewal.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("store")
        .enable_all()
        .build()
        .expect("threads can be started")
});

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::task::block_in_place(|| RUNTIME.block_on(work))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.try_lock().unwrap_or_else(|error| {
        drop(error);
        tokio::task::block_in_place(|| platform::internal::lock(mutex))
    })
}

/// Describes a failure that may end by itself.
fn unavailable(detail: impl Display) -> StoreError {
    redb::Error::Io(std::io::Error::other(detail.to_string())).into()
}

fn read_secret(key: &str, file: &Path) -> Result<String, StoreError> {
    let text =
        fs::read_to_string(file).map_err(|error| misconfigured(format!("cannot read `{key}`: {error}")))?;
    Ok(text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned())
}

/// A coordinator that may become the leader.
pub(crate) struct Candidate {
    settings: StoreSettings,
    connection: Connection,
    bucket: Bucket,
    common: CommonSettings,
    /// When the bucket last accepted a write.
    probed_at: Option<Instant>,
    is_checked: bool,
    has_led: bool,
}

/// Holds the lease until it is dropped.
pub(crate) struct Term(Arc<Lease>);

impl Term {
    /// Returns a token that is cancelled when the lease is lost.
    pub(crate) fn ended(&self) -> CancellationToken {
        self.0.ended.child_token()
    }

    /// Returns the time for which one renewal extends the lease.
    pub(crate) fn lease_duration(&self) -> Duration {
        self.0.duration
    }

    /// Returns whether another coordinator waits for the lease.
    pub(crate) fn has_standby(&self) -> bool {
        let query = format!("SELECT NOT pg_try_advisory_xact_lock({STANDBY_LOCK})");
        self.0.execute(async |client| client.query_one(&query, &[]).await).is_ok_and(|row| row.get(0))
    }
}

impl Drop for Term {
    fn drop(&mut self) {
        block_on(self.0.release());
    }
}

/// Rejects a data directory whose embedded store would be ignored.
pub(super) fn check_cache_folder(folder: &Path) -> Result<(), StoreError> {
    if folder.join(DATABASE).exists() {
        return Err(misconfigured(format!(
            "{} holds an embedded store, whose runs and privacy ledgers [store] would ignore; move them with \
             `starling store migrate`, or choose another `data_dir` if that is done",
            folder.display()
        )));
    }
    Ok(())
}

/// Creates the data directory, and locks it until the result is dropped.
pub(crate) fn lock_cache_folder(folder: &Path) -> Result<File, StoreError> {
    check_cache_folder(folder)?;
    let failed =
        |error: std::io::Error| StoreError::Directory { path: folder.to_owned(), detail: error.to_string() };
    let file = fs::create_dir_all(folder).and_then(|()| File::open(folder)).map_err(failed)?;
    file.try_lock().map_err(|_| StoreError::InUse { path: folder.to_owned(), holder: String::new() })?;
    // A full disk must not prevent the start.
    let _ = File::create(folder.join(CACHE_MARKER));
    Ok(file)
}

/// Removes the cached vectors of earlier terms. A standby would otherwise keep the models of deleted runs.
pub(crate) fn clear_cache(folder: &Path) {
    let caches = folder.join(VECTOR_CACHE);
    if let Err(error) = fs::remove_dir_all(&caches)
        && caches.exists()
    {
        tracing::warn!(%error, folder = %caches.display(), "the vector cache was not emptied");
    }
}

/// Blocks for at most [`ATTEMPT`].
fn attempt<T>(work: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
    block_on(async { timeout(ATTEMPT, work).await })
        .unwrap_or_else(|_| Err(unavailable("PostgreSQL or object storage does not answer")))
}

impl Candidate {
    /// Validates the settings, without connecting.
    pub(crate) fn new(settings: &StoreSettings) -> Result<Self, StoreError> {
        if !(1..=3600).contains(&settings.lease_s) {
            return Err(misconfigured(format!("`store.lease_s` is {}; give 1 to 3600", settings.lease_s)));
        }
        if !(1..=63).contains(&settings.schema.len()) {
            return Err(misconfigured("`store.schema` must have 1 to 63 bytes"));
        }
        // This fails only if the process has a provider already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let (connection, bucket) = (Connection::new(settings)?, Bucket::new(&settings.objects)?);
        Ok(Self {
            settings: settings.clone(),
            connection,
            bucket,
            common: CommonSettings::default(),
            probed_at: None,
            is_checked: false,
            has_led: false,
        })
    }

    /// Makes this candidate compare its configuration with the leader's.
    pub(crate) fn with_common_settings(self, config: &crate::Settings) -> Result<Self, StoreError> {
        Ok(Self { common: CommonSettings::new(config)?, ..self })
    }

    /// Returns whether the settings have worked once, so that a later refusal is an outage.
    pub(crate) fn is_checked(&self) -> bool {
        self.is_checked
    }

    /// Reads the commit marks and tries a write. The limit is below [`ATTEMPT`], so that the error names the silent service.
    async fn probe_bucket(&self) -> Result<Vec<CommitMark>, StoreError> {
        let probe = async {
            // Some servers create a missing bucket on the first write.
            let marks = self.bucket.marks().await?;
            self.bucket.probe().await.map(|()| marks)
        };
        timeout(ATTEMPT * 2 / 3, probe)
            .await
            .unwrap_or_else(|_| Err(unavailable("object storage does not answer")))
    }

    /// Checks both services, and describes the state of the store.
    pub(super) fn inspect(&self) -> Result<&'static str, StoreError> {
        attempt(async {
            if !self.connection.check(self.settings.allows_async_replicas).await? {
                return check_pair("", 0, &self.probe_bucket().await?).map(|()| "the store is empty");
            }
            let client = self.connection.client().await.map_err(failure)?;
            let query = "SELECT id, commits, expires < clock_timestamp(), \
                EXISTS (SELECT FROM records WHERE kind = $1 AND name = $2), settings FROM lease";
            let row = client
                .query_one(query, &[&META.id.name, &migration::MIGRATING.as_bytes()])
                .await
                .map_err(failure)?;
            check_pair(row.get(0), row.get(1), &self.probe_bucket().await?)?;
            if row.get(3) {
                return Err(misconfigured(UNFINISHED_MIGRATION));
            }
            if row.get(2) {
                Ok("no coordinator leads")
            } else {
                self.common.check(&row).map(|()| "a coordinator leads")
            }
        })
    }

    /// Takes the lease and opens the store with its cache in `folder`. Returns `None` while another coordinator leads.
    pub(crate) fn try_lead(&mut self, folder: &Path) -> Result<Option<(Store, Term)>, StoreError> {
        let opened = self
            .try_lease()?
            .map(|term| self.open(&term.0, folder).map(|store| (store, term)))
            .transpose()?;
        self.is_checked = true;
        self.has_led |= opened.is_some();
        Ok(opened)
    }

    fn try_lease(&mut self) -> Result<Option<Term>, StoreError> {
        let lease = attempt(self.acquire());
        if !matches!(lease, Ok(None)) {
            // Closing the connection releases the standby lock, and abandons a query that hangs.
            self.connection = self.connection.clone();
            self.probed_at = None;
        }
        Ok(lease?.map(Term))
    }

    async fn acquire(&mut self) -> Result<Option<Arc<Lease>>, StoreError> {
        if !self.is_checked && !self.connection.check(self.settings.allows_async_replicas).await? {
            self.connection.create_tables().await?;
        }
        let client = self.connection.client().await.map_err(failure)?;
        let query = "SELECT id, commits, expires < clock_timestamp(), settings FROM lease";
        let row = client.query_one(query, &[]).await.map_err(failure)?;
        let is_free: bool = row.get(2);
        if self.is_checked || !is_free {
            self.common.check(&row)?;
        } else if let Some(key) = self.common.difference(&row) {
            tracing::warn!("{key} differs from the last leader's, and applies from now on");
        }
        if !is_free && self.probed_at.is_some_and(|at| at.elapsed().as_secs() < self.settings.lease_s) {
            return Ok(None);
        }
        // The server may have changed since this standby started.
        self.connection.check(self.settings.allows_async_replicas).await?;
        let marks = self.probe_bucket().await?;
        check_pair(row.get(0), row.get(1), &marks)?;
        // The leader hands over only to a standby that has passed these checks.
        client
            .batch_execute(&format!("SELECT pg_advisory_lock_shared({STANDBY_LOCK})"))
            .await
            .map_err(failure)?;
        self.probed_at = Some(Instant::now());
        if !is_free {
            return Ok(None);
        }
        // The time keeps epochs growing even if the database and the bucket are both restored.
        let query = format!(
            "UPDATE lease SET epoch = greatest(epoch, {}, extract(epoch FROM clock_timestamp())::bigint) + 1, \
             expires = clock_timestamp() + make_interval(secs => {}), \
             settings = coalesce(nullif($1, '{{}}'), settings) WHERE expires < clock_timestamp() RETURNING epoch, commits",
            marks.iter().map(|mark| mark.epoch).max().unwrap_or(0),
            self.settings.lease_s
        );
        let sent = Instant::now();
        let Some(taken) =
            client.query_typed(&query, &[(&self.common.0, Type::TEXT_ARRAY)]).await.map_err(failure)?.pop()
        else {
            return Ok(None);
        };
        let lease = Arc::new(Lease {
            store: row.get(0),
            epoch: taken.get(0),
            duration: Duration::from_secs(self.settings.lease_s),
            commits: taken.get::<_, i64>(1).into(),
            marked: (-1).into(),
            connection: self.connection.clone(),
            bucket: self.bucket.clone(),
            ended: CancellationToken::new(),
            end_reason: OnceLock::new(),
            deletions: TaskTracker::new(),
        });
        tokio::spawn(Arc::clone(&lease).renew(sent));
        Ok(Some(lease))
    }

    fn open(&self, lease: &Arc<Lease>, folder: &Path) -> Result<Store, StoreError> {
        if migration::is_unfinished(lease)? {
            return Err(misconfigured(UNFINISHED_MIGRATION));
        }
        record_rollback(lease)?;
        RUNTIME.spawn(Arc::clone(lease).keep_marking());
        // Each term has its own folder, because threads of an earlier term may still delete files.
        clear_cache(folder);
        let cache = folder.join(VECTOR_CACHE).join(lease.epoch.to_string());
        let (database, orphans) = SharedDatabase::load(Arc::clone(lease), cache.clone())?;
        let database = Arc::new(database);
        if database.get(META, KEEP_ORPHANS_UNTIL)? < Some(lease.epoch as u64) {
            lease.discard(orphans);
        }
        let blobs = BlobStore::open(cache)?.with_origin(database.clone());
        let store = Store::with_backend(folder, Box::new(Arc::clone(&database)), blobs)?;
        // An outage must fail the takeover here, or it would fail the runs as damaged.
        for run in store.runs()?.iter().filter(|run| !run.has_ended()) {
            run.digests().into_iter().try_for_each(|digest| database.prefetch(digest))?;
        }
        Ok(Store { epoch: lease.epoch as u64, is_reopened: self.has_led, ..store })
    }
}

/// Checks that the bucket belongs to the database, because a leader deletes the objects that it does not know.
fn check_pair(store: &str, commits: i64, marks: &[CommitMark]) -> Result<(), StoreError> {
    if marks.iter().any(|mark| mark.store != store) || (marks.is_empty() && commits > 0) {
        return Err(misconfigured(
            "the database and `store.objects.url` do not belong to the same store; correct them, or restore a backup \
             into a new schema and prefix",
        ));
    }
    Ok(())
}

/// Compares the database with the marks of former leaders, and replaces them.
fn record_rollback(lease: &Lease) -> Result<(), StoreError> {
    let marks = lease.wait(lease.bucket.marks())?;
    let highest = marks.iter().map(|mark| mark.commits).max().unwrap_or(0);
    if highest > lease.commits.load(Ordering::SeqCst) {
        let mut changes = rows::Changes::default();
        changes.put(META.id, (ROLLED_BACK.into(), 1_u64.into_bytes()));
        changes.put(META.id, (KEEP_ORPHANS_UNTIL.into(), (lease.epoch as u64 + DAY_S).into_bytes()));
        lease.commit(&changes, highest)?;
    }
    lease.wait(lease.mark())?;
    for mark in marks.iter().filter(|mark| mark.epoch < lease.epoch) {
        lease.wait(lease.bucket.delete_mark(mark))?;
    }
    Ok(())
}
