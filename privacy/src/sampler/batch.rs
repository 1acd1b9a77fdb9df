//! Batched rejection sampling. Most attempts are decided by their first 64 random bits, in a branch-free loop
//! that the compiler vectorises. The few undecided attempts are then resolved one at a time.
//!
//! The batched path uses only integer arithmetic, so every machine gets the same noise from the same key.
//!
//! Table lookups are in a separate scalar loop, because SIMD gathers cost twice as much.
#![allow(clippy::inline_always, reason = "must be inlined to use the caller's CPU features")]
#![allow(clippy::needless_bitwise_bool, reason = "a branch would keep the loop from being vectorised")]

use rand_chacha::rand_core::Rng;

use super::{
    GaussianKind,
    table::{AliasSlot, AliasTable, CUT_BITS, NARROW_BITS, OFFSET_BITS, SLOT_BITS, SURE_BITS, TRIAL_BITS},
};
use kernels::simd::vectorised;

/// Number of attempts per batch.
const BATCH: usize = 512;
/// Number of samples that are added with SIMD when none of them was rejected.
const GROUP: usize = 16;
/// Sentinel for a rejected attempt.
const DROPPED: i64 = i64::MIN;

/// The 64 random bits of one attempt. From the most significant bit: alias table slot, fraction within the
/// slot, offset within the block, acceptance trial, sign.
#[derive(Debug, Clone, Copy)]
pub(super) struct AttemptBits(pub(super) u64);

impl AttemptBits {
    #[inline(always)]
    pub(super) fn slot(self) -> u64 {
        self.0 >> (64 - SLOT_BITS)
    }

    #[inline(always)]
    pub(super) fn fraction(self) -> u64 {
        self.0 >> (64 - SLOT_BITS - CUT_BITS) & ((1 << CUT_BITS) - 1)
    }

    /// Returns the offset extended by the eight bits of `low`, which matter only for wide blocks.
    #[inline(always)]
    pub(super) fn offset(self, low: u8) -> u64 {
        let leading = self.0 >> (TRIAL_BITS + 1) & ((1 << NARROW_BITS) - 1);
        leading << (OFFSET_BITS - NARROW_BITS) | u64::from(low)
    }

    #[inline(always)]
    pub(super) fn trial(self) -> u64 {
        self.0 >> 1 & ((1 << TRIAL_BITS) - 1)
    }
}

/// Returns the candidate noise of an attempt, and whether more random bits are needed to decide it.
#[inline(always)]
fn propose(table: &AliasTable, slot: AliasSlot, word: AttemptBits, low: u8) -> (i64, bool) {
    let (block, sure) = slot.choose(word.slot(), word.fraction() < slot.cut());
    let open = (word.trial() >> (TRIAL_BITS - SURE_BITS) >= sure) | (word.fraction() == slot.cut());
    (noise(table, word, low, block), open)
}

#[inline(always)]
fn noise(table: &AliasTable, word: AttemptBits, low: u8, block: u64) -> i64 {
    let size = table.shape.position(block, word.offset(low)) as i64;
    let sign = ((word.0 & 1) as i64).wrapping_neg();
    // For the discrete Gaussian, reject −0 so that 0 is not counted twice.
    let twice = (table.kind == GaussianKind::Discrete) & (size.wrapping_add(sign) == -1);
    if twice { DROPPED } else { (size ^ sign).wrapping_sub(sign) }
}

/// Resolves an attempt that its first 64 bits left undecided.
fn decide(table: &AliasTable, word: AttemptBits, low: u8, random: &mut impl Rng) -> i64 {
    let block = table.block(word, random);
    let kept = table.accepts(block, word.offset(low), word.trial(), random);
    if kept { noise(table, word, low, block) } else { DROPPED }
}

/// Samples one noise value.
pub(super) fn single(table: &AliasTable, random: &mut impl Rng) -> i64 {
    loop {
        let word = AttemptBits(random.next_u64());
        let low = if table.wide() { random.next_u32() as u8 } else { 0 };
        let (noise, open) = propose(table, table.slot(word), word, low);
        let noise = if open { decide(table, word, low, random) } else { noise };
        if noise != DROPPED {
            return noise;
        }
    }
}

/// A batch of sampling attempts and their outcomes.
#[derive(Debug)]
pub(super) struct AttemptBatch {
    words: [u8; 8 * BATCH],
    low: [u8; BATCH],
    slots: [AliasSlot; BATCH],
    pub(super) noise: [i64; BATCH],
    /// Non-zero for each attempt that is still undecided.
    pub(super) open: [u8; BATCH],
}

impl AttemptBatch {
    pub(super) const EMPTY: Self = Self {
        words: [0; 8 * BATCH],
        low: [0; BATCH],
        slots: [AliasSlot::NONE; BATCH],
        noise: [0; BATCH],
        open: [0; BATCH],
    };

    pub(super) fn fill(&mut self, table: &AliasTable, random: &mut impl Rng) {
        random.fill_bytes(&mut self.words);
        if table.wide() {
            random.fill_bytes(&mut self.low);
        }
    }

    #[inline(always)]
    fn word(&self, i: usize) -> AttemptBits {
        AttemptBits(u64::from_le_bytes(self.words.as_chunks().0[i]))
    }

    /// Computes the candidates of all attempts, using the widest SIMD instructions available.
    pub(super) fn propose(&mut self, table: &AliasTable) {
        self.look_up_slots(table);
        vectorised(
            #[inline(always)]
            || self.propose_anywhere(table),
        );
    }

    /// Looks up each attempt's slot. This is a separate scalar loop, because SIMD gathers are slow.
    #[inline(never)]
    pub(super) fn look_up_slots(&mut self, table: &AliasTable) {
        let (words, _) = self.words.as_chunks();
        for (slot, word) in self.slots.iter_mut().zip(words) {
            *slot = table.slot(AttemptBits(u64::from_le_bytes(*word)));
        }
    }

    #[inline(always)]
    pub(super) fn propose_anywhere(&mut self, table: &AliasTable) {
        for i in 0..BATCH {
            let (noise, open) = propose(table, self.slots[i], self.word(i), self.low[i]);
            (self.noise[i], self.open[i]) = (noise, u8::from(open));
        }
    }

    fn decide(&mut self, table: &AliasTable, random: &mut impl Rng) {
        for eighth in 0..BATCH / 8 {
            let mut open = u64::from_le_bytes(self.open.as_chunks().0[eighth]);
            while open != 0 {
                let i = 8 * eighth + open.trailing_zeros() as usize / 8;
                self.noise[i] = decide(table, self.word(i), self.low[i], random);
                open &= open - 1;
            }
        }
    }
}

/// Adds a noise sample multiplied by `unit` to each element of `sum`, wrapping on overflow.
pub(super) fn add(table: &AliasTable, mut sum: &mut [i64], unit: i64, random: &mut impl Rng) {
    let mut batch = AttemptBatch::EMPTY;
    while !sum.is_empty() {
        batch.fill(table, random);
        batch.propose(table);
        batch.decide(table, random);
        let done = vectorised(
            #[inline(always)]
            || add_kept(&batch.noise, sum, unit),
        );
        sum = &mut sum[done..];
    }
}

/// Adds the accepted samples to the leading elements of `sum`. Returns the number of elements that received
/// noise.
#[inline(always)]
fn add_kept(noise: &[i64; BATCH], sum: &mut [i64], unit: i64) -> usize {
    let mut at = 0;
    for group in noise.as_chunks::<GROUP>().0 {
        let is_whole = group.iter().fold(true, |whole, noise| whole & (*noise != DROPPED));
        if let Some(numbers) = sum[at..].first_chunk_mut::<GROUP>().filter(|_| is_whole) {
            for (x, noise) in numbers.iter_mut().zip(group) {
                *x = x.wrapping_add(noise.wrapping_mul(unit));
            }
            at += GROUP;
            continue;
        }
        for noise in group {
            let Some(x) = sum.get_mut(at) else { return at };
            let kept = *noise != DROPPED;
            *x = x.wrapping_add(if kept { noise.wrapping_mul(unit) } else { 0 });
            at += usize::from(kept);
        }
    }
    at
}
