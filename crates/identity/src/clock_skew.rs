//! Accepts certificates that are not valid yet, to tolerate wrong clocks.
//!
//! A machine without a clock battery boots in 1970, and a bad time server can send one to 2040. A certificate
//! issued by a fast clock, or checked by a slow one, would be rejected as not yet valid, and its holder could
//! not even renew it. Presenting a properly signed certificate early gives an attacker nothing, so only the
//! expiry time is enforced.

use crate::{Identity, dial::mark_foreign};
use rustls::{
    DistinguishedName, Error,
    client::danger::{ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use std::{sync::Arc, time::Duration};

/// Implements a verifier's signature methods, for TLS 1.3 only.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &rustls::pki_types::CertificateDer<'_>,
            _: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            Err(rustls::Error::General("TLS 1.2 is not supported".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = crate::tls::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, certificate, signed, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            crate::tls::provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

pub(crate) use signatures;

/// Returns the time at which to validate a certificate: `now`, or its time of issue if that is later.
pub(crate) fn verification_time(certificate: &CertificateDer<'_>, now: UnixTime) -> UnixTime {
    // A certificate without an identity is rejected elsewhere.
    let issued = Identity::from_certificate(certificate).map_or(0, |identity| identity.issued);
    if issued > now.as_secs() { UnixTime::since_unix_epoch(Duration::from_secs(issued)) } else { now }
}

/// Wraps a verifier and calls it with the time from [`verification_time`].
#[derive(Debug)]
pub(crate) struct SkewTolerantVerifier<V: ?Sized>(pub(crate) Arc<V>);

impl ClientCertVerifier for SkewTolerantVerifier<dyn ClientCertVerifier> {
    fn offer_client_auth(&self) -> bool {
        self.0.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0.verify_client_cert(end_entity, intermediates, verification_time(end_entity, now))
    }

    signatures!();
}

impl<V: ServerCertVerifier> ServerCertVerifier for SkewTolerantVerifier<V> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let now = verification_time(end_entity, now);
        self.0
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
            .map_err(|error| mark_foreign(end_entity, error))
    }

    signatures!();
}
