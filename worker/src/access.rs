//! Connects a worker to its coordinator and manages the worker's certificate.
//!
//! The worker enrols once with a join token and renews its certificate before it expires. The private key is
//! generated locally and never sent.

use crate::session::backoff;
use algorithms::seed;
use identity::{
    Connector, CurrentCertificate, Dial, Fingerprint, Identity, IdentityBundle, IdentityError, Role,
    SigningRequest, Token,
};
use proto::{
    leader::{LeaderChannel, is_leader},
    limits,
    v1::{self, access_client::AccessClient},
};
use site::{Config, ConfigError, WorkerError, config::addresses};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

/// Timeout for establishing a connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a call waits for a standby to take over.
const TAKEOVER_WAIT: Duration = Duration::from_secs(15);
/// Maximum and minimum intervals between checks for a due renewal.
const RENEWAL_CHECK: Duration = Duration::from_secs(30);
const RENEWAL_CHECK_MIN: Duration = Duration::from_millis(200);

/// Error in setting up TLS for a connection to the coordinator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// The bundle's key, certificate and certificate authority do not match.
    #[error("{0}")]
    Bundle(IdentityError),
    /// The TLS library rejected the enrolment settings.
    #[error("{0}")]
    Enrolment(IdentityError),
}

/// The comma-separated addresses of a coordinator and its standbys, and the connector used to reach them.
#[derive(Debug, Clone)]
pub struct CoordinatorRoute {
    url: String,
    connector: Connector,
}

impl CoordinatorRoute {
    fn new(url: &str, connector: Connector) -> Self {
        // `endpoint` reports an invalid list.
        Self {
            url: url.to_owned(),
            connector: connector.with_coordinators(addresses::parse(url).unwrap_or_default()),
        }
    }

    /// Returns a route to other addresses with the same credentials.
    #[must_use]
    pub fn with_addresses(&self, url: &str) -> Self {
        Self::new(url, self.connector())
    }

    /// Creates an unencrypted route.
    pub fn plain(url: &str, dial: Arc<dyn Dial>) -> Self {
        Self::new(url, Connector::new(dial, None))
    }

    /// Creates a route that authenticates with a client certificate. The certificate can be replaced while
    /// the route is in use.
    ///
    /// # Errors
    /// Fails if the key and the certificate do not match.
    pub fn with_certificate(
        url: &str,
        dial: Arc<dyn Dial>,
        bundle: &IdentityBundle,
    ) -> Result<(Self, Arc<CurrentCertificate>), RouteError> {
        let current = CurrentCertificate::new(bundle).map_err(RouteError::Bundle)?;
        let tls = identity::client(Arc::clone(&current), bundle.authority()).map_err(RouteError::Bundle)?;
        Ok((Self::new(url, Connector::new(dial, Some(tls))), current))
    }

    /// Creates a route for enrolment, when only the certificate authority's fingerprint is known.
    ///
    /// # Errors
    /// Fails if the TLS library rejects the settings.
    pub fn for_enrolment(url: &str, dial: Arc<dyn Dial>, authority: Fingerprint) -> Result<Self, RouteError> {
        let tls = identity::enrolment_client(authority).map_err(RouteError::Enrolment)?;
        Ok(Self::new(url, Connector::new(dial, Some(tls))))
    }

    /// Returns the connector that opens connections.
    pub fn connector(&self) -> Connector {
        self.connector.clone()
    }

    /// Returns an endpoint for the first address, with the settings that all connections share.
    ///
    /// # Errors
    /// Fails if the address is not a valid URL.
    pub fn endpoint(&self) -> Result<Endpoint, ConfigError> {
        let urls = addresses::parse(&self.url).map_err(|expected| ConfigError {
            key: "coordinator",
            value: format!("`{}`", self.url),
            expected: expected.to_string(),
        })?;
        Ok(Endpoint::from(urls[0].clone())
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(limits::SILENCE)
            .keep_alive_timeout(limits::PONG))
    }

    /// Returns a channel with the settings of `endpoint` that sends each call to the leader.
    pub fn leader_channel(&self, endpoint: Endpoint) -> LeaderChannel {
        let connector = self.connector();
        LeaderChannel::new(move || connector.find_leader(endpoint.clone(), is_leader, TAKEOVER_WAIT))
    }

    async fn access(&self) -> Result<AccessClient<Channel>, Status> {
        let endpoint = self.endpoint().map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.connector.find_leader(endpoint, is_leader, TAKEOVER_WAIT).await.map(AccessClient::new)
    }
}

/// Requests a certificate with a join token and saves it to `file`. A retry after a lost response uses the
/// same key.
///
/// # Errors
/// Returns the coordinator's error, `Unavailable` if it cannot be reached, or `Internal` if the file cannot
/// be used.
pub async fn enrol(
    url: &str,
    dial: Arc<dyn Dial>,
    token: &Token,
    name: &str,
    file: &Path,
) -> Result<IdentityBundle, Status> {
    let failed = |error: &dyn std::fmt::Display| Status::internal(error.to_string());
    let route =
        CoordinatorRoute::for_enrolment(url, dial, token.authority()).map_err(|error| failed(&error))?;
    let request = SigningRequest::open(file).map_err(|error| failed(&error))?;
    let asked = v1::EnrolRequest {
        token_id: token.id(),
        secret: token.secret().to_vec(),
        request: request.der().map_err(|error| failed(&error))?,
        name: name.to_owned(),
    };
    let mut asked = tonic::Request::new(asked);
    asked.set_timeout(limits::CALL);
    let answer = route.access().await?.enrol(asked).await?.into_inner();
    request.complete(answer.certificate, answer.authority, token.authority()).map_err(|error| failed(&error))
}

/// Requests a new certificate for the same identity and saves it to `file`.
///
/// # Errors
/// Same as [`enrol`].
pub async fn renew(
    route: &CoordinatorRoute,
    bundle: &IdentityBundle,
    file: &Path,
) -> Result<IdentityBundle, Status> {
    let failed = |error: &dyn std::fmt::Display| Status::internal(error.to_string());
    let request = SigningRequest::open(file).map_err(|error| failed(&error))?;
    let asked = v1::RenewRequest { request: request.der().map_err(|error| failed(&error))? };
    let mut asked = tonic::Request::new(asked);
    asked.set_timeout(limits::CALL);
    let answer = route.access().await?.renew(asked).await?.into_inner();
    let trusted = Fingerprint::from_certificate(bundle.authority());
    request.complete(answer.certificate, answer.authority, trusted).map_err(|error| failed(&error))
}

/// A route to the coordinator, with the state needed to keep its client certificate renewed.
#[derive(Debug)]
pub struct Membership {
    /// Route to the coordinator.
    pub route: CoordinatorRoute,
    renewal: Option<CertificateRenewal>,
}

#[derive(Debug)]
struct CertificateRenewal {
    file: PathBuf,
    bundle: IdentityBundle,
    current: Arc<CurrentCertificate>,
}

/// Builds the route for a worker, or for a relay that acts for many workers. Enrols first if necessary, retrying until the
/// coordinator responds. The caller replaces the certificate when the coordinator rejects it.
pub(crate) async fn load_or_enrol(
    role: Role,
    config: &Config,
    dial: Arc<dyn Dial>,
) -> Result<Membership, WorkerError> {
    let url = &config.coordinator;
    if !config.is_encrypted() {
        return Ok(Membership { route: CoordinatorRoute::plain(url, dial), renewal: None });
    }
    let file = config.identity_file();
    let wrong = |detail: String| WorkerError::Identity { file: file.clone(), detail };
    let held = IdentityBundle::load(&file).map_err(|error| wrong(error.to_string()))?;
    let bundle = match (held, &config.token) {
        (Some(held), _) => held,
        (None, Some(token)) => enrol_with_retries(config, &dial, token, &file, is_transient).await?,
        (None, None) => {
            return Err(wrong(format!(
                "there is no certificate and no token; ask an operator to run `starling token create --role \
                 {role}`, and start once with STARLING__TOKEN set to what it prints"
            )));
        }
    };
    let holder = bundle.identity();
    if holder.role != role || holder.name != config.name.as_str() {
        return Err(wrong(format!("it was issued to {holder}, but this is {role} `{}`", config.name)));
    }
    let (route, current) =
        CoordinatorRoute::with_certificate(url, dial, &bundle).map_err(|error| wrong(error.to_string()))?;
    Ok(Membership { route, renewal: Some(CertificateRenewal { file, bundle, current }) })
}

/// Replaces a rejected certificate by enrolling with `token`. A token of another authority is not retried.
pub(crate) async fn enrol_again(
    config: &Config,
    dial: &Arc<dyn Dial>,
    token: &Token,
) -> Result<(), WorkerError> {
    let retries = |status: &Status| is_transient(status) && !is_other_authority(status);
    enrol_with_retries(config, dial, token, &config.identity_file(), retries).await.map(drop)
}

/// Returns whether a connection failed because the server belongs to another certificate authority.
fn is_other_authority(error: &(dyn std::error::Error + 'static)) -> bool {
    matches!(Connector::failure_cause(error), Some(cause) if cause.is_other_authority())
}

async fn enrol_with_retries(
    config: &Config,
    dial: &Arc<dyn Dial>,
    token: &Token,
    file: &Path,
    retries: fn(&Status) -> bool,
) -> Result<IdentityBundle, WorkerError> {
    let url = &config.coordinator;
    let name = config.name.as_str();
    let key = seed::hash_name(name);
    for attempt in 0_u32.. {
        match enrol(url, Arc::clone(dial), token, name, file).await {
            Ok(bundle) => {
                tracing::info!(name, token = token.id(), "enrolled");
                return Ok(bundle);
            }
            Err(status) if retries(&status) => {
                tracing::warn!(coordinator = url, why = status.message(), "cannot enrol yet, trying again");
                tokio::time::sleep(backoff::delay(key, attempt.into(), attempt)).await;
            }
            Err(status) => {
                let coordinator = url.clone();
                let detail = status.message().to_owned();
                return Err(match status.code() {
                    Code::Unauthenticated | Code::PermissionDenied | Code::AlreadyExists => {
                        WorkerError::Denied { coordinator, detail }
                    }
                    _ => WorkerError::Refused { coordinator, detail: format!("enrolment: {detail}") },
                });
            }
        }
    }
    unreachable!("there are 2^32 attempts, ten seconds apart")
}

fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable
            | Code::DeadlineExceeded
            | Code::ResourceExhausted
            | Code::Cancelled
            | Code::Unknown
    )
}

impl Membership {
    /// Returns the worker's client certificate, if it has one.
    pub(crate) fn certificate(&self) -> Option<Arc<CurrentCertificate>> {
        self.renewal.as_ref().map(|renewal| Arc::clone(&renewal.current))
    }

    /// Renews the certificate after two thirds of its lifetime. The future never completes.
    pub async fn renew_forever(self) {
        let Some(CertificateRenewal { file, mut bundle, current }) = self.renewal else {
            return std::future::pending().await;
        };
        let mut attempt = 0_u32;
        let mut held = CertificateAge { since: Instant::now(), is_first: true };
        loop {
            let holder = bundle.identity();
            let lifetime = holder.not_after.saturating_sub(holder.issued);
            let pause = (Duration::from_secs(lifetime) / 20).clamp(RENEWAL_CHECK_MIN, RENEWAL_CHECK);
            tokio::time::sleep(pause).await;
            if !held.is_due(holder, now_s()) {
                continue;
            }
            let renewed = renew(&self.route, &bundle, &file).await;
            let replaced = renewed.and_then(|new| {
                current.replace(&new).map_err(|error| Status::internal(error.to_string()))?;
                Ok(new)
            });
            match replaced {
                Ok(new) => {
                    tracing::info!(until = new.identity().not_after, "the certificate was renewed");
                    (bundle, attempt) = (new, 0);
                    held = CertificateAge { since: Instant::now(), is_first: false };
                }
                Err(status) => {
                    let left = holder.not_after.saturating_sub(now_s());
                    tracing::warn!(why = status.message(), left_s = left, "the certificate was not renewed");
                    let key = seed::hash_name(&holder.name);
                    tokio::time::sleep(backoff::delay(key, attempt.into(), attempt)).await;
                    attempt = attempt.saturating_add(1);
                }
            }
        }
    }
}

/// Time since this process obtained its certificate.
struct CertificateAge {
    since: Instant,
    /// Whether this is the certificate that the process started with.
    is_first: bool,
}

impl CertificateAge {
    /// Returns whether renewal is due at `now`, in Unix seconds.
    fn is_due(&self, holder: &Identity, now: u64) -> bool {
        let lifetime = holder.not_after.saturating_sub(holder.issued);
        if now >= holder.issued {
            return now - holder.issued >= lifetime * 2 / 3;
        }
        // The issue time is in the future. Renewal helps if the issuer's clock was ahead, but not if this
        // machine's clock is behind.
        self.is_first || self.since.elapsed().as_secs() >= lifetime / 3
    }
}

pub(crate) fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use identity::{Role, SerialNumberHex};

    #[test]
    fn a_certificate_from_the_future_is_renewed_once_and_not_for_ever() {
        let holder = Identity {
            role: Role::Worker,
            name: "w".into(),
            serial: SerialNumberHex(String::new()),
            issued: 1_000,
            not_after: 1_300,
        };
        let due = |now, is_first| CertificateAge { since: Instant::now(), is_first }.is_due(&holder, now);
        assert_eq!([1_000, 1_199, 1_200, 9_000].map(|now| due(now, true)), [false, false, true, true]);
        assert_eq!([true, false].map(|is_first| due(10, is_first)), [true, false]);
    }
}
