//! Access control: the coordinator's certificate authority, the authorisation of each call, and the
//! management of tokens, certificates and revocations.
//!
//! Without a certificate authority, the coordinator serves plaintext. Callers then cannot be identified, and
//! every call is allowed.

mod authorisation;
pub(crate) mod backlog;
mod connections;
mod enrol;
mod layer;
mod lost_store;
mod permissions;
pub(crate) mod revocation;
mod sign_in;
pub(crate) mod transport;
mod used_certificates;

pub(crate) use authorisation::{Action, Caller, Resource, authorise};
pub(crate) use connections::{ConnectionRegistry, ConnectionSlot};
pub(crate) use layer::AccessLayer;
pub(crate) use sign_in::{SignIn, create_link, exchange_token};

use crate::{
    Clock,
    config::{Config, TlsConfig},
    store::{
        CertificateSubject, Store, StoreError,
        audit::{AuditAction, AuditNote},
        audited,
        loss::StoreLineage,
    },
    system::health::Health,
};
use causes::{Code, Message};
use identity::{
    CertificateAuthority, CurrentCertificate, Identity, IdentityBundle, IdentityError, Role, ValidityPeriod,
};
use permissions::AllowedCallers;
use platform::sync::lock;
use proto::{cause::with_code, v1::ErrorCode};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError, RwLock, atomic::AtomicU64},
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use transport::RemotePeer;

/// The audit log of who did what.
pub mod audit {
    pub use crate::store::audit::*;
}

/// An identical denial is written to the audit log at most once in this many seconds.
const DENIAL_S: u64 = 60;
/// The maximum number of recent denials that are remembered.
const DENIALS: usize = 1_024;
/// The minimum interval between warnings about unauthenticated connections.
const COMPLAINT_MS: u64 = 1_000;
/// The interval between checks of whether the coordinator's certificate needs renewal.
const RENEWAL_CHECK: Duration = Duration::from_secs(10);
/// The shortest such interval, used for short-lived certificates.
const RENEWAL_CHECK_MIN: Duration = Duration::from_millis(500);

/// The certificate authority of a coordinator with TLS, and its related state.
#[derive(Debug)]
pub(crate) struct TlsState {
    authority: CertificateAuthority,
    current: Arc<CurrentCertificate>,
    acceptor: Arc<rustls::ServerConfig>,
    settings: TlsConfig,
    lineage: StoreLineage,
    revoked: RwLock<BTreeMap<CertificateSubject, u64>>,
    enrolments: Mutex<enrol::EnrolmentLimiter>,
}

/// The access control state of one coordinator.
#[derive(Debug)]
pub(crate) struct AccessControl {
    closed: Option<TlsState>,
    /// Whether this is a relay, whose runs are controlled at the upstream coordinator.
    pub(crate) is_relay: bool,
    pub(crate) sign_in: SignIn,
    store: Arc<Store>,
    clock: Clock,
    connections: ConnectionRegistry,
    denials: Mutex<BTreeMap<String, u64>>,
    complaints: Mutex<(u64, u64)>,
    enrolments_refused: AtomicU64,
    used: Mutex<used_certificates::UsedCertificates>,
}

/// Returns the error for a caller without a valid certificate.
fn unauthenticated(error: &IdentityError) -> Status {
    let status = ErrorCode::Unauthenticated.status(error.to_string());
    if matches!(error, IdentityError::Expired(_)) {
        with_code(status, Code::CertificateExpired)
    } else {
        status
    }
}

/// A denied call.
struct Denial {
    status: Status,
    /// The entry to write before the caller is answered. Repeated denials have none.
    note: Option<Box<AuditNote>>,
}

impl AccessControl {
    /// Sets up access control. With TLS, this also issues the coordinator's certificate.
    pub(crate) fn open(config: &Config, store: Arc<Store>, clock: Clock) -> Result<Self, String> {
        let closed = match &config.tls {
            None => None,
            Some(tls) => Some(TlsState::open(tls.clone(), &store, Clock::wall_s())?),
        };
        Ok(Self {
            closed,
            is_relay: false,
            sign_in: SignIn::default(),
            store,
            clock,
            connections: ConnectionRegistry::new(config.connections_max),
            denials: Mutex::default(),
            complaints: Mutex::default(),
            enrolments_refused: AtomicU64::new(0),
            used: Mutex::default(),
        })
    }

    pub(crate) fn connections(&self) -> &ConnectionRegistry {
        &self.connections
    }

    /// Returns whether the coordinator serves plaintext and allows every call.
    pub(crate) fn is_open(&self) -> bool {
        self.closed.is_none()
    }

    pub(crate) fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        self.closed.as_ref().map(|closed| Arc::clone(&closed.acceptor))
    }

    pub(crate) fn has_authority(&self) -> bool {
        self.closed.is_some()
    }

    fn closed(&self) -> Result<&TlsState, Status> {
        self.closed.as_ref().ok_or_else(|| {
            let why =
                "this coordinator serves plaintext and has no certificate authority; see `starling ca init`";
            ErrorCode::State.status(why)
        })
    }

    /// Authorises a call, or returns the reason for denying it.
    fn admit(&self, peer: &RemotePeer, path: &str) -> Result<(), Denial> {
        if self.is_relay && path.starts_with("/starling.v1.Operator/") {
            let why = "this is a relay: manage runs and workers at its upstream coordinator";
            return Err(Denial { status: ErrorCode::State.status(why), note: None });
        }
        let Some(closed) = &self.closed else { return Ok(()) };
        let allowed = permissions::allowed_callers(path);
        if matches!(allowed, Some(AllowedCallers::All)) {
            return Ok(());
        }
        let Some(identity) = &peer.identity else {
            let why = "this call needs a certificate; ask an operator for a join token. If the client has one, a \
                       proxy terminates TLS and must pass TCP through instead";
            return Err(self.denied(peer, path, ErrorCode::Unauthenticated, why));
        };
        if let Err(status) = closed.valid(identity, Clock::wall_s()) {
            let denial = self.denied(peer, path, ErrorCode::Unauthenticated, status.message());
            return Err(Denial { status, ..denial });
        }
        let forbidden = |why: &str| Err(self.denied(peer, path, ErrorCode::Forbidden, why));
        match allowed {
            Some(AllowedCallers::All | AllowedCallers::Known) => Ok(()),
            Some(AllowedCallers::Sites) if matches!(identity.role, Role::Worker | Role::Relay) => Ok(()),
            Some(AllowedCallers::Sites) => {
                forbidden(&format!("{identity} may not do this; it is for: worker, relay"))
            }
            Some(AllowedCallers::People(action, resource)) => {
                let caller = Caller::authenticated(peer.clone(), &self.store.projects);
                authorise(&caller, action, resource).or_else(|status| forbidden(status.message()))
            }
            None => {
                let message = Message::new(Code::UnknownCall).public("path", path).into_public();
                forbidden(&message.text).map_err(|denial| Denial {
                    status: with_code(denial.status, Code::UnknownCall),
                    ..denial
                })
            }
        }
    }

    /// Returns a client with its present rights. Fails if its certificate is missing, expired or revoked.
    pub(crate) fn caller(&self, address: SocketAddr, identity: Option<&Identity>) -> Result<Caller, Status> {
        if let Some(closed) = &self.closed {
            closed
                .valid(identity.ok_or_else(|| unauthenticated(&IdentityError::NoReader))?, Clock::wall_s())?;
        }
        Ok(Caller::authenticated(RemotePeer::new(address, identity), &self.store.projects))
    }

    /// Returns the caller of a dashboard that is served without TLS, until it signs in.
    pub(crate) fn dashboard_visitor(&self, address: SocketAddr) -> Caller {
        Caller::visitor(RemotePeer::new(address, None), &self.store.projects, self.is_open())
    }

    /// Records that the identity provider has authenticated a person in a browser, and returns the identity for the
    /// session. Call on a blocking thread.
    pub(crate) fn sign_in_person(
        &self,
        address: SocketAddr,
        person: &oidc::Person,
    ) -> Result<Identity, Status> {
        sign_in::admit_person(self, address, person, None)
    }

    /// Like [`authorise`], and records a refusal in the audit log.
    pub(crate) async fn require(
        self: &Arc<Self>,
        caller: &Caller,
        action: Action,
        resource: Resource<'_>,
    ) -> Result<(), Status> {
        let Err(status) = authorise(caller, action, resource) else { return Ok(()) };
        let Denial { note, .. } =
            self.denied(caller.peer(), &resource.to_string(), ErrorCode::Forbidden, status.message());
        if let Some(note) = note {
            let access = Arc::clone(self);
            let _ = tokio::task::spawn_blocking(move || access.audit_refusal(&note)).await;
        }
        Err(status)
    }

    /// Returns whether an operator has revoked a worker, which has not enrolled again.
    pub(crate) fn was_revoked(&self, worker: &str) -> bool {
        let holder = CertificateSubject { role: Role::Worker, name: worker.to_owned() };
        let until = self.closed.as_ref().and_then(|closed| closed.revoked_until(&holder));
        until.is_some_and(|until| self.store.access().has_left(&holder, until).unwrap_or(true))
    }

    /// Records a valid certificate that a client of the web pages has presented, unless it is known.
    pub(crate) fn record_first_use(&self, who: &Identity) {
        if self.is_unrecorded(who) {
            self.record_use(who);
        }
    }

    fn denied(&self, peer: &RemotePeer, path: &str, code: ErrorCode, why: &str) -> Denial {
        let who = caller_name(peer);
        tracing::warn!(who, address = %peer.address, path, why, "a call was refused");
        let now = self.clock.now() / 1_000;
        let key = format!("{who} {path} {why}");
        let due = {
            let mut denials = lock(&self.denials);
            denials.retain(|_, at| *at + DENIAL_S > now);
            denials.len() < DENIALS && denials.insert(key, now).is_none()
        };
        let note = due.then(|| Box::new(audit_note(peer, AuditAction::Denied, path).with_outcome(why)));
        Denial { status: code.status(why), note }
    }

    /// Durably records an action that changes nothing in the store. No data may leave unless this succeeds.
    pub(crate) async fn audit(&self, note: AuditNote) -> Result<(), Status> {
        let store = Arc::clone(&self.store);
        let written = tokio::task::spawn_blocking(move || {
            audited::audit(&store, note).map_err(|error| error.to_string())
        })
        .await;
        written.map_err(|error| error.to_string()).flatten().map_err(|error| {
            tracing::error!(error, "a request is refused, because the audit log cannot be written");
            ErrorCode::Store.status(format!("refused, because the audit log cannot be written: {error}"))
        })
    }

    /// Records a refusal, which stands even if the store fails. Call on a blocking thread.
    pub(crate) fn audit_refusal(&self, note: &AuditNote) {
        if let Err(error) = audited::audit(&self.store, note.clone()) {
            tracing::error!(%error, ?note, "a refusal cannot be written to the audit log");
        }
    }

    /// Logs a warning about an unauthenticated connection, with rate limiting.
    pub(crate) fn warn_rate_limited(&self, what: &str) {
        let now = self.clock.now();
        let mut complaints = lock(&self.complaints);
        if complaints.0 > 0 && now < complaints.0 + COMPLAINT_MS {
            complaints.1 += 1;
            return;
        }
        let more = std::mem::take(&mut complaints.1);
        complaints.0 = now.max(1);
        tracing::warn!(more, "{what}");
    }

    /// Renews the coordinator's certificate before it expires, until `stop` is cancelled.
    pub(crate) async fn renew_periodically(self: Arc<Self>, health: Health, stop: CancellationToken) {
        let Some(closed) = &self.closed else { return };
        let lifetime = Duration::from_secs(closed.settings.certificate_s);
        let pause = (lifetime / 20).clamp(RENEWAL_CHECK_MIN, RENEWAL_CHECK);
        let mut issued = Clock::wall_s();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
            let now = Clock::wall_s();
            if now >= closed.authority.until() {
                health.report_failure(
                    crate::system::health::HealthComponent::Certificate,
                    "the certificate authority has expired; make a new one with `starling ca init`",
                );
                continue;
            }
            // Also renew if `now` precedes `issued`: a certificate issued by a clock that ran ahead is not
            // valid yet.
            if now >= issued && now < closed.renewal_due(issued) {
                // Clear an earlier failure from when the clock showed a time after the CA's expiry.
                health.report_healthy(crate::system::health::HealthComponent::Certificate);
                continue;
            }
            match closed.renew_own(now) {
                Ok(()) => {
                    tracing::info!("the coordinator's certificate was renewed");
                    health.report_healthy(crate::system::health::HealthComponent::Certificate);
                    issued = now;
                }
                Err(error) => {
                    health.report_failure(crate::system::health::HealthComponent::Certificate, &error);
                }
            }
        }
    }
}

impl TlsState {
    fn open(settings: TlsConfig, store: &Store, now: u64) -> Result<Self, String> {
        let authority = CertificateAuthority::load(&settings.authority).map_err(|error| error.to_string())?;
        if now < authority.since() {
            tracing::warn!(
                clock = page::table::instant(now),
                "this machine's clock shows a time before the certificate authority was made: no certificates \
                 are issued until it is set"
            );
        }
        let own = issue_server_certificate(&authority, &settings, now)?;
        let current = CurrentCertificate::new(&own).map_err(|error| error.to_string())?;
        let acceptor = identity::server(Arc::clone(&current), authority.certificate())
            .map_err(|error| error.to_string())?;
        let revoked = RwLock::new(store.access().revoked().map_err(|error| error.to_string())?);
        let enrolments = Mutex::new(enrol::EnrolmentLimiter::full(settings.enrolments_per_minute));
        let lineage = StoreLineage::read(store).map_err(|error| error.to_string())?;
        Ok(Self { authority, current, acceptor, settings, lineage, revoked, enrolments })
    }

    /// Returns the renewal time of the coordinator's certificate, two thirds into its lifetime.
    fn renewal_due(&self, issued: u64) -> u64 {
        issued + self.settings.certificate_s * 2 / 3
    }

    fn renew_own(&self, now: u64) -> Result<(), String> {
        let own = issue_server_certificate(&self.authority, &self.settings, now)?;
        self.current.replace(&own).map_err(|error| error.to_string())
    }

    fn revoked_until(&self, holder: &CertificateSubject) -> Option<u64> {
        self.revoked.read().unwrap_or_else(PoisonError::into_inner).get(holder).copied()
    }

    /// Applies a revocation that the store has committed.
    fn set_revoked(&self, holder: &CertificateSubject, until: u64) {
        self.revoked.write().unwrap_or_else(PoisonError::into_inner).insert(holder.clone(), until);
    }

    /// Checks that a certificate is not expired, revoked or from a lost store. The handshake has already verified its
    /// signature.
    fn valid(&self, identity: &Identity, now: u64) -> Result<(), Status> {
        if identity.not_after <= now {
            return Err(unauthenticated(&IdentityError::Expired(identity.to_string())));
        }
        let holder = CertificateSubject { role: identity.role, name: identity.name.clone() };
        if self.is_revoked(&holder, identity.issued, now) {
            return Err(unauthenticated(&IdentityError::Revoked(identity.to_string())));
        }
        if lost_store::is_from_lost_store(identity, &self.lineage, self.settings.certificate_s) {
            return Err(lost_store::refusal(identity));
        }
        Ok(())
    }
}

/// Issues a certificate for a standby, which has no access to the store.
#[cfg(feature = "connectors")]
pub(crate) fn standby_tls(settings: &TlsConfig) -> Result<Arc<rustls::ServerConfig>, String> {
    let authority = CertificateAuthority::load(&settings.authority).map_err(|error| error.to_string())?;
    let current = CurrentCertificate::new(&issue_server_certificate(&authority, settings, Clock::wall_s())?);
    current
        .and_then(|current| identity::server(current, authority.certificate()))
        .map_err(|error| error.to_string())
}

fn issue_server_certificate(
    authority: &CertificateAuthority,
    settings: &TlsConfig,
    now: u64,
) -> Result<IdentityBundle, String> {
    let validity = if now < authority.since() {
        // The clock is not set. Use the CA's whole lifetime, so that workers can connect in the meantime.
        ValidityPeriod { from: authority.since(), until: authority.until() }
    } else {
        ValidityPeriod::lasting(now, settings.certificate_s)
    };
    IdentityBundle::issue(authority, Role::Coordinator, "coordinator", &settings.hosts, validity)
        .map_err(|error| error.to_string())
}

/// Checks that a peer may act as this worker.
pub(crate) fn check_acts_for(peer: &RemotePeer, worker: &str) -> Result<(), String> {
    match &peer.identity {
        None => Ok(()),
        Some(identity) if identity.role == Role::Worker && identity.name == worker => Ok(()),
        Some(identity) if identity.role == Role::Relay => check_behind_relay(&identity.name, worker),
        Some(identity) => {
            Err(format!("the certificate is for {identity}, the message for worker `{worker}`"))
        }
    }
}

/// Checks that a worker's name places it behind this relay.
pub(crate) fn check_behind_relay(relay: &str, worker: &str) -> Result<(), String> {
    if worker.strip_prefix(relay).is_some_and(|rest| rest.starts_with('.')) {
        return Ok(());
    }
    Err(format!("names of workers behind relay `{relay}` begin with `{relay}.`; this one is `{worker}`"))
}

/// Returns a caller's name for the audit log.
pub(crate) fn caller_name(peer: &RemotePeer) -> String {
    let subject = peer.identity.as_deref().map(Identity::subject);
    subject.map_or_else(|| "?".to_owned(), |(role, name)| format!("{role} {name}"))
}

/// Creates an audit note for a caller's action.
pub(crate) fn audit_note(peer: &RemotePeer, action: AuditAction, subject: impl Into<String>) -> AuditNote {
    AuditNote {
        who: caller_name(peer),
        address: peer.address.to_string(),
        action,
        subject: subject.into(),
        outcome: "ok".into(),
    }
}

impl From<StoreError> for Status {
    fn from(error: StoreError) -> Self {
        ErrorCode::Store.status(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_may_act_only_for_names_under_its_prefix() {
        let is_its = |worker| check_behind_relay("north", worker).is_ok();
        assert!(is_its("north.ward-1") && is_its("north.east.1"));
        assert!(["north", "northern.1", "south.1", ""].iter().all(|worker| !is_its(worker)));
    }
}
