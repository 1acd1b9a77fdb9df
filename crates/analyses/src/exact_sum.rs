//! Sums of real numbers that do not depend on the order or the grouping of their terms.
//!
//! Each term is truncated to a fixed-point number and added to 30-bit limbs. Limbs add like ordinary integers,
//! so they can be masked and summed across sites.

use crate::count::Count;

const LIMB_BITS: u32 = 30;
const LIMB_MASK: u128 = (1 << LIMB_BITS) - 1;

/// A sum of terms below 2^(15·`N`) in magnitude, in units of 2^(−15·`N`). It takes `N` words.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExactSum<const N: usize>([i64; N]);

/// For standardised terms: a range of 2^60 and a unit of 2^-60.
pub(crate) type NarrowSum = ExactSum<4>;
/// For raw values and their squares: a range of 2^210 and a unit of 2^-210.
pub(crate) type WideSum = ExactSum<14>;

/// The largest magnitude of a raw value. The square of a difference of two such values fits a [`WideSum`].
pub(crate) const MAX_VALUE: f64 = 1e30;

impl<const N: usize> ExactSum<N> {
    pub(crate) const WORDS: usize = N;
    pub(crate) const ZERO: Self = Self([0; N]);
    const FRACTION_BITS: i32 = 15 * N as i32;

    /// Adds a term. Returns false and adds nothing if the term is out of range or not finite.
    #[inline]
    pub(crate) fn add(&mut self, term: f64) -> bool {
        let bits = term.to_bits();
        let exponent = ((bits >> 52) & 0x7ff) as i32 - 1023;
        if exponent >= Self::FRACTION_BITS {
            return false;
        }
        if exponent < -Self::FRACTION_BITS {
            return true;
        }
        let mantissa = (bits & ((1 << 52) - 1)) | (1 << 52);
        let position = exponent - 52 + Self::FRACTION_BITS;
        let (mantissa, position) = (mantissa >> (-position).max(0), position.max(0) as u32);
        let mut rest = u128::from(mantissa) << (position % LIMB_BITS);
        let sign = if term < 0.0 { -1 } else { 1 };
        let mut limb = (position / LIMB_BITS) as usize;
        while rest != 0 {
            self.0[limb] += sign * (rest & LIMB_MASK) as i64;
            rest >>= LIMB_BITS;
            limb += 1;
        }
        true
    }

    /// Appends the words to an answer. Carries are propagated first, so the words reveal only the sum.
    pub(crate) fn write(&self, answer: &mut Vec<i64>) {
        answer.extend(propagate_carries(self.0.map(i128::from)).map(|limb| limb as i64));
    }

    pub(crate) fn total(&self) -> f64 {
        Self::value(&self.0)
    }

    /// Appends `M` sums to an answer. Each item has one term of each sum, which must be in range.
    pub(crate) fn write_totals<const M: usize>(items: impl Iterator<Item = [f64; M]>, answer: &mut Vec<i64>) {
        let mut sums = [Self::ZERO; M];
        for terms in items {
            for (sum, term) in sums.iter_mut().zip(terms) {
                sum.add(term);
            }
        }
        for sum in sums {
            sum.write(answer);
        }
    }

    /// Returns the value of `N` words that were summed over sites.
    pub(crate) fn value(words: &[i64]) -> f64 {
        let limbs = propagate_carries::<N>(std::array::from_fn(|index| i128::from(words[index])));
        let sign = if limbs[N - 1] < 0 { -1 } else { 1 };
        let magnitude = propagate_carries(limbs.map(|limb| sign * limb));
        let units =
            magnitude.iter().rev().fold(0.0, |high, &limb| high * f64::from(1 << LIMB_BITS) + limb as f64);
        sign as f64 * libm::scalbn(units, -Self::FRACTION_BITS)
    }
}

impl NarrowSum {
    /// Adds the products of two slices of equal length. The result is that of [`Self::add`] for each product.
    ///
    /// Each product is split into a multiple of 2^-20 and a rest. Adding a large constant moves each part into the low bits of
    /// a mantissa, and those bits are summed as integers in a loop that vectorises.
    pub(crate) fn add_products(&mut self, left: &[f64], right: &[f64]) -> bool {
        const UNIT: f64 = 1.0 / (1_u64 << 60) as f64;
        // The last bits of these are worth 2^-20 and 2^-60.
        const COARSE: f64 = 1.5 * (1_u64 << 32) as f64;
        const FINE: f64 = 1.5 / 256.0;
        let terms = || left.iter().zip(right).map(|(a, b)| a * b);
        let (mut coarse, mut fine, mut changed_bits) = (0_u64, 0_u64, 0);
        for term in terms() {
            let high = term + COARSE;
            let rest = term - (high - COARSE);
            let low = rest + FINE;
            // `add` truncates, so rounding away from zero is undone.
            let excess = if (low - FINE - rest) * term > 0.0 { UNIT.copysign(term) } else { 0.0 };
            coarse = coarse.wrapping_add(high.to_bits());
            fine = fine.wrapping_add((low - excess).to_bits());
            changed_bits |= high.to_bits() ^ COARSE.to_bits();
        }
        // A large term changes the exponent, and more terms could overflow.
        let count = terms().len() as u64;
        if changed_bits >> 52 != 0 || count > 1 << 11 {
            return terms().filter(|&term| !self.add(term)).count() == 0;
        }
        let units =
            |sum: u64, zero: f64| i128::from(sum.wrapping_sub(zero.to_bits().wrapping_mul(count)) as i64);
        let limbs = propagate_carries([(units(coarse, COARSE) << 40) + units(fine, FINE), 0, 0, 0]);
        for (total, limb) in self.0.iter_mut().zip(limbs) {
            *total += limb as i64;
        }
        true
    }
}

/// Returns the unique representation in which every limb but the last is in `0..2^30`.
fn propagate_carries<const N: usize>(mut limbs: [i128; N]) -> [i128; N] {
    for index in 1..N {
        limbs[index] += limbs[index - 1] >> LIMB_BITS;
        limbs[index - 1] &= LIMB_MASK as i128;
    }
    limbs
}

/// Reads the parts of a sum in the order in which the sites wrote them. The caller has checked its length.
#[derive(Debug)]
pub(crate) struct SumReader<'a>(pub(crate) &'a [i64]);

impl<'a> SumReader<'a> {
    fn take(&mut self, words: usize) -> &'a [i64] {
        let (first, rest) = self.0.split_at(words);
        self.0 = rest;
        first
    }

    /// Reads a count. It is clamped to the possible range, so that adding counts cannot overflow.
    pub(crate) fn count(&mut self) -> u64 {
        self.take(1)[0].clamp(0, crate::MAX_ROWS as i64) as u64
    }

    /// Reads a count of rows and of their people.
    pub(crate) fn tally(&mut self) -> Count {
        Count::from_word(self.take(1)[0])
    }

    pub(crate) fn tallies(&mut self, length: usize) -> Vec<Count> {
        (0..length).map(|_| self.tally()).collect()
    }

    pub(crate) fn narrow(&mut self) -> f64 {
        NarrowSum::value(self.take(NarrowSum::WORDS))
    }

    pub(crate) fn wide(&mut self) -> f64 {
        WideSum::value(self.take(WideSum::WORDS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words<const N: usize>(terms: &[f64]) -> Vec<i64> {
        let mut sum = ExactSum::<N>::ZERO;
        assert!(terms.iter().all(|&term| sum.add(term)));
        let mut words = Vec::new();
        sum.write(&mut words);
        assert!(words.iter().all(|word| word.abs() <= crate::word_bound(terms.len() as u64)));
        words
    }

    #[test]
    fn large_terms_cancel_without_absorbing_small_ones() {
        assert_eq!(WideSum::value(&words::<14>(&[1e60, 0.1, -1e60])), 0.1);
        assert_eq!(NarrowSum::value(&words::<4>(&[-1e18, -0.375, 1e18, 0.0, 1e-300])), -0.375);
    }

    #[test]
    fn the_largest_terms_stay_within_the_word_bound() {
        let largest = libm::scalbn(1.0, 60).next_down();
        for term in [largest, -largest] {
            assert_eq!(NarrowSum::value(&words::<4>(&[term, term])), 2.0 * term);
        }
    }

    #[test]
    fn a_block_of_products_has_the_same_words_as_its_terms() {
        for exponent in -70..40 {
            let left: Vec<f64> =
                (0..259).map(|i| libm::scalbn(libm::sin(f64::from(i)), exponent - i % 9)).collect();
            let right: Vec<f64> = (0..259).map(|i| f64::from(i % 7) - 2.0).collect();
            let (mut sum, mut written) = (NarrowSum::ZERO, Vec::new());
            assert!(sum.add_products(&left, &right));
            sum.write(&mut written);
            let terms: Vec<f64> = left.iter().zip(&right).map(|(a, b)| a * b).collect();
            assert_eq!(written, words::<4>(&terms), "{exponent}");
            assert!(!sum.add_products(&[1.0, f64::NAN, 1.0, 1.0], &[1.0; 4]));
        }
    }

    #[test]
    fn terms_out_of_range_are_refused() {
        let mut sum = NarrowSum::ZERO;
        for term in [libm::scalbn(1.0, 60), f64::NEG_INFINITY, f64::NAN] {
            assert!(!sum.add(term));
        }
        assert_eq!(sum.0, [0; 4]);
    }
}
