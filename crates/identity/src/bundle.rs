//! An identity file: a private key, its certificate and the authority's certificate, in PEM. They share one
//! file so that the key and certificate are always replaced together.

use crate::{
    authority::{AuthorityError, CertificateAuthority, ValidityPeriod},
    error::{IdentityError, library_error},
    name::{Identity, Role},
    private_key,
    token::Fingerprint,
};
use platform::files;
use rcgen::{CertificateParams, KeyPair};
use rustls::{
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};
use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Why a file of keys and certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BundleError {
    /// The file could not be read or written.
    #[error("{}: {detail}", file.display())]
    File {
        /// The file.
        file: PathBuf,
        /// The error.
        detail: String,
    },
    /// The file does not hold a key and certificates.
    #[error("{}: {detail}; expected a key and certificates as `starling` writes them", file.display())]
    Content {
        /// The file.
        file: PathBuf,
        /// The problem with the contents.
        detail: String,
    },
    /// Other users can read the private key.
    #[error(
        "{}: others may read this private key (mode {mode:o}, group {group}); run `chmod 600` on it, \
         or `chmod 440` on one that was mounted for a group of this process",
        file.display()
    )]
    Readable {
        /// The file.
        file: PathBuf,
        /// Permission bits.
        mode: u32,
        /// Group id of the file.
        group: u32,
    },
}

/// A private key, its certificate and the authority's certificate.
pub struct IdentityBundle {
    key: String,
    certificate: CertificateDer<'static>,
    authority: CertificateDer<'static>,
    identity: Identity,
}

impl std::fmt::Debug for IdentityBundle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Bundle({})", self.identity)
    }
}

impl IdentityBundle {
    /// Generates a key and certifies it in one step, on the machine that holds the authority. This is used
    /// for the coordinator and the first operator.
    ///
    /// # Errors
    /// Fails if the authority cannot issue the certificate.
    pub fn issue(
        authority: &CertificateAuthority,
        role: Role,
        name: &str,
        hosts: &[String],
        validity: ValidityPeriod,
    ) -> Result<Self, AuthorityError> {
        let key =
            crate::authority::generate_key().map_err(|error| AuthorityError::Make(error.to_string()))?;
        let certificate = authority.issue(&key, role, name, hosts, validity)?;
        Self::new(key.serialize_pem(), certificate, authority.certificate().clone())
            .map_err(|error| AuthorityError::Make(error.to_string()))
    }

    /// Generates a key and a certificate for others to pin. The issuer's key is discarded.
    ///
    /// # Errors
    /// Fails if key generation or signing fails.
    pub fn self_issued(role: Role, name: &str, validity: ValidityPeriod) -> Result<Self, AuthorityError> {
        Self::issue(&CertificateAuthority::create("self-issued", validity)?, role, name, &[], validity)
    }

    /// Returns the fingerprint of the holder's certificate.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::from_certificate(&self.certificate)
    }

    fn new(
        key: String,
        certificate: CertificateDer<'static>,
        authority: CertificateDer<'static>,
    ) -> Result<Self, IdentityError> {
        let identity = Identity::from_certificate(&certificate)?;
        let bundle = Self { key, certificate, authority, identity };
        bundle.certified()?;
        Ok(bundle)
    }

    /// Reads an identity file. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid. The error names the file.
    pub fn load(file: &Path) -> Result<Option<Self>, BundleError> {
        if !file.exists() {
            return Ok(None);
        }
        let (key, chain) = read(file)?;
        let wrong = |detail: String| BundleError::Content { file: file.to_owned(), detail };
        let [certificate, authority] = <[_; 2]>::try_from(chain)
            .map_err(|chain: Vec<_>| wrong(format!("{} certificates, an identity has 2", chain.len())))?;
        Self::new(key, certificate, authority).map(Some).map_err(|error| wrong(error.to_string()))
    }

    /// Writes the file, atomically replacing any existing one.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(&self, file: &Path) -> Result<(), BundleError> {
        let text =
            [&self.key, &*certificate_to_pem(&self.certificate), &*certificate_to_pem(&self.authority)]
                .concat();
        replace(file, &text)
    }

    /// Returns the identity in the certificate.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the certificate of the issuing authority, which is also used to verify peers.
    pub fn authority(&self) -> &CertificateDer<'static> {
        &self.authority
    }

    /// Returns the key and certificate chain for rustls. The chain includes the authority, so that an
    /// enrolling client can verify it from the fingerprint alone.
    ///
    /// # Errors
    /// Fails if the key does not match the certificate.
    pub fn certified(&self) -> Result<Arc<CertifiedKey>, IdentityError> {
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).map_err(library_error)?;
        let signer = ring::sign::any_supported_type(&key).map_err(library_error)?;
        let certified = CertifiedKey::new(vec![self.certificate.clone(), self.authority.clone()], signer);
        certified.keys_match().map_err(|_| IdentityError::Key)?;
        Ok(Arc::new(certified))
    }
}

/// A private key that has no certificate yet. It is stored next to the identity file, so that a worker that
/// crashes during enrolment retries with the same key.
pub struct SigningRequest {
    key: KeyPair,
    file: PathBuf,
}

impl std::fmt::Debug for SigningRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SigningRequest({})", self.file.display())
    }
}

impl SigningRequest {
    /// Opens the request for the identity to be stored in `file`. Reuses the key of an unfinished request, or
    /// generates a new one.
    ///
    /// # Errors
    /// Fails if the key cannot be read or written.
    pub fn open(file: &Path) -> Result<Self, BundleError> {
        let pending = file.with_extension("pending");
        let wrong = |error: rcgen::Error| BundleError::Content {
            file: pending.clone(),
            detail: format!("the key: {error}"),
        };
        let key = if pending.exists() {
            let text = fs::read_to_string(&pending).map_err(|error| file_error(&pending, &error))?;
            KeyPair::from_pem(&text).map_err(wrong)?
        } else {
            let key = crate::authority::generate_key().map_err(wrong)?;
            replace(&pending, &key.serialize_pem())?;
            key
        };
        Ok(Self { key, file: file.to_owned() })
    }

    /// Returns the self-signed request (PKCS #10, DER).
    ///
    /// # Errors
    /// Fails if signing fails.
    pub fn der(&self) -> Result<Vec<u8>, IdentityError> {
        let request = CertificateParams::default().serialize_request(&self.key);
        Ok(request.map_err(library_error)?.der().to_vec())
    }

    /// Returns the self-signed request in PEM.
    ///
    /// # Errors
    /// Fails if signing fails.
    pub fn pem(&self) -> Result<String, IdentityError> {
        Ok(encode_pem("CERTIFICATE REQUEST", &self.der()?))
    }

    /// Durably stores the issued certificate with its key, and deletes the pending request. `trusted` is the
    /// authority's fingerprint from the join token or the current identity.
    ///
    /// # Errors
    /// Fails if the certificate is for a different key or from a different authority, or if the file cannot
    /// be written.
    pub fn complete(
        self,
        certificate: Vec<u8>,
        authority: Vec<u8>,
        trusted: Fingerprint,
    ) -> Result<IdentityBundle, BundleError> {
        let wrong = |detail: String| BundleError::Content { file: self.file.clone(), detail };
        let authority = CertificateDer::from(authority);
        let got = Fingerprint::from_certificate(&authority);
        if got != trusted {
            return Err(wrong(format!("the answer is from authority {got}, expected {trusted}")));
        }
        let bundle = IdentityBundle::new(self.key.serialize_pem(), certificate.into(), authority)
            .map_err(|error| wrong(error.to_string()))?;
        bundle.save(&self.file)?;
        let pending = self.file.with_extension("pending");
        // A concurrent request for the same file may have removed it.
        match fs::remove_file(&pending) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(file_error(&pending, &error)),
            _ => Ok(bundle),
        }
    }
}

fn file_error(file: &Path, error: &std::io::Error) -> BundleError {
    BundleError::File { file: file.to_owned(), detail: error.to_string() }
}

/// Encodes a certificate as PEM.
pub(crate) fn certificate_to_pem(certificate: &CertificateDer<'_>) -> String {
    encode_pem("CERTIFICATE", certificate)
}

/// Encodes bytes as PEM with the given label.
pub(crate) fn encode_pem(label: &str, bytes: &[u8]) -> String {
    use base64::Engine;
    let text = base64::engine::general_purpose::STANDARD.encode(bytes);
    let lines: Vec<&str> =
        text.as_bytes().chunks(64).map(|line| std::str::from_utf8(line).unwrap_or_default()).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// Reads the private key (PEM) and the certificates from a file.
pub(crate) fn read(file: &Path) -> Result<(String, Vec<CertificateDer<'static>>), BundleError> {
    let wrong = |detail: String| BundleError::Content { file: file.to_owned(), detail };
    files::refuse_large(file).map_err(|error| file_error(file, &error))?;
    let text = fs::read_to_string(file).map_err(|error| file_error(file, &error))?;
    // Allowed text match: the label of a PEM block.
    if !text.contains("PRIVATE KEY") && text.contains("CERTIFICATE") {
        return Err(wrong(
            "no private key, only a public certificate; give an identity file such as operator.pem".into(),
        ));
    }
    if let Some(exposure) = platform::access::exposure(file).map_err(|error| file_error(file, &error))? {
        let file = file.to_owned();
        return Err(match exposure.mode_and_group {
            Some((mode, group)) => BundleError::Readable { file, mode, group },
            None => BundleError::File {
                file,
                detail: format!("others may read this private key: {}", exposure.description),
            },
        });
    }
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let chain = chain.map_err(|error| wrong(error.to_string()))?;
    let key = private_key::to_pkcs8_pem(&text).ok_or_else(|| wrong("no private key".into()))?;
    Ok((key, chain))
}

/// Writes a new file that only the owner may read.
pub(crate) fn create(file: &Path, text: &str) -> Result<(), BundleError> {
    let written = files::create_file(file, files::SECRET, |out| out.write_all(text.as_bytes()));
    written.map_err(|error| file_error(file, &error))
}

/// Atomically writes or replaces a file that only the owner may read.
fn replace(file: &Path, text: &str) -> Result<(), BundleError> {
    if let Some(dir) = file.parent() {
        fs::create_dir_all(dir).map_err(|error| file_error(dir, &error))?;
    }
    let written = files::replace_file(file, files::SECRET, |out| out.write_all(text.as_bytes()));
    written.map_err(|error| file_error(file, &error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{getegid, geteuid};

    #[test]
    fn a_key_that_its_group_may_read_is_used() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("authority.pem");
        CertificateAuthority::create("test", ValidityPeriod::lasting(0, 1000)).unwrap().save(&file).unwrap();
        std::os::unix::fs::chown(&file, None, Some(getegid().as_raw())).unwrap();
        fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o440)).unwrap();
        assert_eq!(
            CertificateAuthority::load(&file).is_ok(),
            geteuid().is_root(),
            "one's own key is for nobody else"
        );
    }
}
