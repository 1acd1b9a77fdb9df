//! Refuses the certificates that a lost store enrolled, because its revocations were lost with it.

use super::enrol::MAX_CLOCK_SKEW_S;
use crate::store::loss::StoreLineage;
use causes::Code;
use identity::{CertificateOrigin, Identity, Role};
use proto::{cause::with_code, v1::ErrorCode};
use tonic::Status;

/// Returns whether another store enrolled a certificate, and no operator has confirmed its loss since. `certificate_s` is
/// the lifetime of enrolled certificates.
pub(super) fn is_from_lost_store(identity: &Identity, store: &StoreLineage, certificate_s: u64) -> bool {
    let is_foreign = match CertificateOrigin::from_serial(&identity.serial, store.id) {
        CertificateOrigin::ThisStore | CertificateOrigin::ByHand => false,
        CertificateOrigin::OtherStore => true,
        CertificateOrigin::Unmarked => {
            // `starling ca` issues only these roles, and it has its own lifetime.
            let may_be_by_hand = matches!(identity.role, Role::Operator | Role::Observer | Role::Peer)
                && identity.not_after.saturating_sub(identity.issued) != certificate_s;
            !may_be_by_hand && store.created.is_some_and(|created| identity.issued < created)
        }
    };
    is_foreign && store.loss_confirmed.is_none_or(|confirmed| identity.issued > confirmed + MAX_CLOCK_SKEW_S)
}

/// The refusal is not `Unauthenticated`, so that workers of every release keep trying.
pub(super) fn refusal(identity: &Identity) -> Status {
    let text = format!(
        "the certificate of {identity} was enrolled by another store, so this server cannot know whether it was revoked. Its \
         operator must check `data_dir` or [store], and restore a backup. If the store is lost, repeat its revocations, stop \
         the server and run `starling store confirm loss --config FILE`"
    );
    with_code(ErrorCode::Forbidden.status(text), Code::CertificateFromLostStore)
}

#[cfg(test)]
mod tests {
    use super::*;
    use identity::SerialNumberHex;

    const LIFETIME: u64 = 3_000;
    const STORE: StoreLineage = StoreLineage { id: 0, created: Some(1_000), loss_confirmed: None };

    fn certificate(role: Role, serial_start: &str, issued: u64, lifetime: u64) -> Identity {
        let serial = SerialNumberHex(format!("{serial_start:0<32}"));
        Identity { role, name: "n".into(), serial, issued, not_after: issued + lifetime }
    }

    #[test]
    fn certificates_of_earlier_releases_are_judged_by_age_role_and_lifetime() {
        for (role, issued, lifetime, is_refused) in [
            (Role::Worker, 999, 50, true),
            (Role::Relay, 999, LIFETIME, true),
            (Role::Worker, 1_000, LIFETIME, false),
            (Role::Operator, 999, LIFETIME, true),
            (Role::Operator, 999, 10 * LIFETIME, false),
        ] {
            let identity = certificate(role, "4", issued, lifetime);
            assert_eq!(is_from_lost_store(&identity, &STORE, LIFETIME), is_refused, "{identity:?}");
            assert!(!is_from_lost_store(&identity, &StoreLineage { created: None, ..STORE }, LIFETIME));
        }
    }

    #[test]
    fn a_confirmation_does_not_cover_a_later_store() {
        let store = StoreLineage { loss_confirmed: Some(2_000), ..STORE };
        let is_refused =
            |issued| is_from_lost_store(&certificate(Role::Worker, "1e57a1ff", issued, 50), &store, LIFETIME);
        assert_eq!([500, 2_000, 3_000].map(is_refused), [false, false, true]);
    }
}
