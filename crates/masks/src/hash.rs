//! Every key, seed and name of the protocol is a BLAKE3 digest with a purpose of its own, so that none can stand in
//! for another. Numbers are little endian, and a text has its length before it: two different facts never give the
//! same bytes.

/// A digest, a key or a seed.
pub type Digest = [u8; 32];

/// Prefix of all that is hashed with a purpose or signed: a later version of the protocol has another one.
pub(crate) const CONTEXT: &str = "starling secure aggregation v1 ";

/// Digest of `material` in key derivation mode.
pub(crate) fn derive(purpose: &str, material: &[u8]) -> Digest {
    blake3::Hasher::new_derive_key(&format!("{CONTEXT}{purpose}")).update(material).finalize().into()
}

/// Bytes that whoever lacks `key` cannot tell from random ones.
pub(crate) fn keyed<const N: usize>(key: &Digest, purpose: &str, message: &[u8]) -> [u8; N] {
    let mut out = [0; N];
    fill_keyed(key, purpose, message, &mut out);
    out
}

/// The same for any length; a shorter answer is the beginning of a longer one.
pub(crate) fn fill_keyed(key: &Digest, purpose: &str, message: &[u8], out: &mut [u8]) {
    let mut hasher = blake3::Hasher::new_keyed(key);
    hasher.update(purpose.as_bytes()).update(&[0]).update(message).finalize_xof().fill(out);
}

/// Facts one after the other, to be hashed or signed.
#[derive(Debug, Default)]
pub(crate) struct Facts(Vec<u8>);

impl Facts {
    /// Facts to be signed: what a signature is for stands in front.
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
