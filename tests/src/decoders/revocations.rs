//! Fuzz target for revocation lists. A list is parsed only if its signature is valid, so the target signs
//! each input with the authority's key.

use crate::memory_dir;
use identity::{CertificateAuthority, RevocationList, Role, ValidityPeriod};
use std::{fmt::Write, sync::LazyLock};
use tokio_rustls::rustls::{
    SignatureScheme,
    crypto::ring::sign::any_ecdsa_type,
    pki_types::{PrivateKeyDer, pem::PemObject},
    sign::Signer,
};

/// Start of a list's last line.
const SIGNATURE: &str = "signature ";

static AUTHORITY: LazyLock<CertificateAuthority> = LazyLock::new(|| {
    CertificateAuthority::create("fuzz", ValidityPeriod::lasting(1_000, 1 << 32))
        .expect("the library makes authorities")
});

static SIGNER: LazyLock<Box<dyn Signer>> = LazyLock::new(|| {
    let dir = memory_dir();
    let file = dir.path().join("authority.pem");
    AUTHORITY.save(&file).expect("the folder is ours");
    let key = PrivateKeyDer::from_pem_file(file).expect("it was just written");
    let key = any_ecdsa_type(&key).expect("an authority's key is on a curve");
    key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256]).expect("the curve is P-256")
});

/// Fuzzes the list parser. The signature is corrected unless the first byte is odd.
pub(super) fn list(data: &[u8]) -> bool {
    let Some((first, content)) = data.split_first() else { return false };
    let mut text = String::from_utf8_lossy(content).into_owned();
    if first & 1 == 0 {
        text = signed(text.rsplit_once(SIGNATURE).map_or(&text, |(body, _)| body));
    }
    let Ok(list) = RevocationList::read(&text, AUTHORITY.certificate()) else { return false };
    assert_eq!(RevocationList::read(list.text(), AUTHORITY.certificate()), Ok(list));
    true
}

fn signed(body: &str) -> String {
    let mut text = format!("{body}{SIGNATURE}");
    for byte in SIGNER.sign(body.as_bytes()).expect("the library signs") {
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Returns a valid list that revokes two peers.
pub(super) fn sample() -> Vec<u8> {
    let revoke = |list: &RevocationList, name| AUTHORITY.revoke(list, Role::Peer, name, 2_000);
    let list = revoke(&RevocationList::default(), "p1").and_then(|list| revoke(&list, "p2"));
    [&[0], list.expect("the library signs").text().as_bytes()].concat()
}
