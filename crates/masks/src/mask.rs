//! Masks: ChaCha20 key streams (RFC 8439) added to a vector of integers with wrapping arithmetic.
//!
//! The integers are the same ones that `algorithms::fold` sums, so an unmasked sum is bit-identical to a sum
//! that was never masked. Masks are never held in memory as whole vectors. All of them are expanded and added
//! to one block of the vector while it is in cache, then to the next block. Threads split the work by vector
//! range, not by mask.

use crate::hash::Digest;
use keystream::{Sign, Word};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Block size in bytes, chosen so that a block stays in the L1 cache while all masks are added.
const BLOCK: usize = 16 * 1024;

/// Bit width of the summed integers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WordWidth {
    /// 32 bits, for sums that fit or that are reduced modulo a smaller power of two.
    Bits32,
    /// 64 bits, the native width of `algorithms::fold`.
    Bits64,
}

impl WordWidth {
    /// Returns the number of bits.
    pub fn bits(self) -> u8 {
        match self {
            Self::Bits32 => 32,
            Self::Bits64 => 64,
        }
    }
}

/// The seeds of the masks to add to or subtract from one vector.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Masks(Vec<(Digest, Sign)>);

// Keeps the seeds out of logs.
impl fmt::Debug for Masks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Masks({}, secret)", self.0.len())
    }
}

impl Masks {
    /// Appends a mask.
    pub(crate) fn push(&mut self, seed: Digest, sign: Sign) {
        self.0.push((seed, sign));
    }

    /// Returns the number of masks. Each one costs a pass over its key stream.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Applies all masks to `part`, the slice of a vector that starts at `offset`. Across all calls, each
    /// element must be covered exactly once.
    pub fn apply<W: Word>(&self, offset: u64, part: &mut [W]) {
        let block = (BLOCK / size_of::<W>()) as u64;
        // Split off a leading part so that all later blocks are aligned to cipher blocks.
        let first = (offset.next_multiple_of(block) - offset).min(part.len() as u64) as usize;
        let (first, rest) = part.split_at_mut(first);
        let mut at = offset;
        for words in std::iter::once(first).chain(rest.chunks_mut(block as usize)) {
            for (seed, sign) in &self.0 {
                W::apply(seed, at, words, *sign);
            }
            at += words.len() as u64;
        }
    }
}
