//! Converts private keys written by other tools to PKCS#8, the only format that the signing library reads.
//!
//! OpenSSL's `ecparam` and step-ca write elliptic curve keys as SEC 1, and cert-manager writes RSA keys as
//! PKCS#1. PKCS#8 wraps either format and adds an algorithm identifier (RFC 5208, RFC 5915, RFC 8017).

use rustls::pki_types::{PrivateKeyDer, pem::PemObject};

/// Object identifiers, with tag and length.
const RSA: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
const ELLIPTIC: &[u8] = &[0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
const P256: &[u8] = &[0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
const P384: &[u8] = &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x22];
/// DER NULL, used as the algorithm parameters of RSA.
const NULL: &[u8] = &[0x05, 0x00];

const INTEGER: u8 = 0x02;
const OCTETS: u8 = 0x04;
const SEQUENCE: u8 = 0x30;

/// Returns the first private key in `text` as PKCS#8 PEM, or `None` if there is no key in a supported format.
pub(crate) fn to_pkcs8_pem(text: &str) -> Option<String> {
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
    let parts = [der_value(INTEGER, &[0]), der_value(SEQUENCE, &algorithm), der_value(OCTETS, &key)];
    Some(pem(&der_value(SEQUENCE, &parts.concat())))
}

/// Encodes a DER tag, length and value.
fn der_value(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let length = &length[length.iter().position(|byte| *byte != 0).unwrap_or(length.len() - 1)..];
    // Lengths of 128 or more use the long form, which starts with the number of length bytes.
    let long = [0x80 | length.len() as u8];
    let before: &[u8] = if content.len() < 0x80 { &[] } else { &long };
    [&[tag], before, length, content].concat()
}

fn pem(key: &[u8]) -> String {
    crate::bundle::encode_pem("PRIVATE KEY", key)
}
