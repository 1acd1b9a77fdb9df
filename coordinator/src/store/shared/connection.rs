//! Connects to PostgreSQL, checks that it keeps its commits, and creates the tables.

use super::{read_secret, unavailable};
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
    Client, Config,
    config::{Host, SslMode, TargetSessionAttrs},
};
use tokio_postgres_rustls::MakeRustlsConnect;

/// The version of `schema.sql`.
const FORMAT: i64 = 1;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection that is opened again after it breaks. A clone has a connection of its own.
pub(super) struct Connection {
    config: Config,
    tls: MakeRustlsConnect,
    /// The quoted name of the schema.
    schema: String,
    client: Mutex<Option<Arc<Client>>>,
}

impl Clone for Connection {
    fn clone(&self) -> Self {
        Self {
            config: self.config.clone(),
            tls: self.tls.clone(),
            schema: self.schema.clone(),
            client: Mutex::default(),
        }
    }
}

impl Connection {
    pub(super) fn new(settings: &StoreSettings) -> Result<Self, StoreError> {
        // The driver does not know libpq's names for verification, which is always on here.
        let url = settings
            .url
            .replace("sslmode=verify-full", "sslmode=require")
            .replace("sslmode=verify-ca", "sslmode=require");
        let mut config: Config = url
            .parse()
            .map_err(|_| misconfigured("`store.url` is not of the form postgresql://USER@HOST/DATABASE"))?;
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
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match (&settings.ca_file, is_plain) {
            (Some(_), true) => {
                return Err(misconfigured("`store.ca_file` is set, but `store.url` turns TLS off"));
            }
            (Some(file), false) => CertificateDer::pem_file_iter(file)
                .and_then(Iterator::collect)
                .map_err(|error| misconfigured(format!("cannot read `store.ca_file`: {error}")))?,
            (None, true) => Vec::new(),
            (None, false) => rustls_native_certs::load_native_certs().certs,
        });
        let tls = MakeRustlsConnect::new(
            ClientConfig::builder().with_root_certificates(roots).with_no_client_auth(),
        );
        Ok(Self {
            config,
            tls,
            schema: format!("\"{}\"", settings.schema.replace('"', "\"\"")),
            client: Mutex::default(),
        })
    }

    pub(super) async fn client(&self) -> Result<Arc<Client>, tokio_postgres::Error> {
        let mut slot = self.client.lock().await;
        if let Some(client) = slot.as_ref().filter(|client| !client.is_closed()) {
            return Ok(Arc::clone(client));
        }
        let (client, connection) = self.config.connect(self.tls.clone()).await?;
        tokio::spawn(connection);
        let setup = format!(
            "SET search_path = {}; SET synchronous_commit = on; SET client_min_messages = warning; \
             SET default_transaction_isolation = 'read committed'",
            self.schema
        );
        client.batch_execute(&setup).await?;
        Ok(Arc::clone(slot.insert(Arc::new(client))))
    }

    /// Creates the schema and the tables in one transaction. If two coordinators race, one fails and tries again.
    pub(super) async fn create_tables(&self) -> Result<(), StoreError> {
        let client = self.client().await.map_err(failure)?;
        // `IF NOT EXISTS` would need the right to create schemas even if this one exists.
        let is_new = client.query_one("SELECT current_schema() IS NULL", &[]).await.map_err(failure)?.get(0);
        let schema = if is_new { format!("CREATE SCHEMA {};", self.schema) } else { String::new() };
        client.batch_execute(&(schema + include_str!("schema.sql"))).await.map_err(failure)
    }

    /// Checks the server's settings and the format. Returns whether the tables exist.
    pub(super) async fn check(&self, allows_async_replicas: bool) -> Result<bool, StoreError> {
        let client = self.client().await.map_err(failure)?;
        let query = "SELECT current_setting('fsync') = 'off', current_setting('synchronous_standby_names') = '' AND \
            EXISTS (SELECT FROM pg_stat_replication WHERE application_name NOT IN ('pg_basebackup', 'pg_receivewal')), \
            to_regclass('lease') IS NULL";
        let server = client.query_one(query, &[]).await.map_err(failure)?;
        if server.get(0) {
            return Err(misconfigured("PostgreSQL has `fsync = off`, so it can lose commits; turn it on"));
        }
        if server.get(1) && !allows_async_replicas {
            return Err(misconfigured(
                "PostgreSQL's replicas are asynchronous, so a failover can lose commits; set its \
                 `synchronous_standby_names`, or `store.allows_async_replicas` if no replica is ever promoted",
            ));
        }
        if server.get(2) {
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
