//! The one check of whether a coordinator can lead, for its start, `doctor`, standing by, a takeover and leading.
//!
//! It reads every secret file again, opens new connections, and writes, reads and deletes an object. A fault that a running
//! leader would survive is a warning, so that it never stops a successor. It is refused only for a new store.

use super::{
    ATTEMPT, UNFINISHED_MIGRATION,
    bucket::{Bucket, CommitMark},
    common_settings::CommonSettings,
    connection::{Connection, failure},
    copies::{self, COPY_WARNING},
    migration::MIGRATING,
    offers::{LocalState, Obstacle, Offers},
    unavailable,
};
use crate::{
    Config,
    config::store::StoreSettings,
    store::{StoreError, misconfigured, tables::META},
};
use tokio::{sync::watch, time::timeout};

/// Why a coordinator cannot lead.
#[derive(Debug)]
pub(crate) struct NotReady {
    /// The part that is at fault. It names no host, user or file, because health checks are anonymous.
    pub(crate) summary: &'static str,
    pub(crate) error: StoreError,
}

impl NotReady {
    fn new(error: StoreError, refused: &'static str, silent: &'static str) -> Self {
        Self { summary: if error.is_misconfiguration() { refused } else { silent }, error }
    }

    pub(super) fn database(error: StoreError) -> Self {
        Self::new(
            error,
            "PostgreSQL refuses its password or settings",
            "PostgreSQL does not answer, or accepts no connection for writing",
        )
    }

    fn bucket(error: StoreError) -> Self {
        Self::new(error, "object storage refuses its key or settings", "object storage does not answer")
    }

    fn files(error: StoreError) -> Self {
        Self { summary: "it cannot use a file or folder of its configuration", error }
    }

    pub(super) fn store(error: StoreError) -> Self {
        Self::new(error, "its settings do not fit the store or the leader", "the store does not answer")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseState {
    /// The tables do not exist yet.
    Missing,
    Free,
    Held,
}

/// What a term needs, as a successful check has loaded it.
pub(super) struct Readiness {
    pub(super) connection: Connection,
    pub(super) bucket: Bucket,
    /// The digests that the lease row gets.
    pub(super) common: Vec<String>,
    /// A setting that differs from the last leader's.
    pub(super) changed: Option<&'static str>,
    pub(super) lease: LeaseState,
    pub(super) highest_epoch: i64,
    pub(super) warnings: Vec<String>,
    /// What the latest leader offered and this coordinator does not.
    pub(super) lack: Option<Obstacle>,
}

#[derive(Clone)]
pub(super) struct ReadinessCheck {
    pub(super) settings: StoreSettings,
    /// `None` for a migration, which serves no clients.
    pub(super) config: Option<Config>,
    /// `None` unless this is a coordinator or `doctor`.
    pub(super) offers: Option<Offers>,
    /// Checked elsewhere, because reading a data set may take longer than a lease.
    pub(super) local: watch::Receiver<LocalState>,
    /// The name of this process's test object.
    probe: String,
}

impl ReadinessCheck {
    pub(super) fn new(settings: &StoreSettings) -> Self {
        let probe = format!("{:016x}", u64::from_le_bytes(identity::random()));
        let local = watch::channel(LocalState::Working).1;
        Self { settings: settings.clone(), config: None, offers: None, local, probe }
    }

    /// `is_starting` is true until the process has passed the check once.
    pub(super) async fn run(&self, is_starting: bool) -> Result<Readiness, NotReady> {
        let mut warnings = Vec::new();
        let common = self.load_files(is_starting, &mut warnings).map_err(NotReady::files)?;
        let connection = Connection::new(&self.settings).map_err(NotReady::files)?;
        let bucket = Bucket::new(&self.settings.objects).map_err(NotReady::files)?;
        let missing = within_limit("PostgreSQL", connection.missing_replica()).await;
        if let Some(problem) = missing.map_err(NotReady::database)? {
            return Err(NotReady {
                summary: "PostgreSQL waits for a synchronous replica",
                error: unavailable(problem),
            });
        }
        let row = within_limit("PostgreSQL", self.check_database(&connection, is_starting, &mut warnings));
        let row = row.await.map_err(NotReady::database)?;
        let probe = async {
            // Some servers create a missing bucket on the first write.
            let marks = bucket.marks(None).await?;
            check_pair(row.as_ref(), &marks)?;
            warnings.extend(bucket.probe(&self.probe).await?);
            Ok(marks)
        };
        let marks = within_limit("object storage", probe).await.map_err(NotReady::bucket)?;
        let highest_epoch = marks.iter().map(|mark| mark.epoch).max().unwrap_or(0);
        let (lease, (common, changed)) = match row {
            None if !warnings.is_empty() => return Err(NotReady::store(misconfigured(warnings.join("; ")))),
            None => (LeaseState::Missing, common.merge(&[], true).map_err(NotReady::store)?),
            Some(row) => {
                if row.get("is_migrating") && self.config.is_some() {
                    return Err(NotReady::store(misconfigured(UNFINISHED_MIGRATION)));
                }
                let is_copy = within_limit("PostgreSQL", async {
                    copies::is_unconfirmed(&*connection.client().await.map_err(failure)?, &marks).await
                });
                warnings.extend(is_copy.await.map_err(NotReady::database)?.then(|| COPY_WARNING.to_owned()));
                let (is_free, stored) = (row.get("is_free"), row.get::<_, Option<Vec<String>>>("settings"));
                let merged = common.merge(&stored.unwrap_or_default(), is_starting && is_free);
                (if is_free { LeaseState::Free } else { LeaseState::Held }, merged.map_err(NotReady::store)?)
            }
        };
        let mut lack = None;
        if let Some(offers) = self.offers.as_ref().filter(|_| lease != LeaseState::Missing) {
            let comparison =
                async { offers.compare_with_leader(&*connection.client().await.map_err(failure)?).await };
            lack = within_limit("PostgreSQL", comparison).await.map_err(NotReady::database)?;
        }
        Ok(Readiness { connection, bucket, common, changed, lease, highest_epoch, warnings, lack })
    }

    /// Loads the certificate authority and the files for sign-in, and tries the cache folder.
    fn load_files(
        &self,
        is_starting: bool,
        warnings: &mut Vec<String>,
    ) -> Result<CommonSettings, StoreError> {
        let Some(config) = &self.config else { return Ok(CommonSettings::default()) };
        if let Some(provider) = crate::config::open_provider(config).map_err(misconfigured)? {
            match provider.check_secret() {
                Err(error) if is_starting => return Err(misconfigured(error)),
                Err(error) => warnings.push(format!("sign-ins through the provider fail: {error}")),
                Ok(()) => {}
            }
        }
        // A full disk makes a standby unready, but must not prevent the start or the only possible takeover.
        if !is_starting
            && config.data_dir.exists()
            && let Err(error) = tempfile::tempdir_in(&config.data_dir)
            && !crate::system::disk::is_full(&error.to_string())
        {
            return Err(unavailable(format!("`data_dir` is not writable: {error}")));
        }
        CommonSettings::new(config)
    }

    /// Returns the lease row, or `None` if the store is new.
    async fn check_database(
        &self,
        connection: &Connection,
        is_starting: bool,
        warnings: &mut Vec<String>,
    ) -> Result<Option<tokio_postgres::Row>, StoreError> {
        if is_starting {
            connection.check_pooling().await?;
        }
        warnings.extend(connection.durability_risks(self.settings.allows_async_replicas).await?);
        if !connection.check_tables().await? {
            return if is_starting {
                Ok(None)
            } else {
                Err(misconfigured("the store's tables are gone; restore them"))
            };
        }
        let query = "SELECT id, commits, expires < clock_timestamp() AS is_free, settings[:2] || coalesce(\
            (SELECT string_to_array(convert_from(value, 'UTF8'), ',') FROM records WHERE kind = $3), settings[3:]) AS settings, \
            EXISTS (SELECT FROM records WHERE kind = $1 AND name = $2) AS is_migrating FROM lease";
        let client = connection.client().await.map_err(failure)?;
        client
            .query_one(query, &[&META.id.name, &MIGRATING.as_bytes(), &super::common_settings::SIGN_IN_KIND])
            .await
            .map(Some)
            .map_err(failure)
    }
}

/// The limit is below [`ATTEMPT`], so that the error names the silent service.
async fn within_limit<T>(
    service: &str,
    work: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    timeout(ATTEMPT * 2 / 3, work)
        .await
        .unwrap_or_else(|_| Err(unavailable(format!("{service} does not answer"))))
}

/// Checks that the bucket belongs to the database, because a leader deletes the objects that it does not know.
fn check_pair(lease: Option<&tokio_postgres::Row>, marks: &[CommitMark]) -> Result<(), StoreError> {
    let (store, commits): (&str, i64) = lease.map_or(("", 0), |row| (row.get("id"), row.get("commits")));
    if marks.iter().any(|mark| mark.store != store) || (marks.is_empty() && commits > 0) {
        return Err(misconfigured(
            "the database and `store.objects.url` do not belong to the same store; correct them, or restore a backup \
             into a new schema and prefix",
        ));
    }
    Ok(())
}
