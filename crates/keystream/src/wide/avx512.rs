//! ChaCha20 with AVX-512. Each register holds the same word of sixteen blocks.
//!
//! The steps within a block depend on each other. Interleaving two sets of sixteen blocks fills all 32
//! registers and is 1.4 times as fast as computing one set.

use super::{BATCH_WORDS, BLOCKS, CONSTANTS, LANES, WORDS, Word};
use std::arch::x86_64::{
    __m512i, _mm512_add_epi32, _mm512_add_epi64, _mm512_cmplt_epu32_mask, _mm512_loadu_si512,
    _mm512_mask_add_epi32, _mm512_rol_epi32, _mm512_set1_epi32, _mm512_shuffle_i32x4, _mm512_storeu_si512,
    _mm512_sub_epi32, _mm512_sub_epi64, _mm512_unpackhi_epi32, _mm512_unpackhi_epi64, _mm512_unpacklo_epi32,
    _mm512_unpacklo_epi64, _mm512_xor_si512,
};

/// Counter offset of each block in a register.
const COUNTER_OFFSETS: [u32; LANES] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];

/// One add, XOR and rotate step of four quarter rounds.
macro_rules! step {
    ($x:ident, $bits:literal, $([$a:literal, $b:literal, $d:literal]),*) => {
        $($x[$a] = _mm512_add_epi32($x[$a], $x[$b]);)*
        $($x[$d] = _mm512_xor_si512($x[$d], $x[$a]);)*
        $($x[$d] = _mm512_rol_epi32::<$bits>($x[$d]);)*
    };
}

macro_rules! quarters {
    ($x:ident, $([$a:literal, $b:literal, $c:literal, $d:literal]),*) => {
        step!($x, 16, $([$a, $b, $d]),*);
        step!($x, 12, $([$c, $d, $b]),*);
        step!($x, 8, $([$a, $b, $d]),*);
        step!($x, 7, $([$c, $d, $b]),*);
    };
}

/// Returns the initial state of sixteen blocks, with one register per word position (RFC 8439, section 2.3,
/// but with Bernstein's 64-bit counter and 64-bit stream ID).
#[inline]
#[target_feature(enable = "avx512f")]
fn initial_state(key: &[u32; 8], counter: u64, stream: u64) -> [__m512i; WORDS] {
    let mut x = [_mm512_set1_epi32(stream as i32); WORDS];
    x[15] = _mm512_set1_epi32((stream >> 32) as i32);
    for i in 0..4 {
        x[i] = _mm512_set1_epi32(CONSTANTS[i] as i32);
    }
    for i in 0..8 {
        x[4 + i] = _mm512_set1_epi32(key[i] as i32);
    }
    let low = _mm512_set1_epi32(counter as i32);
    let high = _mm512_set1_epi32((counter >> 32) as i32);
    x[12] = _mm512_add_epi32(low, load(&COUNTER_OFFSETS));
    let has_carry = _mm512_cmplt_epu32_mask(x[12], low);
    x[13] = _mm512_mask_add_epi32(high, has_carry, high, _mm512_set1_epi32(1));
    x
}

/// Writes 32 blocks in column order, with one register per word position.
#[target_feature(enable = "avx512f")]
pub(super) fn columns(key: &[u32; 8], counter: u64, stream: u64, words: &mut [u32; BATCH_WORDS]) {
    let starts =
        [initial_state(key, counter, stream), initial_state(key, counter.wrapping_add(LANES as u64), stream)];
    // Forcing these vectors into memory makes the compiler align the stack, where it spills registers during
    // the rounds. Depending on where a thread's stack starts, unaligned spills cross cache lines and cost up
    // to 25% more.
    let [mut x, mut y] = *std::hint::black_box(&starts);
    for _ in 0..10 {
        quarters!(x, [0, 4, 8, 12], [1, 5, 9, 13], [2, 6, 10, 14], [3, 7, 11, 15]);
        quarters!(y, [0, 4, 8, 12], [1, 5, 9, 13], [2, 6, 10, 14], [3, 7, 11, 15]);
        quarters!(x, [0, 5, 10, 15], [1, 6, 11, 12], [2, 7, 8, 13], [3, 4, 9, 14]);
        quarters!(y, [0, 5, 10, 15], [1, 6, 11, 12], [2, 7, 8, 13], [3, 4, 9, 14]);
    }
    let (columns, _) = words.as_chunks_mut::<LANES>();
    for i in 0..WORDS {
        store(_mm512_add_epi32(x[i], starts[0][i]), &mut columns[i]);
        store(_mm512_add_epi32(y[i], starts[1][i]), &mut columns[WORDS + i]);
    }
}

/// Converts `words` from column order to standard key stream order.
#[target_feature(enable = "avx512f")]
pub(super) fn in_order(words: &mut [u32; BATCH_WORDS]) {
    for half in words.as_chunks_mut::<{ LANES * WORDS }>().0 {
        let blocks = blocks(half);
        for (block, row) in blocks.iter().zip(half.as_chunks_mut::<LANES>().0) {
            store(*block, row);
        }
    }
}

/// Loads sixteen blocks in column order and returns one register per block.
#[inline]
#[target_feature(enable = "avx512f")]
fn blocks(columns: &[u32; LANES * WORDS]) -> [__m512i; LANES] {
    let (columns, _) = columns.as_chunks::<LANES>();
    let mut registers = [load(&columns[0]); WORDS];
    for i in 1..WORDS {
        registers[i] = load(&columns[i]);
    }
    transpose(&registers)
}

/// Adds the key stream to `words`, or subtracts it. `words` must cover a whole number of 32-block batches.
#[target_feature(enable = "avx512f")]
pub(super) fn apply<W: Word, const PLUS: bool>(key: &[u32; 8], block: u64, words: &mut [W]) {
    let mut columns_of = [0; BATCH_WORDS];
    let sheaf = size_of_val(&columns_of) / size_of::<W>();
    let row = size_of::<__m512i>() / size_of::<W>();
    let mut counter = block;
    for words in words.chunks_exact_mut(sheaf) {
        columns(key, counter, 0, &mut columns_of);
        let halves = columns_of.as_chunks::<{ LANES * WORDS }>().0.iter();
        for (half, words) in halves.zip(words.chunks_exact_mut(sheaf / 2)) {
            for (mask, words) in blocks(half).iter().zip(words.chunks_exact_mut(row)) {
                combine::<W, PLUS>(words, *mask);
            }
        }
        counter = counter.wrapping_add(BLOCKS as u64);
    }
}

/// Adds `mask` to one register's worth of integers, or subtracts it.
#[allow(unsafe_code, reason = "loads and stores are intrinsics that take pointers")]
#[inline]
#[target_feature(enable = "avx512f")]
fn combine<W: Word, const PLUS: bool>(words: &mut [W], mask: __m512i) {
    assert_eq!(size_of_val(words), size_of::<__m512i>());
    let at: *mut __m512i = words.as_mut_ptr().cast();
    // SAFETY: `words` is exactly one register long, and every bit pattern is a valid `W`.
    unsafe {
        let old = _mm512_loadu_si512(at);
        let new = match (size_of::<W>(), PLUS) {
            (8, true) => _mm512_add_epi64(old, mask),
            (8, false) => _mm512_sub_epi64(old, mask),
            (_, true) => _mm512_add_epi32(old, mask),
            (_, false) => _mm512_sub_epi32(old, mask),
        };
        _mm512_storeu_si512(at, new);
    }
}

/// Transposes from one register per word position to one register per block.
#[inline]
#[target_feature(enable = "avx512f")]
fn transpose(x: &[__m512i; WORDS]) -> [__m512i; LANES] {
    let mut pairs = *x;
    for i in 0..8 {
        let a = x[2 * i];
        let b = x[2 * i + 1];
        (pairs[2 * i], pairs[2 * i + 1]) = (_mm512_unpacklo_epi32(a, b), _mm512_unpackhi_epi32(a, b));
    }
    // Each quarter of a register gets four words of one block.
    let mut fours = pairs;
    for i in 0..4 {
        for half in 0..2 {
            let a = pairs[4 * i + half];
            let b = pairs[4 * i + 2 + half];
            fours[4 * i + 2 * half] = _mm512_unpacklo_epi64(a, b);
            fours[4 * i + 2 * half + 1] = _mm512_unpackhi_epi64(a, b);
        }
    }
    let mut rows = fours;
    for i in 0..4 {
        let [a, b, c, d] = [fours[i], fours[4 + i], fours[8 + i], fours[12 + i]];
        let low = [_mm512_shuffle_i32x4::<0x44>(a, b), _mm512_shuffle_i32x4::<0x44>(c, d)];
        let high = [_mm512_shuffle_i32x4::<0xee>(a, b), _mm512_shuffle_i32x4::<0xee>(c, d)];
        rows[i] = _mm512_shuffle_i32x4::<0x88>(low[0], low[1]);
        rows[4 + i] = _mm512_shuffle_i32x4::<0xdd>(low[0], low[1]);
        rows[8 + i] = _mm512_shuffle_i32x4::<0x88>(high[0], high[1]);
        rows[12 + i] = _mm512_shuffle_i32x4::<0xdd>(high[0], high[1]);
    }
    rows
}

#[allow(unsafe_code, reason = "loads are intrinsics that take pointers")]
#[inline]
#[target_feature(enable = "avx512f")]
fn load(words: &[u32; LANES]) -> __m512i {
    // SAFETY: `words` holds exactly sixteen words.
    unsafe { _mm512_loadu_si512(words.as_ptr().cast()) }
}

#[allow(unsafe_code, reason = "stores are intrinsics that take pointers")]
#[inline]
#[target_feature(enable = "avx512f")]
fn store(register: __m512i, words: &mut [u32; LANES]) {
    // SAFETY: `words` holds exactly sixteen words.
    unsafe { _mm512_storeu_si512(words.as_mut_ptr().cast(), register) }
}
