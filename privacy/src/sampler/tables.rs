//! Export of a sampler's tables, so that a GPU can generate the same noise from the same key.

use super::{GaussianKind, GaussianSampler, ReleaseKey, table::AliasTable};

/// Everything except the key stream that determines a sampler's output. `batch.rs` and `table.rs` describe
/// the algorithm.
#[derive(Debug, Clone, PartialEq)]
pub struct SamplerTables {
    /// The packed alias table entries.
    pub slots: Vec<u64>,
    /// Each slot's cut to 192 bits, most significant word first.
    pub cuts: Vec<[u64; 3]>,
    /// 1 for the discrete Gaussian, 0 for the rounded Gaussian.
    pub discrete: u64,
    /// The parameters `bits`, `round` and `shift` that map a block and an offset to an integer.
    pub shape: [u64; 3],
    /// Number of offset bits generated for each attempt.
    pub known_bits: u64,
    /// The constant `w²/2σ²`, where w is the block width.
    pub kappa: f64,
    /// `w²/2σ²` to 384 bits, most significant word first.
    pub exact_kappa: [u64; 6],
}

impl GaussianSampler {
    /// Exports the sampler's tables.
    pub fn tables(&self) -> SamplerTables {
        self.table.plain()
    }
}

impl ReleaseKey {
    /// Returns the key as ChaCha20 words, for generating noise on a GPU. They must stay secret, because they
    /// suffice to remove the noise.
    pub fn expose(&self) -> [u32; 8] {
        let mut words = [0; 8];
        for (word, bytes) in words.iter_mut().zip(self.0.as_chunks().0) {
            *word = u32::from_le_bytes(*bytes);
        }
        words
    }
}

impl AliasTable {
    fn plain(&self) -> SamplerTables {
        let (slots, shape) = self.packed_entries();
        SamplerTables {
            slots,
            cuts: self.exact_cuts.clone(),
            discrete: u64::from(self.kind == GaussianKind::Discrete),
            shape,
            known_bits: self.known_bits.into(),
            kappa: self.kappa,
            exact_kappa: self.exact_kappa.0,
        }
    }
}
