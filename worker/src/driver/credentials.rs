//! Keeps the worker's certificate renewed, and replaces it when the coordinator rejects it.
//!
//! Reconnecting cannot fix a rejected certificate. The worker therefore enrols again if it has an unused token, and
//! otherwise exits. A wrong clock or a briefly misrouted connection must not have that effect.

use crate::{
    access::{self, CoordinatorRoute, Membership, now_s},
    coordinator_clock::coordinator_time,
    session::SessionEvent,
};
use identity::{Connector, CurrentCertificate, Dial, IdentityBundle, Role, Token};
use page::table::instant;
use site::{Config, WorkerError};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// How long only a server of another authority must answer before the worker gives up. That server is not
/// authenticated, so one answer proves little.
const OTHER_AUTHORITY_GRACE: Duration = Duration::from_secs(10);

/// A sign that the coordinator does not accept this worker's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum IdentityRejection {
    /// The coordinator rejects the certificate for this reason, such as a revocation.
    Refused(String),
    /// The certificate has expired by the coordinator's clock.
    Expired,
    /// The coordinator no longer has the store that enrolled the certificate. Its operator can end this refusal.
    LostStore(String),
    /// The server at the coordinator's address uses another certificate authority.
    OtherAuthority,
}

/// Why a connection has ended.
#[derive(Debug)]
pub(super) struct ConnectionLoss {
    pub(super) why: String,
    pub(super) rejection: Option<IdentityRejection>,
}

impl ConnectionLoss {
    /// Describes a call that has failed.
    #[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
    pub(super) fn from_call(status: Status) -> Self {
        let cause = proto::cause::status_code(&status);
        let rejection = if cause == Some(causes::Code::CertificateFromLostStore) {
            Some(IdentityRejection::LostStore(status.message().to_owned()))
        } else if status.code() != tonic::Code::Unauthenticated {
            other_authority(&status)
        } else if cause == Some(causes::Code::CertificateExpired) {
            Some(IdentityRejection::Expired)
        } else {
            Some(IdentityRejection::Refused(status.message().to_owned()))
        };
        Self { why: format!("{:?}: {}", status.code(), status.message()), rejection }
    }

    /// Describes a search for the leader that has failed.
    #[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
    pub(super) fn from_search(status: Status) -> Self {
        Self { why: status.message().to_owned(), rejection: other_authority(&status) }
    }
}

impl From<String> for ConnectionLoss {
    fn from(why: String) -> Self {
        Self { why, rejection: None }
    }
}

/// A failed search has a source only if all addresses fail alike, so one wrong address does not reject the worker.
fn other_authority(status: &Status) -> Option<IdentityRejection> {
    let cause = Connector::failure_cause(std::error::Error::source(status)?)?;
    cause.is_other_authority().then_some(IdentityRejection::OtherAuthority)
}

/// The worker's route to the coordinator, and the certificate behind it.
pub(super) struct Credentials {
    pub(super) route: CoordinatorRoute,
    pub(super) certificate: Option<Arc<CurrentCertificate>>,
    role: Role,
    dial: Arc<dyn Dial>,
    renewal: AbortOnDropHandle<()>,
    /// Ids of the tokens that were tried after a rejection.
    tried: Vec<String>,
    /// Since when consecutive connections have reached another authority, and the id of the last one.
    other_authority: Option<(Instant, u64)>,
    /// Whether a connection is open on which the coordinator has not answered yet.
    is_greeting: bool,
    /// Whether the last connection was closed before such an answer.
    was_unanswered: bool,
}

impl Credentials {
    /// Loads the certificate, enrolling first if necessary, and starts to renew it.
    pub(super) async fn obtain(
        role: Role,
        config: &Config,
        dial: Arc<dyn Dial>,
    ) -> Result<Self, WorkerError> {
        let membership = access::load_or_enrol(role, config, Arc::clone(&dial)).await?;
        Ok(Self {
            route: membership.route.clone(),
            certificate: membership.certificate(),
            role,
            dial,
            renewal: AbortOnDropHandle::new(tokio::spawn(Membership::renew_forever(membership))),
            tried: Vec::new(),
            other_authority: None,
            is_greeting: false,
            was_unanswered: false,
        })
    }

    /// Follows the session's events, and returns the rejection that a lost connection shows. `reported` is that
    /// of its [`ConnectionLoss`].
    pub(super) async fn detect_rejection(
        &mut self,
        config: &Config,
        event: &SessionEvent,
        reported: Option<IdentityRejection>,
    ) -> Option<IdentityRejection> {
        match event {
            SessionEvent::Opened => self.is_greeting = true,
            SessionEvent::Received(_) => (self.is_greeting, self.was_unanswered) = (false, false),
            SessionEvent::Lost(_) => {
                let is_unanswered = std::mem::take(&mut self.is_greeting);
                let is_repeated = std::mem::replace(&mut self.was_unanswered, is_unanswered);
                if reported.is_some() || !is_unanswered {
                    return reported;
                }
                // In TLS 1.3, a server rejects an expired certificate after the client has finished its handshake.
                // The client sees only a connection that closes without an answer, so it asks for the server's time.
                let expiry = self.expiry()?;
                if is_repeated || expiry <= now_s() {
                    let bundle = IdentityBundle::load(&config.identity_file()).ok()??;
                    let theirs =
                        coordinator_time(&config.coordinator, Arc::clone(&self.dial), &bundle).await?;
                    return (expiry <= theirs).then_some(IdentityRejection::Expired);
                }
            }
            _ => {}
        }
        None
    }

    /// Returns the certificate's expiry time.
    fn expiry(&self) -> Option<u64> {
        Some(self.certificate.as_ref()?.identity()?.not_after)
    }

    /// Handles the rejection of the connection with this id. Returns the reason to log before reconnecting.
    ///
    /// # Errors
    /// Fails with [`WorkerError::Denied`] if only a new token can help.
    pub(super) async fn recover(
        &mut self,
        config: &Config,
        rejection: IdentityRejection,
        connection: u64,
    ) -> Result<String, WorkerError> {
        let (role, expiry) = (self.role, self.expiry().unwrap_or(u64::MAX));
        let (why, is_certain) = match rejection {
            IdentityRejection::Refused(why) => (why, true),
            IdentityRejection::LostStore(why) => (why, false),
            IdentityRejection::Expired if expiry > now_s() => {
                return Ok(format!(
                    "the certificate has expired by the coordinator's clock, at {}, but this machine's clock shows {}; \
                     check both clocks, and set the wrong one",
                    instant(expiry),
                    instant(now_s())
                ));
            }
            IdentityRejection::Expired => {
                (format!("this {role}'s certificate has expired, at {}", instant(expiry)), true)
            }
            IdentityRejection::OtherAuthority => {
                let earlier = self.other_authority.filter(|(_, last)| last + 1 == connection);
                let since = earlier.map_or_else(Instant::now, |(since, _)| since);
                self.other_authority = Some((since, connection));
                (
                    "the server at this address uses another certificate authority".to_owned(),
                    since.elapsed() >= OTHER_AUTHORITY_GRACE,
                )
            }
        };
        let mut refusal = String::new();
        for token in tokens(config).filter(|_| self.certificate.is_some()).collect::<Vec<_>>() {
            if self.tried.contains(&token.id()) {
                continue;
            }
            self.tried.push(token.id());
            match access::enrol_again(config, &self.dial, &token).await {
                Ok(()) => {
                    self.renewal.abort();
                    let renewed = Self::obtain(self.role, config, Arc::clone(&self.dial)).await?;
                    *self = Self { tried: std::mem::take(&mut self.tried), ..renewed };
                    return Ok(format!("{why}, so the {role} has used its token to get a new certificate"));
                }
                Err(WorkerError::Denied { detail, .. }) => {
                    refusal = format!(", and so was its token ({detail})");
                }
                Err(error) => tracing::debug!(%error, token = token.id(), "enrolling with the token failed"),
            }
        }
        if !is_certain {
            return Ok(why);
        }
        let flag = if role == Role::Worker { String::new() } else { format!(" --role {role}") };
        let detail = format!(
            "its identity {} was rejected ({why}){refusal}. Ask an operator to run `starling token create --name {}{flag}`, \
             and start this {role} with STARLING__TOKEN set to the new token",
            config.identity_file().display(),
            config.name
        );
        Err(WorkerError::Denied { coordinator: config.coordinator.clone(), detail })
    }
}

/// Returns the token from the start, and the one that is in `token_file` now.
fn tokens(config: &Config) -> impl Iterator<Item = Token> {
    let mut current = Config { token: None, ..config.clone() };
    let in_file = current.read_token().ok().and(current.token);
    in_file.into_iter().chain(config.token.clone())
}
