//! The coordinator's configuration and its defaults.

pub(crate) mod store;

use causes::CommandError;
use privacy::PrivacyBudget;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use spec::{RunSpec, SpecError};
use std::{collections::BTreeMap, net::SocketAddr, num::NonZeroU64, path::PathBuf};

impl Config {
    /// Rejects a run without noise on a data set that has a budget, because its cost has no bound.
    pub(crate) fn check_budgeted(&self, spec: &RunSpec) -> Result<(), SpecError> {
        let name = &spec.data.name;
        if !spec.pipeline().is_private() && self.budgets.contains_key(name) {
            let problem = format!(
                "the coordinator has a privacy budget for `{name}`; add a [privacy] section with `run_epsilon`"
            );
            return Err(SpecError::new("privacy", problem));
        }
        Ok(())
    }
}

/// The coordinator's configuration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The directory that stores runs, events and models. Default: `starling-data`.
    #[schemars(extend("format" = "path"))]
    pub data_dir: PathBuf,
    /// How many large uploads one run decodes and aggregates at the same time, and the most that it receives into memory.
    /// It does not limit how many sites upload at once. Default: 2.
    pub uploads_in_flight: usize,
    /// The memory in MiB that the small uploads of one run may share. Large uploads may use four times as much, and
    /// those that do not fit are received into encrypted files. An upload may have four times this size, divided by
    /// `uploads_in_flight`, in transit. Default: 16.
    pub upload_memory_mib: usize,
    /// The maximum number of connected workers. Default: 10000.
    pub workers_max: usize,
    /// The maximum number of runs that are active at the same time. Default: 64.
    pub runs_max: usize,
    /// The maximum number of open connections. Allow two per worker, plus some for operators and reconnecting
    /// workers. Default: 20100.
    pub connections_max: usize,
    /// Enables mutual TLS with a certificate authority. Required unless `plaintext` is set, in which case the
    /// coordinator cannot authenticate any caller.
    pub tls: Option<TlsConfig>,
    /// Enables the dashboard and the Prometheus endpoint. Both are off without this section.
    pub page: Option<DashboardConfig>,
    /// An additional address for health checks (`grpc.health.v1`) in plaintext and without authentication,
    /// for probes that have no certificate. Off by default.
    #[schemars(extend("format" = "socket-address"))]
    pub health: Option<SocketAddr>,
    /// Deletes each run that has ended, with its models, this many seconds after its last event. Privacy
    /// ledgers and the audit log keep their entries. Without this key, runs stay until an operator deletes them.
    pub retention_s: Option<NonZeroU64>,
    /// The privacy budget of each data set, which all runs on it share. A data set with a budget accepts only runs
    /// with `[privacy]`. Not allowed on a relay. Default: none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub budgets: BTreeMap<String, PrivacyBudget>,
    /// Keeps the state in PostgreSQL and object storage, where a standby can take it over. `data_dir` is then only a
    /// cache. Not allowed on a relay. Default: an embedded store in `data_dir`.
    #[serde(skip_serializing)]
    #[schemars(!skip_serializing)]
    pub store: Option<store::StoreSettings>,
    /// The OpenID Connect provider through which people sign in, with `starling login` and in a browser. Needs `[tls]`.
    /// Not allowed on a relay. Default: none.
    #[serde(skip_serializing)]
    #[schemars(!skip_serializing)]
    pub oidc: Option<oidc::ProviderSettings>,
    /// A program and its arguments, started without a shell when a run waits for an owner or for workers, or ends. It reads
    /// one JSON object from standard input. Not allowed on a relay. Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hook: Vec<String>,
}

/// The web pages and the Prometheus endpoint. The pages are read-only until a person signs in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DashboardConfig {
    /// The address and port to listen on.
    #[schemars(extend("format" = "socket-address"))]
    pub listen: SocketAddr,
    /// Serves HTTPS with the certificate of `[tls]`. Metrics and health then also need a sign-in or a client certificate.
    /// Default: false.
    #[serde(default)]
    pub tls: bool,
    /// Allows unencrypted serving on an address other than loopback. Default: false.
    #[serde(default)]
    pub insecure: bool,
    /// The address at which a reverse proxy publishes the dashboard, such as `https://fl.example.org/starling/`.
    /// The dashboard then also accepts this host name and this path prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>", url)]
    pub public_url: Option<page::http::PublicUrl>,
}

/// The reason why the dashboard's configuration is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DashboardConfigError {
    /// `dashboard.tls` is set, but there is no `[tls]` section.
    #[error("dashboard.tls: there is no [tls] section whose certificate the page could show")]
    NoCertificate,
    /// The dashboard would be readable from other machines without authentication.
    #[error(
        "dashboard.listen: {listen} can be reached from other machines, and its pages and sessions would not be \
         encrypted. Set `dashboard.tls = true`, listen on 127.0.0.1, or accept that with `dashboard.insecure = true` on a \
         network that you trust"
    )]
    Exposed {
        /// The non-loopback address.
        listen: SocketAddr,
    },
}

impl DashboardConfig {
    /// Checks that the settings are consistent and safe.
    ///
    /// # Errors
    /// The error names the key, the problem and the fix.
    pub fn check(&self, has_tls: bool) -> Result<(), DashboardConfigError> {
        match (self.tls, has_tls) {
            (true, true) => Ok(()),
            (true, false) => Err(DashboardConfigError::NoCertificate),
            (false, _) if self.insecure || self.listen.ip().is_loopback() => Ok(()),
            (false, _) => Err(DashboardConfigError::Exposed { listen: self.listen }),
        }
    }
}

/// The certificate authority and the settings for the certificates that it issues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TlsConfig {
    /// The file with the authority's key and certificate, as written by `starling ca init`.
    #[schemars(extend("format" = "path"))]
    pub authority: PathBuf,
    /// The host names and IP addresses by which workers and operators reach this coordinator. Default:
    /// `localhost`, `127.0.0.1` and `::1`.
    #[serde(default = "default_hosts")]
    pub hosts: Vec<String>,
    /// The lifetime of an issued certificate in seconds. Certificates are renewed after two thirds of it.
    /// Default: 2592000. The default is 30 days, so a machine that was off for a week still has a valid one.
    #[serde(default = "default_certificate_s")]
    pub certificate_s: u64,
    /// The maximum number of enrolment attempts per minute, which slows down the guessing of tokens.
    /// Default: 120.
    #[serde(default = "default_enrolments")]
    pub enrolments_per_minute: u32,
}

impl TlsConfig {
    /// Returns the default settings for this authority file.
    pub fn new(authority: PathBuf) -> Self {
        Self {
            authority,
            hosts: default_hosts(),
            certificate_s: default_certificate_s(),
            enrolments_per_minute: default_enrolments(),
        }
    }
}

fn default_hosts() -> Vec<String> {
    ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec()
}
fn default_certificate_s() -> u64 {
    30 * 24 * 3600
}
fn default_enrolments() -> u32 {
    120
}

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("starling-data"),
            uploads_in_flight: 2,
            upload_memory_mib: 16,
            workers_max: 10_000,
            runs_max: 64,
            connections_max: 20_100,
            tls: None,
            page: None,
            health: None,
            retention_s: None,
            budgets: BTreeMap::new(),
            store: None,
            oidc: None,
            hook: Vec::new(),
        }
    }
}

impl Config {
    /// Returns how many uploads of `bytes` each one run may aggregate at the same time.
    pub fn upload_slots(&self, bytes: u64) -> usize {
        let fit = (self.upload_memory_mib as u64 * 1024 * 1024) / bytes.max(1);
        usize::try_from(fit).unwrap_or(usize::MAX).clamp(self.uploads_in_flight.max(1), 256)
    }

    /// Returns the HTTP/2 window of an upload, which is how many bytes it can send per round trip. A relay's sites are
    /// near, and it holds a whole window of each upload that it forwards over a slower link, so its window is smaller.
    pub(crate) fn upload_window(&self, is_relay: bool) -> u32 {
        let share =
            (self.upload_memory_mib as u64).saturating_mul(4 << 20) / self.uploads_in_flight.max(1) as u64;
        share.clamp(proto::limits::WINDOW_BYTES.into(), 512 << 20) as u32 / if is_relay { 16 } else { 1 }
    }

    /// Returns how many uploads of `bytes` each are received into memory: as many as fit in a multiple of `upload_memory_mib`,
    /// plus one unless they are very large.
    pub(crate) fn uploads_in_memory(&self, bytes: u64) -> usize {
        /// Spill files cost processor time, so they are used only beyond this multiple of
        /// `upload_memory_mib`.
        const TIMES: u64 = 4;
        /// The size above which memory matters more than that time.
        const LARGE_BYTES: u64 = 128 << 20;
        let first = usize::from(bytes <= LARGE_BYTES);
        let extra_slots = TIMES * self.upload_memory_mib as u64 * 1024 * 1024 / bytes.max(1);
        self.upload_slots(bytes).min(usize::try_from(extra_slots).unwrap_or(usize::MAX).saturating_add(first))
    }
}

/// Validates the `[oidc]` section and reads its certificates. The client secret is read at each sign-in.
pub(crate) fn open_provider(config: &Config) -> Result<Option<oidc::Provider>, String> {
    match &config.oidc {
        None => Ok(None),
        Some(_) if config.tls.is_none() => {
            Err("[oidc] needs [tls], whose authority issues the certificates; see `starling ca init`".into())
        }
        Some(settings) => settings
            .check()
            .and_then(|()| oidc::Provider::open(settings))
            .map(Some)
            .map_err(|error| error.to_string()),
    }
}

/// Checks the files of `[oidc]`, and asks the provider for its metadata. Returns the issuer, if there is one.
pub async fn check_provider(config: &Config) -> Result<Option<String>, CommandError> {
    let Some(provider) = open_provider(config).map_err(CommandError::usage)? else { return Ok(None) };
    provider.check_secret().and(provider.check_discovery().await).map_err(CommandError::usage)?;
    Ok(config.oidc.as_ref().map(|settings| settings.issuer.clone()))
}
