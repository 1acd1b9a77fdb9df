//! The terms that restrict a run's signature: an expiry, a single-use id and the initial weights.
//!
//! The terms follow the 64 bytes of [`RunSignature::signature`] as JSON, and are part of the signed text. A relay of any
//! release therefore forwards them, and removing them invalidates the signature. A release that cannot enforce them
//! rejects the signature.

use crate::{digest::Digest, v1::RunSignature};
use serde::{Deserialize, Serialize};

const ED25519_BYTES: usize = 64;
/// Maximum size of the terms as JSON.
const TERMS_BYTES: usize = 512;

/// The restrictions of a signature. The default has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignatureTerms {
    /// Unix time in seconds from which sites refuse the run's jobs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// A random id, which each site accepts for one run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<Digest>,
    /// The weights that the run must start from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weights: Option<SignedWeights>,
}

/// The initial weights that a signature names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SignedWeights {
    /// The weights that a built-in model derives from the run's seed.
    Seed,
    /// The weights with this [`weights_digest`].
    Digest(Digest),
}

impl SignatureTerms {
    /// Signs a specification under these terms. `sign` returns the Ed25519 signature of a text by `key`.
    pub fn sign(&self, spec: String, key: String, sign: impl FnOnce(&str) -> Vec<u8>) -> RunSignature {
        let terms =
            if *self == Self::default() { String::new() } else { serde_json::json!(self).to_string() };
        let signature = [sign(&signed_text(&terms, &spec)), terms.into_bytes()].concat();
        RunSignature { spec, key, signature }
    }

    /// Returns the terms of a signature, or `None` if it is invalid or has an unknown term. `verifies` checks the Ed25519
    /// signature of a text.
    pub fn verify(signed: &RunSignature, verifies: impl FnOnce(&str, &[u8]) -> bool) -> Option<Self> {
        let (signature, terms) = signed.signature.split_at_checked(ED25519_BYTES)?;
        let terms = str::from_utf8(terms).ok().filter(|terms| terms.len() <= TERMS_BYTES)?;
        let parsed = if terms.is_empty() { Self::default() } else { serde_json::from_str(terms).ok()? };
        verifies(&signed_text(terms, &signed.spec), signature).then_some(parsed)
    }

    /// Returns the expiry if it has passed at the Unix time `now`.
    pub fn expired(&self, now: u64) -> Option<u64> {
        self.expires.filter(|expires| *expires <= now)
    }
}

/// A text with terms is not JSON, so it cannot pass as a specification that was signed without them.
fn signed_text(terms: &str, spec: &str) -> String {
    if terms.is_empty() { spec.to_owned() } else { format!("terms {terms}\n{spec}") }
}

/// A flat vector, after the names and shapes of its tensors.
pub type TensorValues<'a> = (&'a [(String, Vec<usize>)], &'a [f32]);

/// Hashes the names, shapes and values of tensors, regardless of their order. Returns `None` if a vector does not have
/// the length of its tensors.
pub fn weights_digest(vectors: &[TensorValues<'_>]) -> Option<Digest> {
    let mut hashed = Vec::new();
    for &(tensors, mut rest) in vectors {
        for (name, shape) in tensors {
            let length = shape.iter().try_fold(1_usize, |length, side| length.checked_mul(*side))?;
            hashed.push((name, shape, Digest::hash_vector(rest.split_off(..length)?)));
        }
        if !rest.is_empty() {
            return None;
        }
    }
    hashed.sort();
    Some(Digest::hash(serde_json::json!(hashed).to_string().as_bytes()))
}
