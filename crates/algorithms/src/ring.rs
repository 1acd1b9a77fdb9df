//! The integers of one update as secure aggregation sums them up: those that [`crate::fold`] would add for it, and behind
//! them the scalars that a mean is divided by.
//!
//! Masks are added to these words, so that nobody can vet them afterwards: whoever makes them checks every value first.
//! Sums of them have the same bits as those of an [`Accumulator`](crate::fold::Accumulator) that saw each update, and so
//! have the means and the model that follow.
//!
//! ```text
//! for each fold its integers │ examples │ examples of whoever tells a loss │ their summed loss
//! ```
//!
//! Large models may have sums of 32 bits ([`Bounds`]): half the traffic, and integers that are as much coarser as it takes
//! for no sum to wrap around. Nothing is clipped for it: an update that does not fit is refused.

use crate::{
    Vectors,
    fold::{ELEMENT_MAX, Fold, UploadFacts, WEIGHT_MAX, Weighting, impossible, quantise, unit},
};
use std::sync::Arc;

/// Words behind the integers of the folds.
const SCALARS: usize = 3;
/// Elements that are checked and encoded while they are in the nearest cache.
const BLOCK: usize = 4_096;
/// Largest number of examples that counts in sums of 32 bits: with it those of the largest round have a sum that fits.
pub const NARROW_WEIGHT_MAX: u64 = 1 << 18;
/// log₂ of the largest sum in 32 bits, which leaves room for the rounding of its parts.
const NARROW_SUM_BITS: i32 = 30;

/// Integers that wrap around: the words of an update, or of a sum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Integers {
    /// Integers of 32 bits.
    Narrow(Vec<i32>),
    /// Integers of 64 bits.
    Wide(Vec<i64>),
}

impl Default for Integers {
    fn default() -> Self {
        Self::Wide(Vec::new())
    }
}

impl AsRef<[u8]> for Integers {
    /// Their bytes as they travel.
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Narrow(words) => bytemuck::cast_slice(words),
            Self::Wide(words) => bytemuck::cast_slice(words),
        }
    }
}

impl Integers {
    /// Number of integers.
    pub fn len(&self) -> usize {
        match self {
            Self::Narrow(words) => words.len(),
            Self::Wide(words) => words.len(),
        }
    }

    /// Tells whether there is none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn get(&self, at: usize) -> i64 {
        match self {
            Self::Narrow(words) => words[at].into(),
            Self::Wide(words) => words[at],
        }
    }

    /// The same integers in 64 bits.
    pub fn widened(self) -> Vec<i64> {
        match self {
            Self::Narrow(words) => words.into_iter().map(i64::from).collect(),
            Self::Wide(words) => words,
        }
    }
}

/// Why there are no words for an update, or none that can be its sum.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum RingError {
    /// Not a number, or infinite.
    #[error("`{name}`[{at}] is {value}, expected a finite number")]
    NotFinite {
        /// Name of the vector.
        name: String,
        /// Place in the vector.
        at: usize,
        /// Value found.
        value: f32,
    },
    /// Outside of the fixed-point format.
    #[error("`{name}` has an element of magnitude {magnitude:.4e}, at most {ELEMENT_MAX} fits")]
    Range {
        /// Name of the vector.
        name: String,
        /// Magnitude after the fold's factor.
        magnitude: f64,
    },
    /// Beyond the range that a run file sets for sums of 32 bits.
    #[error(
        "`{name}` has an element beyond `secure.range` = {range:?}; {enough:?} would do, or `secure.bits` = 64"
    )]
    Bound {
        /// Name of the vector.
        name: String,
        /// The range.
        range: f64,
        /// A range in which the element is.
        enough: f64,
    },
    /// No updates can have this sum: masks are left on it, or somebody has sent what is no update.
    #[error("the sum of {uploads} updates is impossible: word {at} is {value}")]
    Sum {
        /// Updates in the sum.
        uploads: usize,
        /// Place of the word.
        at: usize,
        /// Value of the element.
        value: i64,
    },
}

/// Number of words for an update of vectors of these names and lengths.
///
/// # Panics
/// If a fold reads a vector that is not among them.
pub fn length(folds: &[Fold], shapes: &[(&'static str, usize)]) -> usize {
    folds.iter().map(|fold| length_of(fold, shapes)).sum::<usize>() + SCALARS
}

fn length_of(fold: &Fold, shapes: &[(&'static str, usize)]) -> usize {
    let found = shapes.iter().find(|(name, _)| *name == fold.from);
    found.expect("a fold reads what its rule uploads").1
}

/// Rule by which elements become integers: the same for all members of a round.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Ring {
    /// 64 bits: the integers of [`crate::fold`].
    Wide,
    /// 32 bits, of which as many are behind the point as the bounds allow.
    Narrow(Bounds),
}

/// Bounds with which the sum of a round's updates fits into 32 bits.
///
/// With `f = 30 − ⌈log₂(members · range · weight)⌉` bits behind the point all contributions together are at most 2³⁰.
/// Rounding adds at most ½ to each, so 2¹¹ for [`UPLOADS_MAX`](crate::fold::UPLOADS_MAX) of them: no sum reaches 2³¹.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Bounds {
    /// Members of the round: there are no more updates.
    pub members: usize,
    /// Largest magnitude of an element after its fold's factor, at most [`ELEMENT_MAX`].
    pub range: f64,
    /// Largest number of examples by which an update counts, at most [`NARROW_WEIGHT_MAX`].
    pub weight: u64,
}

impl Bounds {
    /// Bits behind the point with which so many values of at most that magnitude have a sum of at most 2³⁰.
    fn fraction_bits(&self, magnitude: f64) -> i32 {
        let bits = (self.members as f64 * magnitude).to_bits();
        // ⌈log₂⌉ from the float's own exponent: workers and coordinator must agree, whatever their logarithms do.
        let exponent = (bits >> (f64::MANTISSA_DIGITS - 1)) as i32 - (f64::MAX_EXP - 1);
        let is_power_of_two = bits << (64 - (f64::MANTISSA_DIGITS - 1)) == 0;
        NARROW_SUM_BITS - exponent - i32::from(!is_power_of_two)
    }
}

impl Ring {
    /// Words of an update, whose vectors of those names and lengths lie end to end in `values`. `loss`: its mean training
    /// loss.
    ///
    /// # Errors
    /// Fails if a value is not finite or does not fit.
    ///
    /// # Panics
    /// Panics if a fold reads a vector that is not among the shapes, or `values` is shorter than all of them.
    pub fn encode(
        &self,
        folds: &[Fold],
        shapes: &[(&'static str, usize)],
        values: &[f32],
        facts: &UploadFacts,
        loss: Option<f64>,
    ) -> Result<Integers, RingError> {
        let facts = UploadFacts { examples: facts.examples.clamp(1, self.weight_max()), ..*facts };
        let scalars = self.scalars(facts.examples, loss);
        Ok(match self {
            Self::Wide => Integers::Wide(self.words(folds, shapes, values, &facts, scalars, |word| word)?),
            // The bounds were checked.
            Self::Narrow(_) => {
                Integers::Narrow(self.words(folds, shapes, values, &facts, scalars, |word| word as i32)?)
            }
        })
    }

    fn words<W>(
        &self,
        folds: &[Fold],
        shapes: &[(&'static str, usize)],
        values: &[f32],
        facts: &UploadFacts,
        scalars: [i64; SCALARS],
        word: impl Fn(i64) -> W,
    ) -> Result<Vec<W>, RingError> {
        let mut words = Vec::with_capacity(length(folds, shapes));
        for fold in folds {
            let before = shapes.iter().take_while(|(name, _)| *name != fold.from);
            let start: usize = before.map(|(_, length)| length).sum();
            let source = &values[start..start + length_of(fold, shapes)];
            let quanta = fold.quanta_of(facts, self.fraction_bits(fold));
            let mut largest = 0;
            for block in source.chunks(BLOCK) {
                largest = largest.max(magnitude(block));
                words.extend(block.iter().map(|value| word(quantise(*value, quanta))));
            }
            self.check(fold.from, source, f32::from_bits(largest), fold.factor(facts))?;
        }
        words.extend(scalars.map(word));
        Ok(words)
    }

    /// Examples, those of whoever tells a loss, and their summed loss.
    fn scalars(&self, examples: u64, loss: Option<f64>) -> [i64; SCALARS] {
        let examples = examples as i64;
        match loss.filter(|loss| loss.abs() <= self.loss_max()) {
            Some(loss) => [examples, examples, (loss * examples as f64 * self.loss_unit()).round() as i64],
            None => [examples, 0, 0],
        }
    }

    /// `largest`: magnitude of the vector's largest element.
    fn check(&self, name: &str, vector: &[f32], largest: f32, factor: f64) -> Result<(), RingError> {
        if !largest.is_finite() {
            let at = vector.iter().position(|value| !value.is_finite()).unwrap_or_default();
            return Err(RingError::NotFinite { name: name.into(), at, value: vector[at] });
        }
        let magnitude = f64::from(largest) * factor;
        match self {
            _ if magnitude > ELEMENT_MAX => Err(RingError::Range { name: name.into(), magnitude }),
            Self::Narrow(Bounds { range, .. }) if magnitude > *range => {
                // A power of two tells less of the update.
                let enough = 2.0_f64.powi(magnitude.log2().ceil() as i32);
                Err(RingError::Bound { name: name.into(), range: *range, enough })
            }
            _ => Ok(()),
        }
    }

    fn weight_max(&self) -> u64 {
        match self {
            Self::Wide => WEIGHT_MAX,
            Self::Narrow(bounds) => bounds.weight,
        }
    }

    /// Bits behind the point of a fold's integers.
    fn fraction_bits(&self, fold: &Fold) -> i32 {
        let Self::Narrow(bounds) = self else { return fold.fraction_bits() };
        let weight = match fold.weighting {
            Weighting::Examples => bounds.weight as f64,
            Weighting::Uniform => 1.0,
        };
        bounds.fraction_bits(bounds.range * weight).min(fold.fraction_bits())
    }

    /// Largest loss that is told: a larger one would leave the budget of a word.
    fn loss_max(&self) -> f64 {
        match self {
            Self::Wide => 1024.0,
            Self::Narrow(_) => 64.0,
        }
    }

    fn loss_unit(&self) -> f64 {
        match self {
            Self::Wide => 1_048_576.0,
            Self::Narrow(bounds) => {
                2.0_f64.powi(bounds.fraction_bits(self.loss_max() * bounds.weight as f64))
            }
        }
    }

    /// Means of so many updates, by the names that the folds give them, from the sum of their words.
    ///
    /// # Errors
    /// Fails if no updates can have that sum.
    ///
    /// # Panics
    /// Panics if the sum has another length than [`length`] gives.
    pub fn decode(
        &self,
        folds: &[Fold],
        shapes: &[(&'static str, usize)],
        sum: Integers,
        uploads: usize,
    ) -> Result<(Vectors, Totals), RingError> {
        assert_eq!(sum.len(), length(folds, shapes), "decode: another length");
        let end = sum.len() - SCALARS;
        let wrong = |at: usize| RingError::Sum { uploads, at, value: sum.get(at) };
        if let Some(at) = self.impossible(&sum, uploads) {
            return Err(wrong(at));
        }
        let [examples, told, losses] = [end, end + 1, end + 2].map(|at| sum.get(at));
        if !(uploads as i64..=uploads as i64 * self.weight_max() as i64).contains(&examples) {
            return Err(wrong(end));
        }
        if !(0..=examples).contains(&told) {
            return Err(wrong(end + 1));
        }
        let unit_of = |fold: &Fold| match fold.weighting {
            Weighting::Examples => unit(examples as u64, self.fraction_bits(fold)),
            Weighting::Uniform => unit(uploads as u64, self.fraction_bits(fold)),
        };
        let means = match sum {
            Integers::Narrow(words) => means(folds, shapes, words, f64::from, unit_of),
            Integers::Wide(words) => means(folds, shapes, words, |word| word as f64, unit_of),
        };
        let train_loss = (told > 0).then(|| losses as f64 / (self.loss_unit() * told as f64));
        Ok((means, Totals { examples: examples as u64, train_loss }))
    }

    /// Finds a word that no sum of so many updates has.
    fn impossible(&self, sum: &Integers, uploads: usize) -> Option<usize> {
        match (self, sum) {
            (Self::Narrow(bounds), Integers::Narrow(sum)) => {
                // One more for the rounding, and one for the division here.
                let most = uploads as i64 * ((1 << NARROW_SUM_BITS) / bounds.members as i64 + 2);
                let exceeds = |word: &i32| word.unsigned_abs() > u32::try_from(most).unwrap_or(u32::MAX);
                // Without a branch for each word.
                let is_suspect = sum.iter().fold(false, |found, word| found | exceeds(word));
                is_suspect.then(|| sum.iter().position(exceeds))?
            }
            (Self::Wide, Integers::Wide(sum)) => impossible(sum, uploads),
            _ => Some(0),
        }
    }
}

/// The mean of each fold from the words of a sum. Means of 32 bits take the memory of their words, which saves a large
/// model the faults of fresh pages.
fn means<W>(
    folds: &[Fold],
    shapes: &[(&'static str, usize)],
    mut words: Vec<W>,
    value: impl Fn(W) -> f64,
    unit_of: impl Fn(&Fold) -> f64,
) -> Vectors {
    words.truncate(words.len() - SCALARS);
    let sums = divide(words, folds.iter().map(|fold| length_of(fold, shapes)));
    let mean = |(fold, sum): (&Fold, Vec<W>)| {
        let unit = unit_of(fold);
        let mean = sum.into_iter().map(|word| (value(word) * unit) as f32).collect();
        (fold.into.to_owned(), Arc::new(mean))
    };
    folds.iter().zip(sums).map(mean).collect()
}

/// Bits of the largest magnitude: those of magnitudes are in order, and what is not finite is above the rest.
fn magnitude(block: &[f32]) -> u32 {
    let bits = |value: &f32| value.abs().to_bits().cast_signed();
    block.iter().map(bits).fold(0, i32::max).cast_unsigned()
}

/// The scalars of a sum.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Totals {
    /// Training examples of all updates.
    pub examples: u64,
    /// Mean training loss of an example, if anybody has told one.
    pub train_loss: Option<f64>,
}

/// Divides words into vectors of these lengths. The first one keeps the memory.
fn divide<W>(mut words: Vec<W>, lengths: impl DoubleEndedIterator<Item = usize>) -> Vec<Vec<W>> {
    let mut parts = Vec::new();
    for length in lengths.rev() {
        let start = words.len() - length;
        parts.push(if start == 0 { std::mem::take(&mut words) } else { words.split_off(start) });
        words.shrink_to_fit();
    }
    parts.reverse();
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fold::{Accumulator, Scale, UPLOADS_MAX, accumulators_of};

    const SHAPES: [(&str, usize); 2] = [("delta", 3), ("steps", 1)];

    fn folds() -> Vec<Fold> {
        let fold = |from, weighting, scale| Fold { into: from, from, weighting, scale };
        vec![
            fold("delta", Weighting::Examples, Scale::InverseSteps),
            fold("steps", Weighting::Uniform, Scale::One),
        ]
    }

    fn facts(examples: u64) -> UploadFacts {
        UploadFacts { examples, steps: 1 + examples as u32 % 3, lr: 0.1 }
    }

    fn means_of(accumulators: Vec<Accumulator>) -> Vectors {
        let mean = |sum: Accumulator| (sum.fold().into.to_owned(), Arc::new(sum.mean().unwrap()));
        accumulators.into_iter().map(mean).collect()
    }

    #[test]
    fn a_sum_of_words_has_the_bits_of_accumulators_that_saw_each_update() {
        let updates = [([0.3, -1.5, 7e-4, 2.0], 5, Some(2.0)), ([-0.1, 9.0, 3.3, 1.0], 20, None)];
        let mut seen = accumulators_of(folds(), &SHAPES);
        let mut sum = vec![0_i64; length(&folds(), &SHAPES)];
        for (values, examples, loss) in updates {
            seen[0].accumulate(&values[..3], &facts(examples));
            seen[1].accumulate(&values[3..], &facts(examples));
            let words = Ring::Wide.encode(&folds(), &SHAPES, &values, &facts(examples), loss).unwrap();
            sum.iter_mut().zip(words.widened()).for_each(|(sum, word)| *sum += word);
        }
        let (means, totals) = Ring::Wide.decode(&folds(), &SHAPES, Integers::Wide(sum), 2).unwrap();
        assert_eq!(means, means_of(seen));
        assert_eq!(totals, Totals { examples: 25, train_loss: Some(2.0) });
    }

    #[test]
    fn what_cannot_be_summed_up_is_named_before_masks_hide_it() {
        let refusal = |value: f32| {
            let values = [0.0, value, 0.0, 1.0];
            Ring::Wide.encode(&folds(), &SHAPES, &values, &facts(3), None).unwrap_err().to_string()
        };
        assert_eq!(refusal(f32::NAN), "`delta`[1] is NaN, expected a finite number");
        assert_eq!(refusal(f32::INFINITY), "`delta`[1] is inf, expected a finite number");
        assert!(refusal(1e9).contains("at most 128 fits"));
    }

    #[test]
    fn a_loss_that_does_not_fit_is_not_told() {
        for loss in [None, Some(f64::NAN), Some(1e9)] {
            let words = Ring::Wide.encode(&folds(), &SHAPES, &[0.0; 4], &facts(3), loss).unwrap();
            assert_eq!(Ring::Wide.decode(&folds(), &SHAPES, words, 1).unwrap().1.train_loss, None);
        }
    }

    #[test]
    fn a_sum_that_is_still_masked_is_found() {
        let found = |at: usize, word: i64| {
            let words = Ring::Wide.encode(&folds(), &SHAPES, &[0.0; 4], &facts(3), Some(1.0)).unwrap();
            let mut words = words.widened();
            words[at] = word;
            Ring::Wide.decode(&folds(), &SHAPES, Integers::Wide(words), 1).unwrap_err()
        };
        assert!(matches!(found(2, i64::MIN / 3), RingError::Sum { at: 2, .. }));
        assert!(matches!(found(4, 0), RingError::Sum { at: 4, .. }));
    }

    fn narrow(members: usize, range: f64, weight: u64) -> Ring {
        Ring::Narrow(Bounds { members, range, weight })
    }

    /// Means and totals of a sum of updates.
    fn summed(ring: Ring, updates: &[([f32; 4], u64)]) -> (Vectors, Totals) {
        let mut sum = vec![0_i32; length(&folds(), &SHAPES)];
        for (values, examples) in updates {
            let words = ring.encode(&folds(), &SHAPES, values, &facts(*examples), Some(1.5)).unwrap();
            let Integers::Narrow(words) = words else { panic!("{words:?}") };
            // Not `wrapping_add`: a sum that does not fit ends the test.
            sum.iter_mut().zip(words).for_each(|(sum, word)| *sum = sum.checked_add(word).unwrap());
        }
        ring.decode(&folds(), &SHAPES, Integers::Narrow(sum), updates.len()).unwrap()
    }

    #[test]
    fn no_sum_of_the_largest_updates_wraps_around_in_32_bits() {
        for members in [2, 3, 10, 100, 1_000, UPLOADS_MAX] {
            for range in [1e-3, 0.3, 1.0, 7.5, ELEMENT_MAX] {
                for weight in [1, 999, NARROW_WEIGHT_MAX] {
                    for sign in [1.0, -1.0] {
                        // One step for each update.
                        let update = ([sign * range as f32 * 0.999_999; 4], weight / 3 * 3 + 3);
                        let (means, totals) = summed(narrow(members, range, weight), &vec![update; members]);
                        let mean = means["steps"][0];
                        let error = (f64::from(mean) / range - f64::from(sign)).abs();
                        assert!(error < 1e-5, "{members} {range} {weight}: {mean}");
                        assert_eq!(totals.examples, weight * members as u64);
                    }
                }
            }
        }
    }

    #[test]
    fn a_sum_in_32_bits_has_the_bits_of_one_in_64_where_the_bounds_leave_them() {
        let updates = [([0.3, -0.5, 7e-4, 0.25], 5), ([-0.1, 0.9, 0.3, -0.5], 20)];
        let mut seen = accumulators_of(folds(), &SHAPES);
        for (values, examples) in &updates {
            seen[0].accumulate(&values[..3], &facts(*examples));
            seen[1].accumulate(&values[3..], &facts(*examples));
        }
        let (means, totals) = summed(narrow(3, 1.0, 20), &updates);
        // Uniform weights have 43 bits behind the point, which only such values need not.
        assert_eq!(means, means_of(seen));
        assert_eq!(totals, Totals { examples: 25, train_loss: Some(1.5) });
    }

    #[test]
    fn a_sum_of_32_bits_that_is_still_masked_is_found() {
        for word in [i32::MIN, i32::MAX, 1 << 29] {
            let masked = Integers::Narrow(vec![0, 0, word, 0, 3, 0, 0]);
            let found = narrow(3, 1.0, 5).decode(&folds(), &SHAPES, masked, 1).unwrap_err();
            assert!(matches!(found, RingError::Sum { at: 2, .. }), "{word}");
        }
    }

    #[test]
    fn an_update_beyond_the_range_is_refused_with_one_that_would_do() {
        let refusal = |value: f32| {
            let values = [0.0, 0.0, 0.0, value];
            narrow(3, 1.0, 5).encode(&folds(), &SHAPES, &values, &facts(3), None).unwrap_err().to_string()
        };
        let expected =
            "`steps` has an element beyond `secure.range` = 1.0; 4.0 would do, or `secure.bits` = 64";
        assert_eq!(refusal(-2.5), expected);
        assert!(refusal(1e9).contains("at most 128 fits"));
    }
}
