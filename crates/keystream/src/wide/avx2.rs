//! ChaCha20 with AVX2. Each register holds the same word of eight blocks.
//!
//! AVX2 has no rotate instruction. Rotations by 16 and 8 bits use byte shuffles, and the others combine two
//! shifts.

use super::{BATCH_WORDS, CONSTANTS, LANES, WORDS, Word};
use std::arch::x86_64::{
    __m256i, _mm256_add_epi32, _mm256_add_epi64, _mm256_loadu_si256, _mm256_or_si256,
    _mm256_permute2x128_si256, _mm256_set1_epi32, _mm256_setr_epi64x, _mm256_shuffle_epi8, _mm256_slli_epi32,
    _mm256_srli_epi32, _mm256_storeu_si256, _mm256_sub_epi32, _mm256_sub_epi64, _mm256_unpackhi_epi32,
    _mm256_unpackhi_epi64, _mm256_unpacklo_epi32, _mm256_unpacklo_epi64, _mm256_xor_si256,
};

/// Number of words in a register, which is also the number of blocks computed at a time.
const REGISTER_WORDS: usize = 8;

/// Writes 32 blocks in the order of [`ColumnOrderStream`](super::ColumnOrderStream).
#[target_feature(enable = "avx2")]
pub(super) fn columns(key: &[u32; 8], counter: u64, stream: u64, words: &mut [u32; BATCH_WORDS]) {
    for first in (0..BATCH_WORDS / WORDS).step_by(REGISTER_WORDS) {
        let corner = first / LANES * LANES * WORDS + first % LANES;
        for (word, column) in eight_blocks(key, counter.wrapping_add(first as u64), stream).iter().enumerate()
        {
            store(*column, &mut words[corner + word * LANES..][..REGISTER_WORDS]);
        }
    }
}

/// Writes 32 blocks in standard key stream order.
#[target_feature(enable = "avx2")]
pub(super) fn blocks(key: &[u32; 8], mut counter: u64, stream: u64, words: &mut [u32; BATCH_WORDS]) {
    for words in words.as_chunks_mut::<{ REGISTER_WORDS * WORDS }>().0 {
        let halves = in_order(&eight_blocks(key, counter, stream));
        for (half, words) in halves.iter().zip(words.as_chunks_mut::<REGISTER_WORDS>().0) {
            store(*half, words);
        }
        counter = counter.wrapping_add(REGISTER_WORDS as u64);
    }
}

/// Adds the key stream to `words`, or subtracts it. `words` must cover a whole number of 32-block batches.
#[target_feature(enable = "avx2")]
pub(super) fn apply<W: Word, const PLUS: bool>(key: &[u32; 8], mut counter: u64, words: &mut [W]) {
    let row = size_of::<__m256i>() / size_of::<W>();
    for words in words.chunks_exact_mut(WORDS * row) {
        let masks = in_order(&eight_blocks(key, counter, 0));
        for (mask, words) in masks.iter().zip(words.chunks_exact_mut(row)) {
            combine::<W, PLUS>(words, *mask);
        }
        counter = counter.wrapping_add(REGISTER_WORDS as u64);
    }
}

/// One add, XOR and rotate step of a quarter round.
macro_rules! step {
    ($x:ident, $rotate:expr, $a:literal, $b:literal, $d:literal) => {
        $x[$a] = _mm256_add_epi32($x[$a], $x[$b]);
        $x[$d] = $rotate(_mm256_xor_si256($x[$d], $x[$a]));
    };
}

/// Runs quarter rounds one after another. The state fills all 16 registers, and interleaving them is slower.
macro_rules! quarters {
    ($x:ident, $shuffles:ident, $([$a:literal, $b:literal, $c:literal, $d:literal]),*) => {$(
        step!($x, |word| _mm256_shuffle_epi8(word, $shuffles[0]), $a, $b, $d);
        step!($x, rotate::<12, 20>, $c, $d, $b);
        step!($x, |word| _mm256_shuffle_epi8(word, $shuffles[1]), $a, $b, $d);
        step!($x, rotate::<7, 25>, $c, $d, $b);
    )*};
}

/// Computes eight blocks, with one register per word position.
#[inline]
#[target_feature(enable = "avx2")]
fn eight_blocks(key: &[u32; 8], counter: u64, stream: u64) -> [__m256i; WORDS] {
    let twice = |low, high| _mm256_setr_epi64x(low, high, low, high);
    let by_16 = twice(0x0504_0706_0100_0302, 0x0d0c_0f0e_0908_0b0a);
    let by_8 = twice(0x0605_0407_0201_0003, 0x0e0d_0c0f_0a09_080b);
    // Hide the shuffle patterns from the compiler, which would otherwise turn each shuffle into two or three
    // instructions.
    let shuffles = std::hint::black_box([by_16, by_8]);
    let start = initial_state(key, counter, stream);
    let mut x = start;
    for _ in 0..10 {
        quarters!(x, shuffles, [0, 4, 8, 12], [1, 5, 9, 13], [2, 6, 10, 14], [3, 7, 11, 15]);
        quarters!(x, shuffles, [0, 5, 10, 15], [1, 6, 11, 12], [2, 7, 8, 13], [3, 4, 9, 14]);
    }
    for i in 0..WORDS {
        x[i] = _mm256_add_epi32(x[i], start[i]);
    }
    x
}

/// Returns the initial state of eight blocks, with one register per word position (RFC 8439, section 2.3, but
/// with Bernstein's 64-bit counter and 64-bit stream ID).
#[inline]
#[target_feature(enable = "avx2")]
fn initial_state(key: &[u32; 8], counter: u64, stream: u64) -> [__m256i; WORDS] {
    let mut x = [_mm256_set1_epi32(stream as i32); WORDS];
    x[15] = _mm256_set1_epi32((stream >> 32) as i32);
    for i in 0..4 {
        x[i] = _mm256_set1_epi32(CONSTANTS[i] as i32);
    }
    for i in 0..8 {
        x[4 + i] = _mm256_set1_epi32(key[i] as i32);
    }
    let counters: [u64; REGISTER_WORDS] = std::array::from_fn(|block| counter.wrapping_add(block as u64));
    x[12] = load(&counters.map(|counter| counter as u32));
    x[13] = load(&counters.map(|counter| (counter >> 32) as u32));
    x
}

#[inline]
#[target_feature(enable = "avx2")]
fn rotate<const LEFT: i32, const RIGHT: i32>(words: __m256i) -> __m256i {
    _mm256_or_si256(_mm256_slli_epi32::<LEFT>(words), _mm256_srli_epi32::<RIGHT>(words))
}

/// Transposes from one register per word position to two registers per block.
#[inline]
#[target_feature(enable = "avx2")]
fn in_order(x: &[__m256i; WORDS]) -> [__m256i; WORDS] {
    // Each register gets four words of block b in its low half, and the same words of block b + 4 in its high
    // half.
    let mut fours = *x;
    for i in (0..WORDS).step_by(4) {
        let low = [_mm256_unpacklo_epi32(x[i], x[i + 1]), _mm256_unpacklo_epi32(x[i + 2], x[i + 3])];
        let high = [_mm256_unpackhi_epi32(x[i], x[i + 1]), _mm256_unpackhi_epi32(x[i + 2], x[i + 3])];
        fours[i] = _mm256_unpacklo_epi64(low[0], low[1]);
        fours[i + 1] = _mm256_unpackhi_epi64(low[0], low[1]);
        fours[i + 2] = _mm256_unpacklo_epi64(high[0], high[1]);
        fours[i + 3] = _mm256_unpackhi_epi64(high[0], high[1]);
    }
    let mut halves = fours;
    for block in 0..4 {
        for half in 0..2 {
            let first = fours[REGISTER_WORDS * half + block];
            let second = fours[REGISTER_WORDS * half + 4 + block];
            halves[2 * block + half] = _mm256_permute2x128_si256::<0x20>(first, second);
            halves[2 * (block + 4) + half] = _mm256_permute2x128_si256::<0x31>(first, second);
        }
    }
    halves
}

/// Adds `mask` to one register's worth of integers, or subtracts it.
#[allow(unsafe_code, reason = "loads and stores are intrinsics that take pointers")]
#[inline]
#[target_feature(enable = "avx2")]
fn combine<W: Word, const PLUS: bool>(words: &mut [W], mask: __m256i) {
    assert_eq!(size_of_val(words), size_of::<__m256i>());
    let at: *mut __m256i = words.as_mut_ptr().cast();
    // SAFETY: `words` is exactly one register long, and every bit pattern is a valid `W`.
    unsafe {
        let old = _mm256_loadu_si256(at);
        let new = match (size_of::<W>(), PLUS) {
            (8, true) => _mm256_add_epi64(old, mask),
            (8, false) => _mm256_sub_epi64(old, mask),
            (_, true) => _mm256_add_epi32(old, mask),
            (_, false) => _mm256_sub_epi32(old, mask),
        };
        _mm256_storeu_si256(at, new);
    }
}

#[allow(unsafe_code, reason = "loads are intrinsics that take pointers")]
#[inline]
#[target_feature(enable = "avx2")]
fn load(words: &[u32; REGISTER_WORDS]) -> __m256i {
    // SAFETY: `words` holds exactly eight words.
    unsafe { _mm256_loadu_si256(words.as_ptr().cast()) }
}

#[allow(unsafe_code, reason = "stores are intrinsics that take pointers")]
#[inline]
#[target_feature(enable = "avx2")]
fn store(register: __m256i, words: &mut [u32]) {
    assert_eq!(words.len(), REGISTER_WORDS);
    // SAFETY: `words` holds exactly eight words.
    unsafe { _mm256_storeu_si256(words.as_mut_ptr().cast(), register) }
}
