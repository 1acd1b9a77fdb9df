//! Adds a key stream to a vector of integers in one pass, using each block while it is still in the L1 cache.

use crate::wide;
use rand_chacha::{
    ChaCha20Rng,
    rand_core::{Rng, SeedableRng},
};

/// Size of a ChaCha20 block, in bytes.
const BLOCK: u64 = 64;
/// Number of bytes that the portable implementation generates at a time.
const PIECE: usize = 4 * 1024;

/// Whether a key stream is added or subtracted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sign {
    /// Add the key stream.
    Plus,
    /// Subtract the key stream.
    Minus,
}

impl Sign {
    /// Returns the opposite sign.
    #[must_use]
    pub fn opposite(self) -> Self {
        match self {
            Self::Plus => Self::Minus,
            Self::Minus => Self::Plus,
        }
    }
}

mod sealed {
    /// An integer type with no padding and no invalid bit patterns, so SIMD registers can be loaded from it.
    pub trait PlainInteger: Copy {}
    impl PlainInteger for i32 {}
    impl PlainInteger for i64 {}
}

/// An integer type to which a key stream is added as little-endian words, with wrapping arithmetic.
pub trait Word: sealed::PlainInteger {
    /// Adds the key stream of `key` to `words`, or subtracts it, starting at word `at` of the stream.
    fn apply(key: &[u8; 32], at: u64, words: &mut [Self], sign: Sign);
    /// Adds the key stream bytes in `stream` to `words`, or subtracts them.
    fn combine(words: &mut [Self], stream: &[u8], sign: Sign);
}

macro_rules! words {
    ($($word:ty),+) => {$(
        // Implemented per type, because a generic implementation would be compiled again in every calling
        // crate.
        impl Word for $word {
            fn apply(key: &[u8; 32], at: u64, words: &mut [Self], sign: Sign) {
                apply(key, at, words, sign);
            }

            fn combine(words: &mut [Self], stream: &[u8], sign: Sign) {
                let pairs = words.iter_mut().zip(stream.as_chunks().0);
                match sign {
                    Sign::Plus => pairs.for_each(|(w, mask)| *w = w.wrapping_add(Self::from_le_bytes(*mask))),
                    Sign::Minus => pairs.for_each(|(w, mask)| *w = w.wrapping_sub(Self::from_le_bytes(*mask))),
                }
            }
        }
    )+};
}
words!(i32, i64);

fn apply<W: Word>(key: &[u8; 32], at: u64, words: &mut [W], sign: Sign) {
    let block = BLOCK / size_of::<W>() as u64;
    let head = (at.next_multiple_of(block) - at).min(words.len() as u64);
    let (first, rest) = words.split_at_mut(head as usize);
    let at_rest = at + head;
    let done = wide::apply(key, at_rest / block, rest, sign);
    apply_portable(key, at, first, sign);
    apply_portable(key, at_rest + done as u64, &mut rest[done..], sign);
}

/// Adds or subtracts the key stream with the portable implementation.
fn apply_portable<W: Word>(key: &[u8; 32], at: u64, words: &mut [W], sign: Sign) {
    if words.is_empty() {
        return;
    }
    let mut stream = ChaCha20Rng::from_seed(*key);
    // The cipher's position is in 32-bit words.
    stream.set_word_pos(u128::from(at) * (size_of::<W>() as u128 / 4));
    let mut piece = [0; PIECE];
    for words in words.chunks_mut(PIECE / size_of::<W>()) {
        let piece = &mut piece[..size_of_val(words)];
        stream.fill_bytes(piece);
        W::combine(words, piece, sign);
    }
}
