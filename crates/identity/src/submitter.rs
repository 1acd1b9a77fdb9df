//! Ed25519 keys with which submitters sign run files. They are independent of the certificate authority, which the
//! coordinator controls: site owners get the public keys directly from the submitters.

use crate::{
    bundle::{self, BundleError},
    name::hex,
    random,
};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject};
use std::{
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
};

const KEY_PREFIX: &str = "ed25519:";
/// Precedes the signed text, so that the signature is valid for nothing else.
const CONTEXT: &[u8] = b"starling run file 1\n";
/// PKCS#8 encoding of an Ed25519 key up to its 32-byte seed (RFC 8410, section 10.3).
const PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// A submitter's public key. Its text form is `ed25519:` and 64 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubmitterKey([u8; 32]);

/// A text is not a submitter's public key. The error does not quote it, because it may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected `ed25519:` and 64 hexadecimal digits, as `starling run key show` prints them")]
pub struct SubmitterKeyError;

impl SubmitterKey {
    /// Whether `signature` is this key's signature of a run's specification.
    pub fn verifies(&self, spec: &str, signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, self.0).verify(&message(spec), signature).is_ok()
    }
}

impl fmt::Display for SubmitterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{KEY_PREFIX}{}", hex(&self.0))
    }
}

impl FromStr for SubmitterKey {
    type Err = SubmitterKeyError;

    fn from_str(text: &str) -> Result<Self, SubmitterKeyError> {
        let digits = text.strip_prefix(KEY_PREFIX).ok_or(SubmitterKeyError)?;
        // `blake3::Hash` is used only as a parser for exactly 32 hexadecimal bytes.
        blake3::Hash::from_hex(digits).map(|bytes| Self(*bytes.as_bytes())).map_err(|_| SubmitterKeyError)
    }
}

/// A submitter's private key. `Debug` prints only the public key.
#[derive(Debug)]
pub struct SigningKey(Ed25519KeyPair);

/// Why the file of a signing key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SigningKeyError {
    /// The file cannot be read or written, or other users can read it.
    #[error(transparent)]
    File(BundleError),
    /// The file does not contain an Ed25519 private key.
    #[error("{} holds no Ed25519 private key; `starling run key create --to FILE` creates one", .0.display())]
    Content(PathBuf),
}

impl SigningKey {
    /// Generates a key and writes it to a new file (PKCS#8 in PEM) that only its owner can read.
    pub fn create(file: &Path) -> Result<Self, SigningKeyError> {
        let der = [PKCS8_PREFIX.as_slice(), &random::<32>()].concat();
        bundle::create(file, &bundle::encode_pem("PRIVATE KEY", &der)).map_err(SigningKeyError::File)?;
        Self::from_pkcs8(&der, file)
    }

    /// Reads a key, unless other users can read its file.
    pub fn load(file: &Path) -> Result<Self, SigningKeyError> {
        let no_key = || SigningKeyError::Content(file.to_owned());
        let (pem, _) = bundle::read(file).map_err(|error| match error {
            BundleError::Content { .. } => no_key(),
            other => SigningKeyError::File(other),
        })?;
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| no_key())?;
        Self::from_pkcs8(key.secret_der(), file)
    }

    fn from_pkcs8(der: &[u8], file: &Path) -> Result<Self, SigningKeyError> {
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der);
        pair.map(Self).map_err(|_| SigningKeyError::Content(file.to_owned()))
    }

    /// The key that site owners list under `policy.submitters`.
    pub fn public(&self) -> SubmitterKey {
        SubmitterKey(self.0.public_key().as_ref().try_into().expect("an Ed25519 public key has 32 bytes"))
    }

    /// Signs a run's specification.
    pub fn sign(&self, spec: &str) -> Vec<u8> {
        self.0.sign(&message(spec)).as_ref().to_vec()
    }
}

fn message(spec: &str) -> Vec<u8> {
    [CONTEXT, spec.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::fs::PermissionsExt};

    #[test]
    fn a_signature_holds_for_one_key_and_one_text() {
        let folder = tempfile::tempdir().unwrap();
        let [anna, ben] = ["anna", "ben"].map(|name| SigningKey::create(&folder.path().join(name)).unwrap());
        let signature = SigningKey::load(&folder.path().join("anna")).unwrap().sign("run");
        let key: SubmitterKey = anna.public().to_string().parse().unwrap();
        assert!(key.verifies("run", &signature));
        assert!(!key.verifies("run ", &signature) && !key.verifies("run", &signature[1..]));
        assert!(!ben.public().verifies("run", &signature));
        for text in ["", "ed25519:", &key.to_string()[8..], &format!("{key}00")] {
            assert_eq!(text.parse::<SubmitterKey>(), Err(SubmitterKeyError), "{text}");
        }
    }

    #[test]
    fn a_key_file_is_private_and_never_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("key");
        let key = SigningKey::create(&file).unwrap();
        assert!(SigningKey::create(&file).is_err());
        assert_eq!(SigningKey::load(&file).unwrap().public(), key.public());
        fs::write(&file, key.public().to_string()).unwrap();
        assert!(SigningKey::load(&file).unwrap_err().to_string().contains("no Ed25519 private key"));
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(SigningKey::load(&file).unwrap_err().to_string().contains("chmod 600"));
    }
}
