//! The federation's certificate authority, which issues all other certificates.

use crate::{
    bundle::{self, BundleError},
    name::{Identity, Role, member_name},
    revocation::RevocationList,
    serial,
    token::Fingerprint,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
    SigningKey,
};
use rustls::pki_types::CertificateDer;
use std::{net::IpAddr, path::Path};
use time::OffsetDateTime;

/// The host name in every peer's certificate. Peer addresses change and cannot be listed in a certificate, so
/// peers are authenticated by authority, role and name instead.
pub const PEER_HOST: &str = "peer.starling";

/// Seconds by which certificates are backdated to tolerate clock skew.
pub(crate) const SKEW_S: u64 = 300;

/// Why a certificate cannot be issued.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The signing request is malformed or its signature is invalid.
    #[error("the signing request is refused: {0}")]
    Request(String),
    /// The host name is not valid in a certificate.
    #[error("`{name}` is not a valid host name or IP address: {detail}")]
    Host {
        /// The name given.
        name: String,
        /// The reason it is invalid.
        detail: String,
    },
    /// The certificate library failed.
    #[error("the certificate cannot be created: {0}")]
    Make(String),
    /// The authority's certificate expires before the new certificate would become valid.
    #[error(
        "the authority's certificate expires too soon, at {0} (seconds since 1970); create a new one with \
         `starling ca init`"
    )]
    Expired(u64),
}

/// The validity period of a certificate, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValidityPeriod {
    /// Time of issue.
    pub from: u64,
    /// Time of expiry.
    pub until: u64,
}

impl ValidityPeriod {
    /// Returns the period that starts at `now` and lasts for `seconds`.
    pub fn lasting(now: u64, seconds: u64) -> Self {
        Self { from: now, until: now.saturating_add(seconds) }
    }
}

/// A certificate authority.
pub struct CertificateAuthority {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    /// The authority's name, as its certificate encodes it.
    subject: Vec<u8>,
    since: u64,
    until: u64,
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Authority({})", self.fingerprint())
    }
}

impl CertificateAuthority {
    /// Creates a self-signed authority with a new key.
    ///
    /// # Errors
    /// Fails if key generation or signing fails.
    pub fn create(name: &str, validity: ValidityPeriod) -> Result<Self, AuthorityError> {
        let key = generate_key().map_err(creation_error)?;
        let mut params = params(name, validity, None);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(creation_error)?.der().clone();
        Self::new(certificate, key).map_err(AuthorityError::Make)
    }

    fn new(certificate: CertificateDer<'static>, key: KeyPair) -> Result<Self, String> {
        use x509_parser::prelude::{FromDer, X509Certificate};
        let (_, parsed) = X509Certificate::from_der(&certificate).map_err(|error| error.to_string())?;
        if !parsed.is_ca() {
            return Err("the certificate is not an authority's".into());
        }
        if parsed.public_key().raw != key.subject_public_key_info() {
            return Err("the key does not belong to the certificate".into());
        }
        let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let since = seconds(parsed.validity().not_before);
        let until = seconds(parsed.validity().not_after);
        let subject = parsed.subject().as_raw().to_vec();
        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(|error| error.to_string())?;
        Ok(Self { certificate, issuer, subject, since, until })
    }

    /// Reads a file written by [`Self::save`].
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid. The error names the file.
    pub fn load(file: &Path) -> Result<Self, BundleError> {
        let (key, mut chain) = bundle::read(file)?;
        let wrong = |detail: String| BundleError::Content { file: file.to_owned(), detail };
        if chain.len() != 1 {
            return Err(wrong(format!("{} certificates, an authority has 1", chain.len())));
        }
        let key = KeyPair::from_pem(&key).map_err(|error| wrong(format!("the key: {error}")))?;
        Self::new(chain.remove(0), key).map_err(wrong)
    }

    /// Writes key and certificate into one file that only the owner may read. An existing file is
    /// never replaced.
    ///
    /// # Errors
    /// If the file exists or cannot be written.
    pub fn save(&self, file: &Path) -> Result<(), BundleError> {
        let text = self.issuer.key().serialize_pem() + &self.certificate_pem();
        bundle::create(file, &text)
    }

    /// Returns the authority's public certificate.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Returns the authority's public certificate in PEM.
    pub fn certificate_pem(&self) -> String {
        bundle::certificate_to_pem(&self.certificate)
    }

    /// Returns an issued certificate followed by the authority's, in PEM.
    pub fn chain_pem(&self, issued: &CertificateDer<'_>) -> String {
        bundle::certificate_to_pem(issued) + &self.certificate_pem()
    }

    /// Returns the authority's fingerprint, which is included in join tokens.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::from_certificate(&self.certificate)
    }

    /// Returns the start of the authority's validity, in seconds since 1970. A clock that shows an earlier
    /// time is wrong.
    pub fn since(&self) -> u64 {
        self.since
    }

    /// Returns the authority's expiry time, in seconds since 1970.
    pub fn until(&self) -> u64 {
        self.until
    }

    /// Issues a certificate for the key in a signing request. The rest of the request is ignored, and the
    /// caller chooses the role and name.
    ///
    /// # Errors
    /// Fails if the request is malformed or is not signed by its own key.
    pub fn sign(
        &self,
        request: &[u8],
        role: Role,
        name: &str,
        validity: ValidityPeriod,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        self.issue(&parse_request(request)?.public_key, role, name, &[], validity)
    }

    /// Returns a new signed list that also revokes this identity's certificates issued up to `until` (seconds
    /// since 1970).
    ///
    /// # Errors
    /// Fails if signing fails.
    pub fn revoke(
        &self,
        list: &RevocationList,
        role: Role,
        name: &str,
        until: u64,
    ) -> Result<RevocationList, AuthorityError> {
        let next = list.with(role, name, until);
        let signature = self.issuer.key().sign(next.body().as_bytes()).map_err(creation_error)?;
        Ok(next.signed(&signature))
    }

    /// Issues a certificate for a key and, for a server, its hosts.
    pub(crate) fn issue(
        &self,
        key: &impl PublicKeyData,
        role: Role,
        name: &str,
        hosts: &[String],
        validity: ValidityPeriod,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        self.certify(key, &self.holder_params(role, name, hosts, validity, None)?)
    }

    fn holder_params(
        &self,
        role: Role,
        name: &str,
        hosts: &[String],
        validity: ValidityPeriod,
        store: Option<u64>,
    ) -> Result<CertificateParams, AuthorityError> {
        if self.until <= validity.from {
            return Err(AuthorityError::Expired(self.until));
        }
        let until = validity.until.min(self.until);
        let mut params = params(name, ValidityPeriod { until, ..validity }, store);
        let uri = Identity::uri(role, name).try_into().map_err(creation_error)?;
        params.subject_alt_names.push(SanType::URI(uri));
        if role == Role::Peer {
            params.subject_alt_names.push(host_name(PEER_HOST)?);
        }
        for host in hosts {
            params.subject_alt_names.push(host_name(host)?);
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let serves = ExtendedKeyUsagePurpose::ServerAuth;
        let calls = ExtendedKeyUsagePurpose::ClientAuth;
        params.extended_key_usages = match role {
            _ if member_name(role, name).is_some() => vec![calls],
            Role::Coordinator => vec![serves],
            Role::Worker | Role::Operator | Role::Observer | Role::Relay => vec![calls],
            Role::Peer => vec![serves, calls],
        };
        params.use_authority_key_identifier_extension = true;
        Ok(params)
    }

    /// Signs a certificate whose issuer is this authority's name, byte for byte. rcgen keeps only one of a name's repeated
    /// parts, as in `DC=org, DC=example`, and no verifier would then find the authority.
    fn certify(
        &self,
        key: &impl PublicKeyData,
        params: &CertificateParams,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        /// The index of `issuer` in a `TBSCertificate` (RFC 5280, 4.1).
        const ISSUER: usize = 3;
        let signed = params.signed_by(key, &self.issuer).map_err(creation_error)?;
        let mut certificate = read_sequence(signed.der())?;
        let mut fields = read_sequence(&certificate[0])?;
        if fields[ISSUER] == self.subject {
            return Ok(signed.der().clone());
        }
        fields[ISSUER].clone_from(&self.subject);
        certificate[0] = write_sequence(&fields);
        let signature = self.issuer.key().sign(&certificate[0]).map_err(creation_error)?;
        certificate[2] =
            yasna::construct_der(|writer| writer.write_bitvec_bytes(&signature, signature.len() * 8));
        Ok(write_sequence(&certificate).into())
    }
}

/// Splits a DER sequence into its encoded items.
fn read_sequence(der: &[u8]) -> Result<Vec<Vec<u8>>, AuthorityError> {
    #[allow(
        clippy::redundant_closure_for_method_calls,
        reason = "the method is not general over its lifetimes"
    )]
    let items = yasna::parse_der(der, |reader| reader.collect_sequence_of(|item| item.read_der()));
    items.map_err(|error| AuthorityError::Make(error.to_string()))
}

fn write_sequence(items: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            for item in items {
                writer.next().write_der(item);
            }
        });
    })
}

/// Like [`CertificateAuthority::sign`], and records in the serial number that the store with this id has enrolled the key.
///
/// # Errors
/// As for [`CertificateAuthority::sign`].
pub fn sign_for_store(
    authority: &CertificateAuthority,
    store: u64,
    request: &[u8],
    role: Role,
    name: &str,
    validity: ValidityPeriod,
) -> Result<CertificateDer<'static>, AuthorityError> {
    let params = authority.holder_params(role, name, &[], validity, Some(store))?;
    authority.certify(&parse_request(request)?.public_key, &params)
}

fn parse_request(request: &[u8]) -> Result<CertificateSigningRequestParams, AuthorityError> {
    CertificateSigningRequestParams::from_der(&request.into())
        .map_err(|error| AuthorityError::Request(error.to_string()))
}

/// Returns the public key of a signing request, so that a repeated request can be recognised.
///
/// # Errors
/// As for [`CertificateAuthority::sign`].
pub fn request_key(request: &[u8]) -> Result<Vec<u8>, AuthorityError> {
    Ok(parse_request(request)?.public_key.der_bytes().to_vec())
}

/// Generates the key of an authority or a participant. The curve is named, because rcgen's default changes between releases.
pub(crate) fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

#[allow(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn creation_error(error: rcgen::Error) -> AuthorityError {
    AuthorityError::Make(error.to_string())
}

fn host_name(host: &str) -> Result<SanType, AuthorityError> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }
    let wrong = |detail: String| AuthorityError::Host { name: host.to_owned(), detail };
    rustls::pki_types::DnsName::try_from(host).map_err(|error| wrong(error.to_string()))?;
    host.try_into().map(SanType::DnsName).map_err(|error: rcgen::Error| wrong(error.to_string()))
}

fn params(name: &str, validity: ValidityPeriod, store: Option<u64>) -> CertificateParams {
    let instant = |seconds: u64| {
        let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
        OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(rcgen::date_time_ymd(9999, 1, 1))
    };
    let mut distinguished_name = DistinguishedName::new();
    distinguished_name.push(DnType::CommonName, name);
    let mut params = CertificateParams::default();
    params.not_before = instant(validity.from.saturating_sub(SKEW_S));
    params.not_after = instant(validity.until);
    params.serial_number = Some(SerialNumber::from_slice(&serial::generate(store)));
    params.distinguished_name = distinguished_name;
    params
}
