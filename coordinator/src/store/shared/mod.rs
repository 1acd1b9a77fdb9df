//! The store that several coordinators share: rows in PostgreSQL, and vectors in S3-compatible storage.

mod bucket;
mod common_settings;
mod connection;
mod copies;
mod database;
mod deletions;
mod lease;
mod manifest;
pub(super) mod migration;
mod monitor;
mod offers;
mod readiness;
mod rows;
#[cfg(test)]
mod tests;
mod transaction;
mod url;
mod verifier;

pub(crate) use offers::LocalState;
pub(crate) use readiness::NotReady;

use super::{
    BlobStore, CACHE_MARKER, DATABASE, Store, StoreError, backend::Query, misconfigured, tables::META,
};
use crate::config::store::StoreSettings;
use bucket::Bucket;
use connection::{Connection, failure};
use copies::EXPIRES;
use database::SharedDatabase;
use lease::Lease;
use monitor::{Observations, STANDBY_LOCK};
use offers::Offers;
use readiness::{LeaseState, Readiness, ReadinessCheck};
use std::{
    fmt::Display,
    fs::{self, File},
    path::Path,
    sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock},
    time::Duration,
};
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
    time::{Instant, timeout},
};
use tokio_postgres::types::Type;
use tokio_util::sync::CancellationToken;

/// The folder in the data directory that holds each term's vector files.
const VECTOR_CACHE: &str = "vector-cache";

const UNFINISHED_MIGRATION: &str =
    "a migration into this store did not finish; repeat `starling store migrate`";

const EMPTY_STORE: &str =
    "the store is empty, so there is nothing to confirm; check `url` and `schema` under [store]";
const LEASE_HELD: &str = "a coordinator leads; stop all coordinators and wait `lease_s` seconds";
/// The time for one attempt to reach both services.
const ATTEMPT: Duration = Duration::from_secs(15);

/// The key of the epoch until which unknown objects are kept. Earlier releases write it after a rollback.
const KEEP_ORPHANS_UNTIL: &str = "keep-orphans-until";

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
        tokio::task::block_in_place(|| platform::sync::lock(mutex))
    })
}

/// Describes a failure that may end by itself.
fn unavailable(detail: impl Display) -> StoreError {
    redb::Error::Io(std::io::Error::other(detail.to_string())).into()
}

#[expect(deprecated, reason = "ring has no post-quantum algorithms; see SECURITY.md")]
fn tls_provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn read_secret(key: &str, file: &Path) -> Result<String, StoreError> {
    let text =
        fs::read_to_string(file).map_err(|error| misconfigured(format!("cannot read `{key}`: {error}")))?;
    Ok(text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned())
}

/// A coordinator that may become the leader.
pub(crate) struct Candidate {
    check: ReadinessCheck,
    /// Polls the lease, and holds the standby lock while this coordinator is ready.
    connection: Connection,
    /// When the readiness check last passed.
    ready_at: Option<Instant>,
    /// Why this coordinator would have served only in part at that check.
    obstacle: Option<&'static str>,
    /// The local part of that obstacle, whose change makes the check due.
    local_obstacle: Option<&'static str>,
    warnings: Vec<String>,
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
        self.0.execute(monitor::count_standbys).is_ok_and(|count| count > 0)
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
fn attempt<T>(work: impl Future<Output = Result<T, NotReady>>) -> Result<T, NotReady> {
    block_on(async { timeout(ATTEMPT, work).await })
        .unwrap_or_else(|_| Err(NotReady::store(unavailable("PostgreSQL or object storage does not answer"))))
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
        let _ = Arc::unwrap_or_clone(tls_provider()).install_default();
        let connection = Connection::new(settings)?;
        Bucket::new(&settings.objects)?;
        let check = ReadinessCheck::new(settings);
        Ok(Self {
            check,
            connection,
            ready_at: None,
            obstacle: None,
            local_obstacle: None,
            warnings: Vec::new(),
            is_checked: false,
            has_led: false,
        })
    }

    /// Makes the readiness check cover the rest of a coordinator's configuration. Given the names of its data sets, the
    /// check also compares them and its host names with the leader's.
    pub(crate) fn with_config(mut self, config: &crate::Config, data_sets: Option<&[String]>) -> Self {
        self.check.config = Some(config.clone());
        self.check.offers = data_sets.map(|names| Offers::new(config, names));
        self
    }

    /// Makes readiness depend on the state of this machine's disk and data sets.
    pub(crate) fn with_local_state(mut self, local: watch::Receiver<LocalState>) -> Self {
        self.check.local = local;
        self
    }

    /// Returns why this standby would serve only in part. It then takes over only if no other standby is ready.
    pub(crate) fn obstacle(&self) -> Option<&'static str> {
        self.obstacle
    }

    /// Returns whether the settings have worked once, so that a later refusal is an outage.
    pub(crate) fn is_checked(&self) -> bool {
        self.is_checked
    }

    /// Runs the readiness check. Returns the state of the store, and the warnings.
    pub(super) fn inspect(&self) -> Result<(&'static str, Vec<String>), StoreError> {
        let ready = attempt(self.check.run(true)).map_err(|fault| fault.error)?;
        let state = match ready.lease {
            LeaseState::Missing => "the store is empty",
            LeaseState::Free => "no coordinator leads",
            LeaseState::Held => "a coordinator leads",
        };
        let lack = ready.lack.filter(|_| ready.lease == LeaseState::Held).map(|lack| lack.detail);
        Ok((state, ready.warnings.into_iter().chain(lack).collect()))
    }

    /// Holds the lease of a store without a leader while `change` runs.
    pub(super) fn change_while_idle(
        mut self,
        change: impl FnOnce(&Store) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        if attempt(self.check.run(true)).map_err(|fault| fault.error)?.lease == LeaseState::Missing {
            return Err(misconfigured(EMPTY_STORE));
        }
        let cache = tempfile::tempdir().map_err(unavailable)?;
        let elected = self.try_lead(cache.path()).map_err(|fault| fault.error)?;
        let (store, _term) = elected.ok_or_else(|| misconfigured(LEASE_HELD))?;
        change(&store)
    }

    /// Confirms that a copy of the database replaces the original. Returns false if the database is no copy.
    pub(super) fn confirm_copy(&self, is_forced: bool) -> Result<bool, StoreError> {
        let ready = attempt(self.check.run(true)).map_err(|fault| fault.error)?;
        let lease_s = self.check.settings.lease_s;
        if ready.lease == LeaseState::Missing {
            return Err(misconfigured(EMPTY_STORE));
        }
        block_on(copies::confirm(&ready.connection, &ready.bucket, lease_s, is_forced))
    }

    /// Lets the next leader require less sign-in than the last one. Returns false if the last one required none.
    pub(super) fn forget_sign_in(&self) -> Result<bool, StoreError> {
        let ready = attempt(self.check.run(true)).map_err(|fault| fault.error)?;
        match ready.lease {
            LeaseState::Missing => Err(misconfigured(EMPTY_STORE)),
            LeaseState::Held => Err(misconfigured(LEASE_HELD)),
            LeaseState::Free => {
                let (kept, kind) = (common_settings::SIGN_IN, common_settings::SIGN_IN_KIND);
                let statement = format!(
                    "WITH copy AS (DELETE FROM records WHERE kind = '{kind}' RETURNING 1) UPDATE lease SET settings = settings[:{kept}] \
                     WHERE '' <> ANY (settings[{kept} + 1:]) OR EXISTS (TABLE copy)"
                );
                let changed =
                    block_on(async { ready.connection.client().await?.execute(&statement, &[]).await });
                Ok(changed.map_err(failure)? > 0)
            }
        }
    }

    /// Takes the lease and opens the store with its cache in `folder`. Returns `None` while another coordinator leads.
    pub(crate) fn try_lead(&mut self, folder: &Path) -> Result<Option<(Store, Term)>, NotReady> {
        let opened = self.try_lease()?.map(|term| self.open(&term.0, folder).map(|store| (store, term)));
        let opened = opened.transpose().map_err(NotReady::store)?;
        self.is_checked = true;
        self.has_led |= opened.is_some();
        Ok(opened)
    }

    fn try_lease(&mut self) -> Result<Option<Term>, NotReady> {
        let lease = attempt(self.acquire());
        if !matches!(lease, Ok(None)) {
            // Closing the connection releases the standby lock, and abandons a query that hangs.
            self.connection = self.connection.clone();
            self.ready_at = None;
        }
        Ok(lease?.map(Term))
    }

    async fn acquire(&mut self) -> Result<Option<Arc<Lease>>, NotReady> {
        let unusable = |error| NotReady::database(failure(error));
        let local = self.check.local.borrow().summary();
        if local == self.local_obstacle
            && self.ready_at.is_some_and(|at| at.elapsed().as_secs() < self.check.settings.lease_s)
        {
            let client = self.connection.client().await.map_err(unusable)?;
            let row = client
                .query_one("SELECT expires < clock_timestamp() FROM lease", &[])
                .await
                .map_err(unusable)?;
            if !row.get::<_, bool>(0) {
                return Ok(None);
            }
        }
        let ready = self.check.run(!self.is_checked).await?;
        let lack = ready.lack.as_ref();
        (self.local_obstacle, self.obstacle) = (local, local.or(lack.map(|lack| lack.summary)));
        let warnings = ready.warnings.iter().chain(lack.map(|lack| &lack.detail));
        monitor::log_changes(&mut self.warnings, warnings.cloned().collect());
        if ready.lease == LeaseState::Missing {
            ready.connection.create_tables().await.map_err(NotReady::database)?;
        }
        // The leader counts, and hands over to, only the standbys that have passed the check.
        let lock = match self.obstacle {
            None => format!("SELECT pg_advisory_lock_shared({STANDBY_LOCK})"),
            Some(_) => "SELECT pg_advisory_unlock_all()".to_owned(),
        };
        let client = self.connection.client().await.map_err(unusable)?;
        client.batch_execute(&lock).await.map_err(unusable)?;
        self.ready_at = Some(Instant::now());
        if ready.lease == LeaseState::Held
            || (self.obstacle.is_some() && monitor::count_standbys(&client).await.map_err(unusable)? > 0)
        {
            Ok(None)
        } else {
            self.take_lease(ready).await.map_err(unusable)
        }
    }

    async fn take_lease(&self, ready: Readiness) -> Result<Option<Arc<Lease>>, tokio_postgres::Error> {
        let Readiness { connection, bucket, common, changed, highest_epoch, warnings, .. } = ready;
        let lease_s = self.check.settings.lease_s;
        // The time keeps epochs growing even if the database and the bucket are both restored.
        let query = format!(
            "UPDATE lease SET epoch = greatest(epoch, {highest_epoch}, extract(epoch FROM clock_timestamp())::bigint) + 1, \
             expires = clock_timestamp() + make_interval(secs => {lease_s}), settings = coalesce(nullif($1, '{{}}'), settings) \
             FROM (SELECT epoch AS former, {EXPIRES} AS ended FROM lease FOR UPDATE) AS found \
             WHERE expires < clock_timestamp() RETURNING id, former, commits, ended, epoch, {EXPIRES}"
        );
        let database = copies::read_id(&*connection.client().await?).await?;
        let sent = Instant::now();
        let taken =
            connection.client().await?.query_typed(&query, &[(&common, Type::TEXT_ARRAY)]).await?.pop();
        let Some(taken) = taken else { return Ok(None) };
        if let Some(key) = changed {
            tracing::warn!("{key} differs from the last leader's, and applies from now on");
        }
        if let Some(digests) =
            common.get(common_settings::SIGN_IN..).filter(|digests| !digests.concat().is_empty())
        {
            let statement = "INSERT INTO records VALUES ($1, '', '', $2) ON CONFLICT (kind, name, number) DO UPDATE SET value = $2";
            let value = digests.join(",").into_bytes();
            connection.client().await?.execute(statement, &[&common_settings::SIGN_IN_KIND, &value]).await?;
        }
        if let Some(offers) = &self.check.offers {
            offers.publish(&*connection.client().await?, taken.get(4)).await?;
        }
        let found = copies::position(&taken);
        let lease = Arc::new(Lease {
            commits: found.commits.into(),
            found,
            database,
            is_released: false.into(),
            epoch: taken.get(4),
            expires: taken.get::<_, i64>(5).into(),
            duration: Duration::from_secs(lease_s),
            marked: None.into(),
            copy: OnceLock::new(),
            connection,
            bucket,
            ended: CancellationToken::new(),
            end_reason: OnceLock::new(),
            deletions: deletions::DeletionQueue::default(),
            observations: Observations { ready_standbys: 0, warnings }.into(),
        });
        tokio::spawn(Arc::clone(&lease).renew(sent));
        let term = Arc::clone(&lease);
        tokio::spawn(async move { term.ended.run_until_cancelled(term.deletions.run(&term.bucket)).await });
        Ok(Some(lease))
    }

    fn open(&self, lease: &Arc<Lease>, folder: &Path) -> Result<Store, StoreError> {
        if migration::is_unfinished(lease)? {
            return Err(misconfigured(UNFINISHED_MIGRATION));
        }
        copies::begin_term(lease, false)?;
        RUNTIME.spawn(Arc::clone(lease).keep_marking());
        let (term, check) = (Arc::clone(lease), self.check.clone());
        RUNTIME.spawn(async move {
            term.ended.run_until_cancelled(Box::pin(monitor::observe(&term, &check))).await
        });
        // Each term has its own folder, because threads of an earlier term may still delete files.
        clear_cache(folder);
        let cache = folder.join(VECTOR_CACHE).join(lease.epoch.to_string());
        let (database, orphans) = SharedDatabase::load(Arc::clone(lease), cache.clone())?;
        let database = Arc::new(database);
        // What a copy does not know may belong to a later term of the original.
        if lease.copy.get().is_none() && database.get(META, KEEP_ORPHANS_UNTIL)? < Some(lease.epoch as u64) {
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
