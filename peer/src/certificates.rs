//! What a peer knows about its callers' certificates, across runs.

use super::log_limiter::LogLimiter;
use identity::{Identity, IdentityError, RevocationList, Role, SharedRevocations};
use platform::sync::lock;
use rustls::pki_types::CertificateDer;
use std::{collections::BTreeMap, sync::Mutex};

pub(crate) struct PeerCertificates {
    pub(crate) refusals: LogLimiter,
    pub(crate) revoked: SharedRevocations,
    /// Certificate of the authority that signs lists of revoked certificates.
    authority: CertificateDer<'static>,
    /// Issue time of the newest certificate that each peer has presented, by name.
    issued: Mutex<BTreeMap<String, u64>>,
}

impl PeerCertificates {
    pub(crate) fn new(authority: CertificateDer<'static>, revoked: SharedRevocations) -> Self {
        Self { refusals: LogLimiter::default(), revoked, authority, issued: Mutex::default() }
    }

    /// Verifies and applies a revocation list. Returns false if it is not newer than the current one.
    pub(crate) fn apply_revocations(&self, text: &str) -> Result<bool, IdentityError> {
        Ok(self.revoked.take(RevocationList::read(text, &self.authority)?))
    }

    /// Returns why a valid list would undo a revocation or have no effect, as after the loss of the authority's copy.
    pub(crate) fn conflict_with(&self, text: &str) -> Option<String> {
        let (new, known) = (RevocationList::read(text, &self.authority).ok()?, self.revoked.list());
        let omitted: Vec<_> =
            known.names(Role::Peer).filter(|name| new.until(Role::Peer, name).is_none()).collect();
        if !omitted.is_empty() {
            return Some(format!(
                "the list omits the earlier revocation of {}, so `revoked.txt` was lost; revoke each of them again without \
                 --notify, and then repeat this command",
                omitted.join(", ")
            ));
        }
        let adds_a_name = new.names(Role::Peer).any(|name| known.until(Role::Peer, name).is_none());
        (adds_a_name && new.number() <= known.number()).then(|| {
            format!(
                "this peer has list number {}; repeat this command until its list has a higher one",
                known.number()
            )
        })
    }

    pub(crate) fn record_certificate(&self, who: &Identity) {
        let mut issued = lock(&self.issued);
        match issued.get_mut(&who.name) {
            Some(at) => *at = who.issued.max(*at),
            None => drop(issued.insert(who.name.clone(), who.issued)),
        }
    }

    /// Returns whether the named peer's certificate is revoked and no newer one has been seen.
    pub(crate) fn is_revoked(&self, name: &str) -> bool {
        let Some(until) = self.revoked.list().until(Role::Peer, name) else { return false };
        let issued = lock(&self.issued);
        issued.get(name).is_none_or(|at| *at <= until)
    }
}
