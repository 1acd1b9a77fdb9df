//! Masks: key streams of ChaCha20 (RFC 8439), added to a vector of integers that wrap around.
//!
//! The integers are those that `algorithms::fold` adds, so that a sum whose masks are gone has the bits of one that
//! never had any. A mask is never a vector in memory: it is expanded and added in one pass, all masks on one block of the
//! vector while that is in the cache, then on the next. Threads take parts of the vector, not masks.

use crate::hash::Digest;
use keystream::{Sign, Word};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Bytes of the vector that are in the nearest cache while masks are added.
const BLOCK: usize = 16 * 1024;

/// Bits of the integers that are summed up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Width {
    /// For sums that fit, or that are taken modulo a smaller power of two.
    Bits32,
    /// The integers of `algorithms::fold` as they are.
    Bits64,
}

impl Width {
    /// Number of bits.
    pub fn bits(self) -> u8 {
        match self {
            Self::Bits32 => 32,
            Self::Bits64 => 64,
        }
    }
}

/// Masks that belong on one vector, or off it.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Masks(Vec<(Digest, Sign)>);

// None may end in a log.
impl fmt::Debug for Masks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Masks({}, secret)", self.0.len())
    }
}

impl Masks {
    /// One more mask.
    pub(crate) fn push(&mut self, seed: Digest, sign: Sign) {
        self.0.push((seed, sign));
    }

    /// Number of masks, each of which costs a pass over its key stream.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Applies all masks to the part of a vector that begins at `offset`. Every element must be covered once, by
    /// however many calls.
    pub fn apply<W: Word>(&self, offset: u64, part: &mut [W]) {
        let block = (BLOCK / size_of::<W>()) as u64;
        // From the second block on, streams begin where the cipher's blocks do.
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
