//! An exact sampler that uses 32 random bits per sample. DP-SGD needs a sample for every parameter in every
//! step, so halving the key stream halves the cipher's cost.
//!
//! The distribution is that of [`Kind::Rounded`](super::Kind), with the same exactness. The half-line is
//! divided into blocks `[jw, (j+1)w)`, where `w = 2^k` is at most σ/128. The area under the density has two
//! parts:
//!
//! * Each block has a *box* whose height is the density at its right end. A point in a box is uniform in the
//!   block and is always accepted.
//! * The *residuals* above the boxes stack into one box of width w and height 1, for any σ, and fill nearly
//!   half
//!   of it. A uniform height `h` in (0, 1) selects the block in which the density falls to `h`, at
//!   `y = √(−2 ln h)·σ/w` blocks from 0. A point `t` in that block is accepted if it lies before `y`.
//!
//! The alias method chooses among the boxes and the residual, so one table lookup decides 99% of samples.
//! Undecided samples take more random bits, up to 256, which are compared in 384-bit arithmetic.
//!
//! From the most significant bit, a sample's 32 bits hold the alias table slot, the fraction within the slot,
//! the offset within the block and the sign. Extra bits come from an auxiliary stream.
//!
//! The standard deviation must be from 2^7 to 2^21 quanta. All other noise uses the 64-bit sampler.
#![allow(clippy::inline_always, reason = "must be inlined to use the caller's CPU features")]
#![allow(clippy::needless_bitwise_bool, reason = "a branch would keep the loop from being vectorised")]

use std::num::NonZeroU64;

use rand_chacha::rand_core::Rng;

use super::{
    NoiseStream, ReleaseKey,
    fixed::Fixed384,
    table::{Ratio, aliases, density, probabilities},
};
use kernels::simd::vectorised;
use keystream::{BATCH_WORDS, ColumnOrderStream};

const SLOT_BITS: u32 = 12;
const SLOTS: usize = 1 << SLOT_BITS;
/// Total number of bits for the fraction and the offset.
const FREE_BITS: u32 = 31 - SLOT_BITS;
/// Minimum number of fraction bits, which keeps ties with a slot's cut rare.
const LEAST_FRACTION_BITS: u32 = 5;
/// Bit of the vector number that selects the auxiliary stream.
const AUXILIARY_STREAM: u32 = 1 << 31;
/// Number of samples per batch.
pub const DRAWS: usize = BATCH_WORDS;

/// The range of −ln(height) in which `f64` may decide, and the safety margin on the position. From 2⁻²⁰ to
/// 13.8, the logarithm of a 64-bit height is accurate to 2⁻⁴⁴, so y (below 1,350) is accurate to 3e-11.
const SURE_LOG: std::ops::Range<f64> = 1.0 / 1_048_576.0..13.8;
const SURE_PLACE: f64 = 1e-9;

/// A sampler of the rounded Gaussian that uses 32 random bits per sample.
#[derive(Debug, Clone)]
pub struct GaussianSampler32 {
    /// The alias table. From the least significant bit, each entry holds the slot's alias and the leading
    /// bits of its cut. Outcome 0 is the residual, and outcome `j + 1` is the box of block `j`.
    slots: Box<[u32; SLOTS]>,
    exact_cuts: Vec<[u64; 3]>,
    fields: BitLayout,
    /// The standard deviation in blocks, σ/w.
    scale: f64,
    /// `w²/2σ²`
    kappa: Ratio,
    exact_kappa: Fixed384,
}

/// Bit layout of a sample's 32 random bits.
#[derive(Debug, Clone, Copy)]
struct BitLayout {
    /// Number of bits for the position within a block, in units of ½.
    offset_bits: u32,
    offset_mask: u32,
    fraction_mask: u32,
}

impl BitLayout {
    fn new(offset_bits: u32) -> Self {
        let mask = |bits: u32| (1 << bits) - 1;
        Self { offset_bits, offset_mask: mask(offset_bits), fraction_mask: mask(FREE_BITS - offset_bits) }
    }

    #[inline(always)]
    fn slot(word: u32) -> u32 {
        word >> (32 - SLOT_BITS)
    }

    #[inline(always)]
    fn fraction(self, word: u32) -> u32 {
        word.wrapping_shr(self.offset_bits.wrapping_add(1)) & self.fraction_mask
    }

    #[inline(always)]
    fn offset(self, word: u32) -> u32 {
        word >> 1 & self.offset_mask
    }

    /// Returns the candidate noise for `word` and its table entry, and whether more random bits are needed to
    /// decide it.
    #[inline(always)]
    fn propose(self, word: u32, slot: u32) -> (i32, bool) {
        let cut = slot >> SLOT_BITS;
        let other = slot & (SLOTS as u32 - 1);
        let fraction = self.fraction(word);
        let outcome = if fraction < cut { Self::slot(word) } else { other };
        let noise = self.noise(word, outcome.wrapping_sub(1), self.offset(word));
        (noise, (outcome == 0) | (fraction == cut))
    }

    /// Rounds a position given in units of ½ to the nearest integer, and applies the sign bit of `word`.
    #[inline(always)]
    fn noise(self, word: u32, block: u32, offset: u32) -> i32 {
        let size = block.wrapping_shl(self.offset_bits).wrapping_add(offset).wrapping_add(1) >> 1;
        let sign = (word & 1).wrapping_neg();
        (size ^ sign).wrapping_sub(sign) as i32
    }
}

impl GaussianSampler32 {
    /// Creates a sampler with this variance. Returns `None` if the standard deviation is not from 2^7 to
    /// 2^21, in which case use a [`GaussianSampler`](super::GaussianSampler).
    pub fn new(variance: NonZeroU64) -> Option<Self> {
        let variance = variance.get();
        let width = (variance.ilog2() / 2).checked_sub(7)?;
        let offset_bits = width + 1;
        let fraction_bits = FREE_BITS.checked_sub(offset_bits).filter(|bits| *bits >= LEAST_FRACTION_BITS)?;
        let kappa = Ratio { numerator: 1 << (2 * width), denominator: u128::from(variance) << 1 };
        // The mass beyond the last block is below 2^-130.
        let blocks = (93 * kappa.denominator / kappa.numerator).isqrt() as u64 + 1;
        // A block's box is as high as the density at the start of the next block. The residual has height 1,
        // like a box before block 0.
        let aliases = aliases(probabilities(blocks, kappa, SLOT_BITS), SLOT_BITS);
        let slot = |own: usize| {
            let (cut, other) = aliases[own];
            let cut = cut.map_or(1 << fraction_bits, |cut| cut[0] >> (64 - fraction_bits));
            (cut as u32) << SLOT_BITS | other as u32
        };
        Some(Self {
            slots: Box::new(std::array::from_fn(slot)),
            exact_cuts: aliases.iter().map(|(cut, _)| cut.unwrap_or([u64::MAX; 3])).collect(),
            fields: BitLayout::new(offset_bits),
            scale: (variance as f64).sqrt() / (1_u64 << width) as f64,
            kappa,
            exact_kappa: Fixed384::ratio(kappa.numerator, kappa.denominator),
        })
    }

    /// Returns the noise generator for one shard of one vector of a release.
    ///
    /// # Panics
    /// Panics if the vector's number is 2^31 or more.
    pub fn draws_of(&self, release: &ReleaseKey, vector: u32, shard: u32) -> NoiseBatches<'_> {
        assert!(vector < AUXILIARY_STREAM, "32-bit sampler: vector index {vector} must be below 2^31");
        NoiseBatches {
            sampler: self,
            columns: release.columns(vector, shard),
            beside: release.stream(vector | AUXILIARY_STREAM, shard),
            words: [0; DRAWS],
            slots: [0; DRAWS],
            noise: [0; DRAWS],
            open: [0; DRAWS],
        }
    }

    /// Returns whether the fraction in `word` is below the slot's cut. Ties are broken with more random bits.
    fn is_below_cut(&self, word: u32, slot: u32, random: &mut impl Rng) -> bool {
        let fraction = self.fields.fraction(word);
        let cut = slot >> SLOT_BITS;
        if fraction != cut {
            return fraction < cut;
        }
        let bits = FREE_BITS - self.fields.offset_bits;
        let mut leading = u64::from(fraction);
        let exact = &self.exact_cuts[BitLayout::slot(word) as usize];
        for limb in exact {
            let more = random.next_u64();
            let draw = leading << (64 - bits) | more >> bits;
            if draw != *limb {
                return draw < *limb;
            }
            leading = more;
        }
        false
    }

    /// Completes the sample that starts with `word`, using as many further random bits as needed.
    fn decide(&self, mut word: u32, random: &mut impl Rng) -> i32 {
        loop {
            let own = BitLayout::slot(word);
            let slot = self.slots[own as usize];
            let (noise, open) = self.fields.propose(word, slot);
            if !open {
                return noise;
            }
            let outcome = if self.is_below_cut(word, slot, random) { own } else { slot & (SLOTS as u32 - 1) };
            if let Some(block) = outcome.checked_sub(1) {
                return self.fields.noise(word, block, self.fields.offset(word));
            }
            if let Some((block, offset)) = self.sample_residual(random) {
                return self.fields.noise(word, block as u32, offset as u32);
            }
            word = random.next_u32();
        }
    }

    /// Samples a point in the residual. Returns its block and offset, or `None` if it lies above the density.
    fn sample_residual(&self, random: &mut impl Rng) -> Option<(u64, u64)> {
        let [height, place] = [random.next_u64(), random.next_u64()];
        let one = 2.0_f64.powi(-64);
        let log = -libm::log((height as f64 + 0.5) * one);
        let y = libm::sqrt(2.0 * log) * self.scale;
        let block = y as u64;
        let part = y - block as f64;
        let t = place as f64 * one;
        let sure = SURE_LOG.contains(&log)
            && part > SURE_PLACE
            && part < 1.0 - SURE_PLACE
            && (t - part).abs() > SURE_PLACE;
        let (block, kept) = if sure {
            (block, t < part)
        } else {
            self.sample_residual_exactly([height, place], block, random)
        };
        kept.then(|| (block, place >> (64 - self.fields.offset_bits)))
    }

    /// Decides a residual sample with 192 more bits each of height and position, starting from an estimate of
    /// the block. The probability that these bits are insufficient is below 2⁻²⁰⁰.
    #[cold]
    fn sample_residual_exactly(
        &self,
        [height, place]: [u64; 2],
        mut block: u64,
        random: &mut impl Rng,
    ) -> (u64, bool) {
        let mut more =
            |first| Fixed384([first, random.next_u64(), random.next_u64(), random.next_u64(), 0, 0]);
        let height = more(height);
        let t = more(place);
        while block < SLOTS as u64 && density(block + 1, self.kappa) > height {
            block += 1;
        }
        while block > 0 && density(block, self.kappa) <= height {
            block -= 1;
        }
        let scaled = self.exact_kappa.mul(t);
        let fall = Fixed384::exp_negative(0, scaled.times(2 * block).add(scaled.mul(t)));
        (block, height < density(block, self.kappa).mul(fall))
    }
}

/// A generator of noise in batches of [`DRAWS`] samples.
pub struct NoiseBatches<'a> {
    sampler: &'a GaussianSampler32,
    columns: ColumnOrderStream,
    beside: NoiseStream,
    words: [u32; DRAWS],
    slots: [u32; DRAWS],
    noise: [i32; DRAWS],
    /// Non-zero for each sample that is still undecided.
    open: [u8; DRAWS],
}

// Keeps the noise out of logs.
impl std::fmt::Debug for NoiseBatches<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Draws(secret)")
    }
}

impl NoiseBatches<'_> {
    /// Returns the next batch of samples, each with magnitude at most 14σ + 1.
    pub fn next_batch(&mut self) -> &[i32; DRAWS] {
        self.columns.next(&mut self.words);
        look_up_slots(&self.sampler.slots, &self.words, &mut self.slots);
        vectorised(
            #[inline(always)]
            || self.propose(),
        );
        for eighth in 0..DRAWS / 8 {
            let mut open = u64::from_le_bytes(self.open.as_chunks().0[eighth]);
            while open != 0 {
                let i = 8 * eighth + open.trailing_zeros() as usize / 8;
                self.noise[i] = self.sampler.decide(self.words[i], &mut self.beside);
                open &= open - 1;
            }
        }
        &self.noise
    }

    #[inline(always)]
    fn propose(&mut self) {
        let fields = self.sampler.fields;
        for i in 0..DRAWS {
            let (noise, open) = fields.propose(self.words[i], self.slots[i]);
            (self.noise[i], self.open[i]) = (noise, u8::from(open));
        }
    }
}

/// Looks up each sample's slot. This is a separate scalar loop, because SIMD gathers are slow.
#[inline(never)]
fn look_up_slots(slots: &[u32; SLOTS], words: &[u32; DRAWS], found: &mut [u32; DRAWS]) {
    for (found, word) in found.iter_mut().zip(words) {
        *found = slots[BitLayout::slot(*word) as usize];
    }
}

#[cfg(test)]
mod tests;
