//! The settings in which all coordinators of a store must agree, because a takeover would otherwise change them unnoticed.

use crate::{
    Settings,
    store::{StoreError, encode, misconfigured},
};
use identity::CertificateAuthority;

const KEYS: [&str; 2] = ["`tls.authority`", "`[budgets]`"];

/// A digest for each of [`KEYS`]. It is empty for a migration, which serves no clients.
#[derive(Default)]
pub(super) struct CommonSettings(pub(super) Vec<String>);

impl CommonSettings {
    pub(super) fn new(config: &Settings) -> Result<Self, StoreError> {
        let authority = config.tls.as_ref().map(|tls| CertificateAuthority::load(&tls.authority));
        let authority = authority.transpose().map_err(misconfigured)?;
        Ok(Self(vec![
            authority.map(|authority| authority.fingerprint().to_string()).unwrap_or_default(),
            blake3::hash(&encode(config.added_keys().budgets())).to_string(),
        ]))
    }

    /// Returns a key that differs from the settings in the lease row.
    pub(super) fn difference(&self, lease: &tokio_postgres::Row) -> Option<&'static str> {
        let stored = lease.get::<_, Option<Vec<String>>>("settings")?;
        self.0.iter().zip(&stored).zip(KEYS).find_map(|((own, stored), key)| (own != stored).then_some(key))
    }

    pub(super) fn check(&self, lease: &tokio_postgres::Row) -> Result<(), StoreError> {
        self.difference(lease).map_or(Ok(()), |key| {
            Err(misconfigured(format!(
                "{key} differs from the leader's; copy it from that coordinator, or to change it, stop all coordinators and \
                 wait `lease_s` seconds"
            )))
        })
    }
}
