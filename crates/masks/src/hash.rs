//! Domain-separated hashing. Every key, seed and ID in the protocol is a BLAKE3 digest with its own label, so
//! one cannot be substituted for another.
//!
//! Integers are little endian and strings are length-prefixed, so different inputs never have the same
//! encoding.

/// A 32-byte digest, key or seed.
pub type Digest = [u8; 32];

/// Domain separation prefix for key derivation and signatures. A new protocol version must change it.
pub(crate) const CONTEXT: &str = "starling secure aggregation v1 ";

/// Derives a key from `material` with BLAKE3's key derivation mode (`KDF` in the specification).
pub(crate) fn derive(purpose: &str, material: &[u8]) -> Digest {
    blake3::Hasher::new_derive_key(&format!("{CONTEXT}{purpose}")).update(material).finalize().into()
}

/// Returns `N` pseudorandom bytes from BLAKE3's keyed mode (`PRF` in the specification).
pub(crate) fn keyed<const N: usize>(key: &Digest, purpose: &str, message: &[u8]) -> [u8; N] {
    let mut out = [0; N];
    fill_keyed(key, purpose, message, &mut out);
    out
}

/// Fills `out` with PRF output of any length. A shorter output is a prefix of a longer one.
pub(crate) fn fill_keyed(key: &Digest, purpose: &str, message: &[u8], out: &mut [u8]) {
    let mut hasher = blake3::Hasher::new_keyed(key);
    hasher.update(purpose.as_bytes()).update(&[0]).update(message).finalize_xof().fill(out);
}

/// Builds the byte string that is hashed or signed.
#[derive(Debug, Default)]
pub(crate) struct HashInput(Vec<u8>);

impl HashInput {
    /// Starts a message to be signed, prefixed with the protocol context and `purpose`.
    pub(crate) fn signed(purpose: &str) -> Self {
        Self::default().bytes(CONTEXT.as_bytes()).bytes(purpose.as_bytes()).bytes(&[0])
    }

    pub(crate) fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub(crate) fn u32(self, number: u32) -> Self {
        self.bytes(&number.to_le_bytes())
    }

    pub(crate) fn u64(self, number: u64) -> Self {
        self.bytes(&number.to_le_bytes())
    }

    pub(crate) fn text(self, text: &str) -> Self {
        self.u32(text.len() as u32).bytes(text.as_bytes())
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}
