//! Private keys as other programs write them. The library that signs reads PKCS#8, which most write. OpenSSL's `ecparam`
//! and step-ca write keys of elliptic curves by themselves (SEC 1), cert-manager those of RSA (PKCS#1): PKCS#8 is a frame
//! around both that names the algorithm (RFC 5208, RFC 5915, RFC 8017).

use rustls::pki_types::{PrivateKeyDer, pem::PemObject};

/// Object identifiers, with tag and length.
const RSA: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
const ELLIPTIC: &[u8] = &[0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
const P256: &[u8] = &[0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
const P384: &[u8] = &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x22];
/// The parameters of RSA: none.
const NULL: &[u8] = &[0x05, 0x00];

const INTEGER: u8 = 0x02;
const OCTETS: u8 = 0x04;
const SEQUENCE: u8 = 0x30;

/// The first private key of a text, in PKCS#8 and PEM; `None` if there is none that this can frame.
pub(crate) fn framed(text: &str) -> Option<String> {
    let (algorithm, key) = match PrivateKeyDer::from_pem_slice(text.as_bytes()).ok()? {
        PrivateKeyDer::Pkcs8(key) => return Some(pem(key.secret_pkcs8_der())),
        PrivateKeyDer::Pkcs1(key) => ([RSA, NULL].concat(), key.secret_pkcs1_der().to_vec()),
        PrivateKeyDer::Sec1(key) => {
            let key = key.secret_sec1_der().to_vec();
            let is_on = |curve: &&&[u8]| key.windows(curve.len()).any(|part| part == **curve);
            ([ELLIPTIC, *[P256, P384].iter().find(is_on)?].concat(), key)
        }
        _ => return None,
    };
    let parts = [value(INTEGER, &[0]), value(SEQUENCE, &algorithm), value(OCTETS, &key)];
    Some(pem(&value(SEQUENCE, &parts.concat())))
}

/// A value in DER.
fn value(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let length = &length[length.iter().position(|byte| *byte != 0).unwrap_or(length.len() - 1)..];
    // From 128 on, the length comes after the number of its bytes.
    let long = [0x80 | length.len() as u8];
    let before: &[u8] = if content.len() < 0x80 { &[] } else { &long };
    [&[tag], before, length, content].concat()
}

fn pem(key: &[u8]) -> String {
    crate::bundle::pem_text("PRIVATE KEY", key)
}
