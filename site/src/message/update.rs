//! An update that is ready to be uploaded.

use algorithms::Vectors;
use proto::digest::Digest;
use serde::{Deserialize, Deserializer, Serialize};

/// Metadata that is sent with an upload.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct UpdateMetadata {
    /// Number of training examples, used as the worker's aggregation weight.
    pub examples: u64,
    /// Number of local steps.
    pub steps: u32,
    /// Learning rate used.
    pub lr: f32,
    /// Mean training loss over the steps, or NaN if it is unknown.
    #[serde(deserialize_with = "number_or_unknown")]
    pub train_loss: f64,
    /// Training time in seconds.
    pub seconds: f64,
}

/// Deserialises a number, reading `null` as NaN because JSON cannot represent NaN.
fn number_or_unknown<'de, D: Deserializer<'de>>(from: D) -> Result<f64, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or(f64::NAN))
}

/// An upload that the coordinator has not confirmed yet, with the client state that follows if it is
/// accepted.
#[derive(Debug, Clone, PartialEq)]
pub struct PendingUpload {
    /// Round number.
    pub round: u64,
    /// Digest of all inputs that the upload depends on (`Assignment::basis`).
    pub basis: Digest,
    /// Metadata that is sent with the upload.
    pub facts: UpdateMetadata,
    /// BLAKE3 digest of the payload.
    pub digest: Digest,
    /// Vectors to upload.
    pub upload: Vectors,
    /// The complete client state to adopt if the update is aggregated.
    pub next: Vectors,
}
