//! Records each certificate at its first use. `starling ca` issues certificates without the coordinator, so enrolments
//! alone do not show who has access.

use super::AccessControl;
use crate::{Clock, store::StoreError};
use identity::{Identity, SerialNumberHex};
use platform::sync::lock;
use std::collections::{BTreeMap, BTreeSet};

/// The certificates that callers have presented since the start.
#[derive(Debug, Default)]
pub(super) struct UsedCertificates {
    /// Those that the store knows, by expiry time.
    stored: BTreeSet<(u64, SerialNumberHex)>,
    /// Those that could not be stored yet.
    unstored: BTreeMap<SerialNumberHex, Identity>,
}

impl AccessControl {
    /// Returns whether a valid certificate still needs [`Self::record_use`].
    pub(super) fn is_unrecorded(&self, identity: &Identity) -> bool {
        let is_stored = lock(&self.used).stored.contains(&(identity.not_after, identity.serial.clone()));
        !is_stored && self.closed.as_ref().is_some_and(|tls| tls.valid(identity, Clock::wall_s()).is_ok())
    }

    /// Stores a certificate. A failure does not deny the call, because an operator must be able to inspect a failing
    /// coordinator. The certificate's next use tries again.
    pub(super) fn record_use(&self, identity: &Identity) {
        let recorded = self.store.access().record_certificate(identity);
        let mut used = lock(&self.used);
        if let Err(error) = recorded {
            if used.unstored.insert(identity.serial.clone(), identity.clone()).is_none() {
                tracing::error!(%identity, %error, "the use of a certificate cannot be recorded yet");
            }
            return;
        }
        used.unstored.remove(&identity.serial);
        used.stored.insert((identity.not_after, identity.serial.clone()));
        while used.stored.first().is_some_and(|(expiry, _)| *expiry < Clock::wall_s()) {
            used.stored.pop_first();
        }
    }

    /// Returns the certificates that were replaced, or used without an enrolment, by serial number.
    pub(super) fn used_certificates(&self) -> Result<BTreeMap<SerialNumberHex, Identity>, StoreError> {
        let mut used = lock(&self.used).unstored.clone();
        let stored = self.store.access().recorded_certificates()?;
        used.extend(stored.into_iter().map(|identity| (identity.serial.clone(), identity)));
        Ok(used)
    }
}
