//! Access control: the coordinator's certificate authority, the authorisation of each call, and the
//! management of tokens, certificates and revocations.
//!
//! Without a certificate authority, the coordinator serves plaintext. Callers then cannot be identified, and
//! every call is allowed.

pub mod audit;
mod connections;
mod enrol;
mod layer;
mod rpc;

pub(crate) use connections::{ConnectionSlot, Connections};
pub(crate) use layer::AccessLayer;

use crate::{
    Clock,
    config::{Config, Tls},
    health::Health,
    store::{Holder, Store, StoreError},
    transport::Peer,
};
use audit::{Action, Note};
use identity::{Authority, Bundle, Current, Identity, IdentityError, Role, Validity};
use proto::v1::ErrorCode;
use rpc::Allowed;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, atomic::AtomicU64},
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tonic::Status;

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
pub(crate) struct Closed {
    authority: Authority,
    current: Arc<Current>,
    acceptor: Arc<rustls::ServerConfig>,
    settings: Tls,
    revoked: RwLock<BTreeMap<Holder, u64>>,
    enrolments: Mutex<enrol::Bucket>,
}

/// The access control state of one coordinator.
#[derive(Debug)]
pub(crate) struct Access {
    closed: Option<Closed>,
    /// Whether this is a relay, whose runs are controlled at the upstream coordinator.
    pub(crate) is_relay: bool,
    store: Arc<Store>,
    clock: Clock,
    connections: Connections,
    denials: Mutex<BTreeMap<String, u64>>,
    complaints: Mutex<(u64, u64)>,
    enrolments_refused: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Access {
    /// Sets up access control. With TLS, this also issues the coordinator's certificate.
    pub(crate) fn open(config: &Config, store: Arc<Store>, clock: Clock) -> Result<Self, String> {
        let closed = match &config.tls {
            None => None,
            Some(tls) => Some(Closed::open(tls.clone(), &store, Clock::wall_s())?),
        };
        Ok(Self {
            closed,
            is_relay: false,
            store,
            clock,
            connections: Connections::new(config.connections_max),
            denials: Mutex::default(),
            complaints: Mutex::default(),
            enrolments_refused: AtomicU64::new(0),
        })
    }

    pub(crate) fn connections(&self) -> &Connections {
        &self.connections
    }

    /// Returns whether the coordinator serves plaintext and allows every call.
    pub(crate) fn is_open(&self) -> bool {
        self.closed.is_none()
    }

    pub(crate) fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        self.closed.as_ref().map(|closed| Arc::clone(&closed.acceptor))
    }

    fn closed(&self) -> Result<&Closed, Status> {
        self.closed.as_ref().ok_or_else(|| {
            let why =
                "this coordinator serves plaintext and has no certificate authority; see `starling ca init`";
            ErrorCode::State.status(why)
        })
    }

    /// Authorises a call, or returns the reason for denying it.
    pub(crate) fn admit(&self, peer: &Peer, path: &str) -> Result<(), Status> {
        if self.is_relay && path.starts_with("/starling.v1.Operator/") {
            let why = "this is a relay: manage runs and workers at its upstream coordinator";
            return Err(ErrorCode::State.status(why));
        }
        let Some(closed) = &self.closed else { return Ok(()) };
        let allowed = rpc::allowed(path);
        if allowed == Some(Allowed::All) {
            return Ok(());
        }
        let Some(identity) = &peer.identity else {
            let why = "this call needs a certificate; ask an operator for a join token";
            return Err(self.denied(peer, path, ErrorCode::Unauthenticated, why));
        };
        if let Err(why) = closed.valid(identity, Clock::wall_s()) {
            return Err(self.denied(peer, path, ErrorCode::Unauthenticated, &why.to_string()));
        }
        let forbidden = |why: &str| Err(self.denied(peer, path, ErrorCode::Forbidden, why));
        match allowed {
            Some(Allowed::All | Allowed::Known) => Ok(()),
            Some(Allowed::Roles(roles)) if roles.contains(&identity.role) => Ok(()),
            Some(Allowed::Roles(roles)) => {
                let roles: Vec<&str> = roles.iter().map(|role| role.label()).collect();
                forbidden(&format!("{identity} may not do this; it is for: {}", roles.join(", ")))
            }
            None => forbidden(&format!("nothing is served at `{path}`")),
        }
    }

    /// Checks that a caller has read-only access or more.
    pub(crate) fn may_read(&self, who: Option<&Identity>) -> Result<(), IdentityError> {
        let Some(closed) = &self.closed else { return Ok(()) };
        let who = who.ok_or(IdentityError::NoReader)?;
        closed.valid(who, Clock::wall_s())?;
        if matches!(who.role, Role::Operator | Role::Observer) {
            return Ok(());
        }
        Err(IdentityError::NotForReading(who.to_string()))
    }

    fn denied(&self, peer: &Peer, path: &str, code: ErrorCode, why: &str) -> Status {
        let who = who(peer);
        tracing::warn!(who, address = %peer.address, path, why, "a call was refused");
        let now = self.clock.now() / 1_000;
        let key = format!("{who} {path} {why}");
        let due = {
            let mut denials = lock(&self.denials);
            denials.retain(|_, at| *at + DENIAL_S > now);
            denials.len() < DENIALS && denials.insert(key, now).is_none()
        };
        if due {
            self.note(noted(peer, Action::Denied, path).with_outcome(why));
        }
        code.status(why)
    }

    /// Writes an audit entry in the background.
    pub(crate) fn note(&self, note: Note) {
        let store = Arc::clone(&self.store);
        let time_ms = Clock::unix_ms();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = store.access().note(note, time_ms) {
                tracing::error!(%error, "the audit log could not be written");
            }
        });
    }

    /// Logs a warning about an unauthenticated connection, with rate limiting.
    pub(crate) fn complain(&self, what: &str) {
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
    pub(crate) async fn keep_current(self: Arc<Self>, health: Health, stop: CancellationToken) {
        let Some(closed) = &self.closed else { return };
        let life = Duration::from_secs(closed.settings.certificate_s);
        let pause = (life / 20).clamp(RENEWAL_CHECK_MIN, RENEWAL_CHECK);
        let mut issued = Clock::wall_s();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
            let now = Clock::wall_s();
            if now >= closed.authority.until() {
                health.failed(
                    crate::health::Component::Certificate,
                    "the certificate authority has expired; make a new one with `starling ca init`",
                );
                continue;
            }
            // Also renew if `now` precedes `issued`: a certificate issued by a clock that ran ahead is not
            // valid yet.
            if now >= issued && now < closed.renewal_due(issued) {
                // Clear an earlier failure from when the clock showed a time after the CA's expiry.
                health.works(crate::health::Component::Certificate);
                continue;
            }
            match closed.renew_own(now) {
                Ok(()) => {
                    tracing::info!("the coordinator's certificate was renewed");
                    health.works(crate::health::Component::Certificate);
                    issued = now;
                }
                Err(error) => health.failed(crate::health::Component::Certificate, &error),
            }
        }
    }
}

impl Closed {
    fn open(settings: Tls, store: &Store, now: u64) -> Result<Self, String> {
        let authority = Authority::load(&settings.authority).map_err(|error| error.to_string())?;
        if now < authority.since() {
            tracing::warn!(
                clock = page::table::instant(now),
                "this machine's clock shows a time before the certificate authority was made: no certificates \
                 are issued until it is set"
            );
        }
        let own = own(&authority, &settings, now)?;
        let current = Current::new(&own).map_err(|error| error.to_string())?;
        let acceptor = identity::server(Arc::clone(&current), authority.certificate())
            .map_err(|error| error.to_string())?;
        let revoked = RwLock::new(store.access().revoked().map_err(|error| error.to_string())?);
        let enrolments = Mutex::new(enrol::Bucket::full(settings.enrolments_per_minute));
        Ok(Self { authority, current, acceptor, settings, revoked, enrolments })
    }

    /// Returns the renewal time of the coordinator's certificate, two thirds into its lifetime.
    fn renewal_due(&self, issued: u64) -> u64 {
        issued + self.settings.certificate_s * 2 / 3
    }

    fn renew_own(&self, now: u64) -> Result<(), String> {
        let own = own(&self.authority, &self.settings, now)?;
        self.current.replace(&own).map_err(|error| error.to_string())
    }

    fn revoked_until(&self, holder: &Holder) -> Option<u64> {
        self.revoked.read().unwrap_or_else(PoisonError::into_inner).get(holder).copied()
    }

    /// Checks that a certificate is neither expired nor revoked. The handshake has already verified its
    /// signature.
    fn valid(&self, identity: &Identity, now: u64) -> Result<(), IdentityError> {
        if identity.not_after <= now {
            return Err(IdentityError::Expired(identity.to_string()));
        }
        let holder = Holder { role: identity.role, name: identity.name.clone() };
        if self.is_revoked(&holder, identity.issued, now) {
            return Err(IdentityError::Revoked(identity.to_string()));
        }
        Ok(())
    }
}

fn own(authority: &Authority, settings: &Tls, now: u64) -> Result<Bundle, String> {
    let validity = if now < authority.since() {
        // The clock is not set. Use the CA's whole lifetime, so that workers can connect in the meantime.
        Validity { from: authority.since(), until: authority.until() }
    } else {
        Validity::lasting(now, settings.certificate_s)
    };
    Bundle::issue(authority, Role::Coordinator, "coordinator", &settings.hosts, validity)
        .map_err(|error| error.to_string())
}

/// Checks that a peer may act as this worker.
pub(crate) fn speaks_for(peer: &Peer, worker: &str) -> Result<(), String> {
    match &peer.identity {
        None => Ok(()),
        Some(identity) if identity.role == Role::Worker && identity.name == worker => Ok(()),
        Some(identity) if identity.role == Role::Relay => of_region(&identity.name, worker),
        Some(identity) => {
            Err(format!("the certificate is for {identity}, the message for worker `{worker}`"))
        }
    }
}

/// Checks that a worker's name places it behind this relay.
pub(crate) fn of_region(relay: &str, worker: &str) -> Result<(), String> {
    if worker.strip_prefix(relay).is_some_and(|rest| rest.starts_with('.')) {
        return Ok(());
    }
    Err(format!("names of workers behind relay `{relay}` begin with `{relay}.`; this one is `{worker}`"))
}

/// Returns a caller's name for the audit log.
pub(crate) fn who(peer: &Peer) -> String {
    peer.identity
        .as_ref()
        .map_or_else(|| "?".to_owned(), |identity| format!("{} {}", identity.role, identity.name))
}

/// Creates an audit note for a caller's action.
pub(crate) fn noted(peer: &Peer, action: Action, subject: impl Into<String>) -> Note {
    Note {
        who: who(peer),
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
    fn a_relay_speaks_for_names_below_its_own() {
        let is_its = |worker| of_region("north", worker).is_ok();
        assert!(is_its("north.ward-1") && is_its("north.east.1"));
        assert!(["north", "northern.1", "south.1", ""].iter().all(|worker| !is_its(worker)));
    }
}
