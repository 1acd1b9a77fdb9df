//! References to compressed downloads.

use crate::{digest::Digest, v1};
use algorithms::compress::DownloadFormat;
use serde::{Deserialize, Serialize};

/// A stored encoding from which a worker can reconstruct a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelEncoding {
    /// The format of the encoding.
    pub format: DownloadFormat,
    /// The digest under which the encoding can be fetched.
    pub digest: Digest,
    /// The previous model, if the format is a difference.
    pub base: Option<Digest>,
}

impl ModelEncoding {
    /// Parses a reference. Returns `None` if this version cannot use it, so that the plain model is fetched.
    pub fn parse(message: &v1::VectorEncoding) -> Option<Self> {
        let format = DownloadFormat::from_name(&message.format)?;
        let base = format.is_difference().then(|| Digest::from_bytes(&message.base)).transpose().ok()?;
        Some(Self { format, digest: Digest::from_bytes(&message.digest).ok()?, base })
    }

    /// Builds the reference for a model with this number of parameters.
    pub fn to_message(&self, parameters: u64) -> v1::VectorEncoding {
        v1::VectorEncoding {
            format: self.format.name().to_owned(),
            digest: self.digest.0.to_vec(),
            length: self.format.words(parameters as usize) as u64,
            base: self.base.map_or_default(|base| base.0.to_vec()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_format_or_a_difference_without_a_base_is_ignored() {
        let (digest, base) = (Digest([1; 32]), Some(Digest([2; 32])));
        let encoding = ModelEncoding { format: DownloadFormat::Int4 {}, digest, base };
        let message = || encoding.to_message(1_000);
        assert_eq!(ModelEncoding::parse(&message()), Some(encoding));
        assert_eq!(ModelEncoding::parse(&v1::VectorEncoding { format: "int2".into(), ..message() }), None);
        assert_eq!(ModelEncoding::parse(&v1::VectorEncoding { base: Vec::new(), ..message() }), None);
    }
}
