//! Trust without a certificate authority: a list pins each member's certificate by its fingerprint.
//!
//! A pin covers the whole certificate, so a member cannot change its name, its role or its expiry time, and cannot
//! issue a certificate that others accept.

use crate::{
    CurrentCertificate, Fingerprint, Identity, IdentityError, RevocableStream, Role, clock_skew::signatures,
    tls,
};
use rustls::{
    ClientConfig, DistinguishedName, Error, OtherError, ServerConfig,
    client::danger::{ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use std::sync::Arc;
use tokio::sync::watch;

/// The certificates that a process accepts, each with its holder's role and name. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct PinnedCertificates(watch::Sender<Vec<(Role, String, Fingerprint)>>);

#[derive(Debug, thiserror::Error)]
#[error("no [[member]] entry lists {0} with the fingerprint {1}; give all sites the same members file")]
struct NotPinned(Identity, Fingerprint);

fn rejection(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Other(OtherError(Arc::new(error)))
}

impl PinnedCertificates {
    /// Replaces the list. A holder may have several certificates while it changes its key.
    pub fn replace(&self, pins: Vec<(Role, String, Fingerprint)>) {
        self.0.send_replace(pins);
    }

    /// Returns whether the list has this fingerprint for this holder.
    pub fn contains(&self, who: &Identity, fingerprint: Fingerprint) -> bool {
        self.0.borrow().contains(&(who.role, who.name.clone(), fingerprint))
    }

    /// Builds the configuration of a server that accepts only pinned clients.
    ///
    /// # Errors
    /// Fails if rustls rejects the settings.
    pub fn server(&self, current: Arc<CurrentCertificate>) -> Result<Arc<ServerConfig>, IdentityError> {
        tls::server_with_verifier(current, Arc::new(self.clone()))
    }

    /// Builds the configuration of a client that accepts only pinned peers.
    ///
    /// # Errors
    /// Fails if rustls rejects the settings.
    pub fn client(&self, current: Arc<CurrentCertificate>) -> Result<Arc<ClientConfig>, IdentityError> {
        tls::client_with_verifier(current, Arc::new(self.clone()))
    }

    /// Wraps a connection so that it fails once any current certificate of `who` is removed. A holder whose own
    /// certificate is still listed can reconnect.
    pub fn guard<S>(&self, io: S, who: &Identity) -> RevocableStream<S> {
        let list = self.0.clone();
        let mut held = list.borrow().clone();
        held.retain(|(role, name, _)| *role == who.role && *name == who.name);
        RevocableStream::until(io, async move {
            let mut changes = list.subscribe();
            let _ =
                changes.wait_for(|pins| held.is_empty() || held.iter().any(|pin| !pins.contains(pin))).await;
        })
    }

    fn verify(&self, certificate: &CertificateDer<'_>, now: UnixTime) -> Result<Identity, Error> {
        let who = Identity::from_certificate(certificate).map_err(rejection)?;
        let fingerprint = Fingerprint::from_certificate(certificate);
        if !self.contains(&who, fingerprint) {
            return Err(rejection(NotPinned(who, fingerprint)));
        }
        if now.as_secs() > who.not_after {
            return Err(rejection(IdentityError::Expired(who.to_string())));
        }
        Ok(who)
    }
}

impl ClientCertVerifier for PinnedCertificates {
    /// As with an authority, the server decides what a client without a certificate may do.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(end_entity, now).map(|_| ClientCertVerified::assertion())
    }

    signatures!();
}

impl ServerCertVerifier for PinnedCertificates {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let who = self.verify(end_entity, now)?;
        if who.role != Role::Peer {
            return Err(Error::General(format!("{who} is not a peer")));
        }
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IdentityBundle, PEER_HOST, ValidityPeriod};
    use std::time::Duration;

    fn bundle(role: Role, name: &str) -> IdentityBundle {
        IdentityBundle::self_issued(role, name, ValidityPeriod::lasting(1_000, 1_000)).unwrap()
    }

    /// Returns whether `shown` is accepted as a client and as a server at the time `now`.
    fn accepts(pin: (Role, String, Fingerprint), shown: &IdentityBundle, now: u64) -> [bool; 2] {
        let pins = PinnedCertificates::default();
        pins.replace(vec![pin]);
        let certificate = shown.certified().unwrap().cert[0].clone();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
        [
            pins.verify_client_cert(&certificate, &[], now).is_ok(),
            pins.verify_server_cert(&certificate, &[], &PEER_HOST.try_into().unwrap(), &[], now).is_ok(),
        ]
    }

    #[test]
    fn a_pin_fixes_the_key_the_name_the_role_and_the_expiry() {
        let pin = |role, bundle: &IdentityBundle| (role, "a".to_owned(), bundle.fingerprint());
        let (a, b, operator) =
            (bundle(Role::Peer, "a"), bundle(Role::Peer, "b"), bundle(Role::Operator, "a"));
        assert_eq!(accepts(pin(Role::Peer, &a), &a, 1_500), [true, true]);
        assert_eq!(accepts(pin(Role::Peer, &a), &a, 2_001), [false, false]);
        assert_eq!(accepts(pin(Role::Peer, &a), &bundle(Role::Peer, "a"), 1_500), [false, false]);
        assert_eq!(accepts(pin(Role::Peer, &b), &b, 1_500), [false, false]);
        assert_eq!(accepts(pin(Role::Peer, &operator), &operator, 1_500), [false, false]);
        assert_eq!(accepts(pin(Role::Operator, &operator), &operator, 1_500), [true, false]);
    }
}
