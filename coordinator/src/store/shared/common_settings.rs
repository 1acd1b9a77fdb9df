//! The settings in which all coordinators of a store must agree, because a takeover would otherwise change them unnoticed.

use crate::{
    Config,
    store::{StoreError, encode, misconfigured},
};
use identity::CertificateAuthority;

const KEYS: [&str; 4] = ["`tls.authority`", "`[budgets]`", "`[oidc]`", "`dashboard.tls`"];
/// The index of the first key that concerns sign-in. Earlier releases store only the keys before it.
pub(super) const SIGN_IN: usize = 2;
/// The kind of the record with a copy of those digests. It outlasts a leader of an earlier release, which drops them.
pub(super) const SIGN_IN_KIND: &str = "sign-in";

/// A digest for each of [`KEYS`], or `None` if the key does not apply. A digest is empty if a kind of sign-in is off. The
/// list is empty for a migration, which serves no clients.
#[derive(Default)]
pub(super) struct CommonSettings(Vec<Option<String>>);

impl CommonSettings {
    pub(super) fn new(config: &Config) -> Result<Self, StoreError> {
        let authority = config.tls.as_ref().map(|tls| CertificateAuthority::load(&tls.authority));
        let authority = authority.transpose().map_err(misconfigured)?;
        let oidc = config.oidc.as_ref();
        // These keys decide who a person is. Clients and scopes may change one coordinator at a time.
        let people = oidc
            .map(|oidc| (&oidc.issuer, oidc.subject_claim.as_deref().unwrap_or("sub"), &oidc.groups_claim));
        Ok(Self(vec![
            Some(authority.map_or_default(|authority| authority.fingerprint().to_string())),
            Some(blake3::hash(&encode(&config.budgets)).to_string()),
            Some(people.map_or_default(|people| blake3::hash(&encode(&people)).to_string())),
            config.page.as_ref().map(|page| if page.tls { "required" } else { "" }.to_owned()),
        ]))
    }

    /// Returns the digests to store at a takeover, and a key that changes with it. A change is refused unless `may_change`.
    /// Sign-in may always be turned on. Turning it off needs a confirmation, because a standby that is restarted in a loop
    /// would otherwise do so as soon as the leader fails.
    pub(super) fn merge(
        &self,
        stored: &[String],
        may_change: bool,
    ) -> Result<(Vec<String>, Option<&'static str>), StoreError> {
        let (mut merged, mut changed) = (Vec::new(), None);
        for (index, (own, key)) in self.0.iter().zip(KEYS).enumerate() {
            let stored = stored.get(index).filter(|stored| index < SIGN_IN || !stored.is_empty());
            merged.push(own.as_ref().or(stored).cloned().unwrap_or_default());
            let Some(own) = own.as_ref().filter(|own| stored.is_some_and(|stored| stored != *own)) else {
                continue;
            };
            if index >= SIGN_IN && own.is_empty() {
                return Err(misconfigured(format!(
                    "{key} is missing, so a takeover would weaken the sign-in that the last leader required; copy it from that \
                     coordinator, or to remove it, stop all coordinators and run `starling store confirm sign-in --config FILE`"
                )));
            }
            if !may_change {
                return Err(misconfigured(format!(
                    "{key} differs from the leader's; copy it from that coordinator, or to change it, stop all coordinators and \
                     wait `lease_s` seconds"
                )));
            }
            changed.get_or_insert(key);
        }
        Ok((merged, changed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sign_in_can_be_added_at_any_time_but_is_never_removed_by_a_takeover() {
        let merge = |own: [Option<&str>; 2], stored: &[&str], may_change| {
            let own = [Some("a"), Some("b")].into_iter().chain(own).map(|digest| digest.map(str::to_owned));
            let stored: Vec<String> = ["a", "b"].iter().chain(stored).map(ToString::to_string).collect();
            let merged = CommonSettings(own.collect()).merge(&stored, may_change);
            merged
                .map(|(digests, changed)| (digests[SIGN_IN..].join(","), changed))
                .map_err(|error| error.to_string())
        };
        for stored in [&[][..], &["", ""]] {
            assert_eq!(merge([Some("x"), Some("required")], stored, false), Ok(("x,required".into(), None)));
        }
        assert_eq!(merge([Some(""), None], &["", "required"], false), Ok((",required".into(), None)));
        assert_eq!(merge([Some("y"), None], &["x", ""], true), Ok(("y,".into(), Some("`[oidc]`"))));
        assert!(merge([Some("y"), None], &["x", ""], false).unwrap_err().contains("`[oidc]` differs"));
        assert!(merge([Some(""), None], &["x", ""], true).unwrap_err().contains("`[oidc]` is missing"));
        assert!(
            merge([Some(""), Some("")], &["", "required"], true)
                .unwrap_err()
                .contains("`dashboard.tls` is missing")
        );
    }
}
