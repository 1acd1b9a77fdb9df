//! Connects to PostgreSQL, checks that it keeps its commits, and creates the tables.

use super::{read_secret, unavailable, url::DatabaseUrl, verifier::DatabaseVerifier};
use crate::{
    config::store::StoreSettings,
    store::{StoreError, misconfigured, newer_release},
};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};
use std::{error::Error, sync::Arc, time::Duration};
use tokio::sync::Mutex;
use tokio_postgres::{
    Client, Config, SimpleQueryMessage,
    config::{Host, SslMode, TargetSessionAttrs},
};
use tokio_postgres_rustls::MakeRustlsConnect;

/// The version of `schema.sql`.
const FORMAT: i64 = 1;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The idle time before a TCP keepalive. Firewalls forget a connection after as little as a minute.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Lists the asynchronous replicas. Backup tools, log archivers and logical subscribers cannot be promoted. An ordinary
/// user sees only a sender's name and slot.
const ASYNCHRONOUS_REPLICAS: &str = "SELECT string_agg(DISTINCT '`' || application_name || '`', ', ') FROM pg_stat_replication \
    WHERE current_setting('synchronous_standby_names') = '' AND (state IS NULL OR replay_lsn IS NOT NULL) \
    AND application_name !~* '^(pg_basebackup|pg_receivewal|barman|pgbackrest|pghoard|wal-g)' \
    AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid AND slot_type = 'logical')";

/// How long a statement waits for a lock. PostgreSQL does not notice a closed socket meanwhile, so each abandoned
/// connection would otherwise stay open for as long as a commit that waits for a replica holds the lease row.
const LOCK_TIMEOUT_S: u64 = 3;

/// Selects `synchronous_standby_names` if no replica is connected, or if a commit has waited for one for a while.
const MISSING_REPLICA: &str = "SELECT names FROM current_setting('synchronous_standby_names') AS names WHERE names <> '' AND (\
    current_setting('max_wal_senders') <> '0' AND NOT EXISTS (SELECT FROM pg_stat_replication) \
    OR EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND datname = current_database() \
    AND query_start < clock_timestamp() - interval '2 s'))";

/// A server's address with the password and the certificates.
#[derive(Clone)]
struct Endpoint {
    config: Config,
    tls: MakeRustlsConnect,
}

impl Endpoint {
    fn read(settings: &StoreSettings) -> Result<Self, StoreError> {
        let DatabaseUrl { mut config, ca_file, accepts_any_host } = DatabaseUrl::parse(&settings.url)?;
        match (&settings.password_file, &settings.password_env) {
            (Some(_), Some(_)) => {
                return Err(misconfigured("set only one of `password_file` and `password_env`"));
            }
            (Some(file), None) => config.password(read_secret("store.password_file", file)?),
            (None, Some(name)) => config.password(
                std::env::var(name)
                    .map_err(|_| misconfigured("the variable that `store.password_env` names is not set"))?,
            ),
            (None, None) => &mut config,
        };
        let is_socket = config.get_hostaddrs().is_empty()
            && config.get_hosts().iter().all(|host| !matches!(host, Host::Tcp(_)));
        let is_plain = is_socket || config.get_ssl_mode() == SslMode::Disable;
        config
            .ssl_mode(if is_plain { SslMode::Disable } else { SslMode::Require })
            .application_name("starling")
            .connect_timeout(CONNECT_TIMEOUT)
            .target_session_attrs(TargetSessionAttrs::ReadWrite);
        if config.get_keepalives_idle() == Config::new().get_keepalives_idle() {
            config.keepalives_idle(KEEPALIVE);
        }
        let builder = ClientConfig::builder_with_provider(super::tls_provider())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default versions");
        let builder = match (&settings.ca_file, &ca_file) {
            (Some(_), _) if is_plain => {
                return Err(misconfigured("`store.ca_file` is set, but `store.url` turns TLS off"));
            }
            (Some(_), Some(_)) => {
                return Err(misconfigured("set only one of `store.ca_file` and `sslrootcert`"));
            }
            (Some(file), None) | (None, Some(file)) if !is_plain => {
                let trusted =
                    CertificateDer::pem_file_iter(file).and_then(Iterator::collect).map_err(|error| {
                        let key = if ca_file.is_some() { "sslrootcert" } else { "store.ca_file" };
                        misconfigured(format!("cannot read `{key}`: {error}"))
                    })?;
                let verifier = DatabaseVerifier::new(trusted, accepts_any_host)?;
                builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
            // Anyone can get a certificate from a public authority, so the host name is always checked.
            _ => {
                let mut roots = RootCertStore::empty();
                if !is_plain {
                    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                }
                builder.with_root_certificates(roots)
            }
        };
        Ok(Self { config, tls: MakeRustlsConnect::new(builder.with_no_client_auth()) })
    }
}

/// A connection that is opened again after it breaks. A clone has a connection of its own.
pub(super) struct Connection {
    settings: StoreSettings,
    /// Used while the files cannot be read, as in the middle of a rotation.
    first_endpoint: Endpoint,
    /// The quoted name of the schema.
    schema: String,
    client: Mutex<Option<Arc<Client>>>,
}

impl Clone for Connection {
    fn clone(&self) -> Self {
        Self {
            settings: self.settings.clone(),
            first_endpoint: self.first_endpoint.clone(),
            schema: self.schema.clone(),
            client: Mutex::default(),
        }
    }
}

impl Connection {
    pub(super) fn new(settings: &StoreSettings) -> Result<Self, StoreError> {
        Ok(Self {
            settings: settings.clone(),
            first_endpoint: Endpoint::read(settings)?,
            schema: format!("\"{}\"", settings.schema.replace('"', "\"\"")),
            client: Mutex::default(),
        })
    }

    /// Makes the next statement open a new connection, because this one has not answered.
    pub(super) fn abandon(&self) {
        // The lock is held only while a new connection is being opened.
        if let Ok(mut slot) = self.client.try_lock() {
            *slot = None;
        }
    }

    /// Returns the open connection, or opens one with the current password and certificates.
    pub(super) async fn client(&self) -> Result<Arc<Client>, tokio_postgres::Error> {
        let mut slot = self.client.lock().await;
        if let Some(client) = slot.as_ref().filter(|client| !client.is_closed()) {
            return Ok(Arc::clone(client));
        }
        let Endpoint { config, tls } =
            Endpoint::read(&self.settings).unwrap_or_else(|_| self.first_endpoint.clone());
        let (client, connection) = config.connect(tls).await?;
        tokio::spawn(connection);
        let setup = format!(
            "SET search_path = {}; SET synchronous_commit = on; SET client_min_messages = warning; \
             SET default_transaction_isolation = 'read committed'; SET lock_timeout = '{LOCK_TIMEOUT_S} s'",
            self.schema
        );
        client.batch_execute(&setup).await?;
        Ok(Arc::clone(slot.insert(Arc::new(client))))
    }

    /// Creates the schema and the tables in one transaction, unless another coordinator has just done so.
    pub(super) async fn create_tables(&self) -> Result<(), StoreError> {
        // Closing this connection releases the lock.
        let client = self.clone().client().await.map_err(failure)?;
        let lock = "SELECT pg_advisory_lock(0, hashtext($1))";
        client.execute(lock, &[&self.schema]).await.map_err(failure)?;
        // `IF NOT EXISTS` would need the right to create schemas even if this one exists.
        let query = "SELECT current_schema() IS NULL, to_regclass('lease') IS NULL";
        let missing = client.query_one(query, &[]).await.map_err(failure)?;
        let schema = if missing.get(0) { format!("CREATE SCHEMA {};", self.schema) } else { String::new() };
        if missing.get(1) {
            client.batch_execute(&(schema + include_str!("schema.sql"))).await.map_err(failure)?;
        }
        Ok(())
    }

    /// Refuses a pooler that shares server sessions. Two of its clients get the same session, or one gets several.
    pub(super) async fn check_pooling(&self) -> Result<(), StoreError> {
        let (first, second) =
            (self.client().await.map_err(failure)?, self.clone().client().await.map_err(failure)?);
        let mut sessions = Vec::new();
        for client in [&first, &second, &first] {
            let reply = client.simple_query("SELECT pg_backend_pid()").await.map_err(failure)?;
            sessions.push(reply.iter().find_map(|message| match message {
                SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
                _ => None,
            }));
        }
        if sessions[0] == sessions[1] || sessions[0] != sessions[2] {
            return Err(misconfigured(
                "`store.url` leads to a connection pooler in transaction mode, which loses the session's settings and locks; \
                 use session mode, or connect to PostgreSQL directly",
            ));
        }
        Ok(())
    }

    /// Describes the synchronous replica without which no commit can finish. Such a commit is never cancelled, because
    /// PostgreSQL would then report success without replication.
    pub(super) async fn missing_replica(&self) -> Result<Option<String>, StoreError> {
        let row = self
            .client()
            .await
            .map_err(failure)?
            .query_typed(MISSING_REPLICA, &[])
            .await
            .map_err(failure)?
            .pop();
        Ok(row.map(|row| {
            format!(
                "PostgreSQL holds every commit until a synchronous replica confirms it, and `synchronous_standby_names` \
                 (`{}`) names one that is missing or does not answer; start that replica, or correct the setting",
                row.get::<_, &str>(0)
            )
        }))
    }

    /// Describes the server's settings that can lose commits.
    pub(super) async fn durability_risks(
        &self,
        allows_async_replicas: bool,
    ) -> Result<Vec<String>, StoreError> {
        let query = format!("SELECT current_setting('fsync') = 'off', ({ASYNCHRONOUS_REPLICAS})");
        let server = self.client().await.map_err(failure)?.query_one(&query, &[]).await.map_err(failure)?;
        let replicas = server.get::<_, Option<String>>(1).filter(|_| !allows_async_replicas).map(|names| {
            format!(
                "PostgreSQL's replicas ({names}) are asynchronous, so a failover can lose commits; set its \
                 `synchronous_standby_names`, or `store.allows_async_replicas` if no replica is ever promoted"
            )
        });
        let no_sync = server
            .get::<_, bool>(0)
            .then_some("PostgreSQL has `fsync = off`, so it can lose commits; turn it on");
        Ok(no_sync.map(str::to_owned).into_iter().chain(replicas).collect())
    }

    /// Checks the format and the user's privileges. Returns whether the tables exist.
    pub(super) async fn check_tables(&self) -> Result<bool, StoreError> {
        let client = self.client().await.map_err(failure)?;
        if client.query_one("SELECT to_regclass('lease') IS NULL", &[]).await.map_err(failure)?.get(0) {
            let query = "SELECT coalesce(has_schema_privilege(current_schema(), 'CREATE'), \
                has_database_privilege(current_database(), 'CREATE'))";
            if !client.query_one(query, &[]).await.map_err(failure)?.get::<_, bool>(0) {
                return Err(misconfigured(format!(
                    "PostgreSQL: the tables cannot be created; {PRIVILEGE_ADVICE}"
                )));
            }
            return Ok(false);
        }
        // PostgreSQL checks the privileges of a statement that it only explains.
        let writes = "EXPLAIN UPDATE lease SET epoch = 0; EXPLAIN DELETE FROM records; \
            EXPLAIN INSERT INTO records TABLE records; EXPLAIN UPDATE records SET value = ''";
        match client.query_one("SELECT format FROM lease", &[]).await.map_err(failure)?.get(0) {
            FORMAT => client.batch_execute(writes).await.map(|()| true).map_err(failure),
            other => {
                Err(misconfigured(format!("the database {}", newer_release::describe_format(other as u64))))
            }
        }
    }
}

const PRIVILEGE_ADVICE: &str =
    "grant the user CREATE on the database, or make it the owner of `store.schema` and its tables";

/// Returns whether the statement gave up waiting for a lock, and so had no effect.
pub(super) fn is_lock_timeout(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&tokio_postgres::error::SqlState::LOCK_NOT_AVAILABLE)
}

/// Returns whether the statement may have taken effect despite this error.
pub(super) fn is_uncertain(error: &tokio_postgres::Error) -> bool {
    error
        .as_db_error()
        .is_none_or(|error| error.parsed_severity() != Some(tokio_postgres::error::Severity::Error))
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(super) fn failure(error: tokio_postgres::Error) -> StoreError {
    let text = match (error.as_db_error(), error.source()) {
        (Some(reported), _) => format!("PostgreSQL: {}", reported.message()),
        (None, Some(cause)) => format!("PostgreSQL: {error}: {cause}"),
        (None, None) => format!("PostgreSQL: {error}"),
    };
    if error.code() == Some(&tokio_postgres::error::SqlState::INSUFFICIENT_PRIVILEGE) {
        return misconfigured(format!("{text}; {PRIVILEGE_ADVICE}"));
    }
    // Failed authentication and an unknown database.
    let is_refused = error.code().is_some_and(|state| ["28000", "28P01", "3D000"].contains(&state.code()));
    if is_refused
        || ["certificate", "does not support TLS", "password missing"]
            .iter()
            .any(|cause| text.contains(cause))
    {
        return misconfigured(format!("{text}; check `url`, `ca_file` and the password under [store]"));
    }
    unavailable(text)
}
