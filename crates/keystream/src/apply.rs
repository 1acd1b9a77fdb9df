//! Key streams on vectors of integers, in one pass: the blocks that were just made are added from the nearest cache.

use crate::wide;
use rand_chacha::{
    ChaCha20Rng,
    rand_core::{Rng, SeedableRng},
};

/// Bytes of a block of the cipher.
const BLOCK: u64 = 64;
/// Bytes that the plain cipher makes at a time.
const PIECE: usize = 4 * 1024;

/// Whether a stream is added or taken off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sign {
    /// Added.
    Plus,
    /// Taken off.
    Minus,
}

impl Sign {
    /// The other one.
    #[must_use]
    pub fn opposite(self) -> Self {
        match self {
            Self::Plus => Self::Minus,
            Self::Minus => Self::Plus,
        }
    }
}

mod sealed {
    /// Integers that fill their bytes and may have any bits: registers are loaded from them.
    pub trait Plain: Copy {}
    impl Plain for i32 {}
    impl Plain for i64 {}
}

/// An integer that wraps around, to which a stream is added as little-endian words.
pub trait Word: sealed::Plain {
    /// Adds the stream of a key to integers, of which the first takes the stream's word number `at`, or takes it off.
    fn apply(key: &[u8; 32], at: u64, words: &mut [Self], sign: Sign);
    /// Adds a piece of a stream, or takes it off.
    fn combine(words: &mut [Self], stream: &[u8], sign: Sign);
}

macro_rules! words {
    ($($word:ty),+) => {$(
        // Not for any word: whoever calls this would have to compile it.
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
    plain(key, at, first, sign);
    plain(key, at_rest + done as u64, &mut rest[done..], sign);
}

/// Adds or subtracts the key stream with the plain cipher.
fn plain<W: Word>(key: &[u8; 32], at: u64, words: &mut [W], sign: Sign) {
    if words.is_empty() {
        return;
    }
    let mut stream = ChaCha20Rng::from_seed(*key);
    // The cipher counts words of 32 bits.
    stream.set_word_pos(u128::from(at) * (size_of::<W>() as u128 / 4));
    let mut piece = [0; PIECE];
    for words in words.chunks_mut(PIECE / size_of::<W>()) {
        let piece = &mut piece[..size_of_val(words)];
        stream.fill_bytes(piece);
        W::combine(words, piece, sign);
    }
}
