//! The fixed-point format of a masked sum, as [`crate::ring`] describes it.
//!
//! All members of a round derive the format from public values: their number, and the bounds in the run file.

use crate::{
    Vectors,
    fold::{
        ELEMENT_MAX, Fold, UPLOADS_MAX, UploadMetadata, WEIGHT_MAX, Weighting, find_out_of_range, quantise,
        unit,
    },
    ring::{
        DecodedTotals, IntegerEncoding, NarrowBounds, RingError, RingVector, SCALARS, encoded_length,
        length_of,
    },
};
use std::sync::Arc;

/// Number of elements that are checked and encoded at a time, while they are in cache.
const BLOCK: usize = 4_096;
/// log₂ of the largest 32-bit sum and 64-bit sum. They leave headroom for the rounding of each contribution.
const NARROW_SUM_BITS: i32 = 30;
const WIDE_SUM_BITS: i32 = 62;
/// The largest loss in a 32-bit sum.
const NARROW_LOSS_MAX: f64 = 64.0;
/// The steps per unit of loss in a 64-bit sum.
const LOSS_STEPS: f64 = 1_048_576.0;
/// The loss, summed over examples, that one integer holds. A second integer counts multiples of it.
const LOSS_DIGIT: f64 = 1_073_741_824.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Width {
    Narrow,
    /// 64 bits with the default bounds.
    Wide,
    /// 64 bits with bounds from the run file, and a second integer for the loss.
    WideWithBounds,
}

/// The width and the bounds of the integers in a masked update.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SumFormat {
    width: Width,
    bounds: NarrowBounds,
}

impl SumFormat {
    /// Returns the format of a round of any size.
    pub fn new(encoding: IntegerEncoding) -> Self {
        match encoding {
            IntegerEncoding::Narrow(bounds) => Self { width: Width::Narrow, bounds },
            IntegerEncoding::Wide => Self::wide(UPLOADS_MAX, None, None),
        }
    }

    /// Returns the 64-bit format of a round of `members`. By default they share the weight of the largest round.
    pub fn wide(members: usize, range: Option<f64>, weight: Option<u64>) -> Self {
        let share = WEIGHT_MAX * (UPLOADS_MAX / members.next_power_of_two()).max(1) as u64;
        Self {
            width: if range.is_some() || weight.is_some() { Width::WideWithBounds } else { Width::Wide },
            bounds: NarrowBounds {
                members,
                range: range.unwrap_or(ELEMENT_MAX),
                weight: weight.unwrap_or(share),
            },
        }
    }

    /// Returns the largest example count. [`Self::encode`] caps a larger one, so the caller must check it first.
    pub fn weight_max(&self) -> u64 {
        self.bounds.weight
    }

    /// Returns the number of integers in an update.
    pub fn length(&self, folds: &[Fold], shapes: &[(&'static str, usize)]) -> usize {
        encoded_length(folds, shapes) - SCALARS + self.scalar_count()
    }

    fn scalar_count(&self) -> usize {
        SCALARS + usize::from(self.width == Width::WideWithBounds)
    }

    /// Encodes an update, as [`IntegerEncoding::encode`] describes.
    pub fn encode(
        &self,
        folds: &[Fold],
        shapes: &[(&'static str, usize)],
        values: &[f32],
        metadata: &UploadMetadata,
        loss: Option<f64>,
    ) -> Result<RingVector, RingError> {
        let metadata =
            UploadMetadata { examples: metadata.examples.clamp(1, self.bounds.weight), ..*metadata };
        let scalars = self.scalars(metadata.examples, loss);
        Ok(if self.width == Width::Narrow {
            // The cast is safe, because the bounds are checked.
            RingVector::Narrow(
                self.encode_integers(folds, shapes, values, &metadata, scalars, |word| word as i32)?,
            )
        } else {
            RingVector::Wide(self.encode_integers(folds, shapes, values, &metadata, scalars, |word| word)?)
        })
    }

    fn encode_integers<W>(
        &self,
        folds: &[Fold],
        shapes: &[(&'static str, usize)],
        values: &[f32],
        metadata: &UploadMetadata,
        scalars: [i64; SCALARS + 1],
        word: impl Fn(i64) -> W,
    ) -> Result<Vec<W>, RingError> {
        let mut words = Vec::with_capacity(self.length(folds, shapes));
        // `quantise` is faster, but exact only within the default bounds.
        let is_large = metadata.examples > WEIGHT_MAX || self.bounds.range > ELEMENT_MAX;
        for fold in folds {
            let before = shapes.iter().take_while(|(name, _)| *name != fold.from);
            let start: usize = before.map(|(_, length)| length).sum();
            let source = &values[start..start + length_of(fold, shapes)];
            let quanta = fold.quanta_with_bits(metadata, self.fraction_bits(fold));
            let mut largest = 0;
            for block in source.chunks(BLOCK) {
                largest = largest.max(magnitude(block));
                if is_large {
                    words.extend(
                        block.iter().map(|x| word((f64::from(*x) * quanta).round_ties_even() as i64)),
                    );
                } else {
                    words.extend(block.iter().map(|x| word(quantise(*x, quanta))));
                }
            }
            self.check(fold.from, source, f32::from_bits(largest), fold.factor(metadata))?;
        }
        words.extend(scalars.into_iter().take(self.scalar_count()).map(word));
        Ok(words)
    }

    /// Returns the example count, the count again if the loss fits, and the two digits of the weighted loss.
    fn scalars(&self, examples: u64, loss: Option<f64>) -> [i64; SCALARS + 1] {
        let most = match self.width {
            Width::Narrow => NARROW_LOSS_MAX * examples as f64,
            // Older coordinators accept no more from a site within `WEIGHT_MAX`.
            Width::Wide => LOSS_DIGIT * examples.div_ceil(WEIGHT_MAX) as f64,
            Width::WideWithBounds => LOSS_DIGIT * 2.0_f64.powi(50),
        };
        let count = examples as i64;
        let Some(sum) = loss.map(|loss| loss * examples as f64).filter(|sum| sum.abs() <= most) else {
            return [count, 0, 0, 0];
        };
        let high = if self.width == Width::WideWithBounds { (sum / LOSS_DIGIT).trunc() } else { 0.0 };
        [count, count, ((sum - high * LOSS_DIGIT) * self.loss_steps()).round() as i64, high as i64]
    }

    /// Validates that a vector is finite and in range. `largest` is the magnitude of its largest element.
    fn check(&self, name: &str, vector: &[f32], largest: f32, factor: f64) -> Result<(), RingError> {
        if !largest.is_finite() {
            let at = vector.iter().position(|value| !value.is_finite()).unwrap_or_default();
            return Err(RingError::NotFinite { name: name.into(), at, value: vector[at] });
        }
        let (magnitude, range) = (f64::from(largest) * factor, self.bounds.range);
        if magnitude <= range {
            Ok(())
        } else if self.width == Width::Narrow && magnitude <= ELEMENT_MAX {
            // Rounding up to a power of two reveals less about the update.
            let enough = 2.0_f64.powi(magnitude.log2().ceil() as i32);
            Err(RingError::Bound { name: name.into(), range, enough })
        } else {
            Err(RingError::Range { name: name.into(), magnitude })
        }
    }

    /// Returns the number of fractional bits at which all members' values of up to `magnitude` have a valid sum.
    fn bits_for(&self, magnitude: f64) -> i32 {
        let bits = (self.bounds.members as f64 * magnitude).to_bits();
        // Read ⌈log₂⌉ from the float's exponent, so that workers and coordinator agree even if their `log2` differs.
        let exponent = (bits >> (f64::MANTISSA_DIGITS - 1)) as i32 - (f64::MAX_EXP - 1);
        let is_power_of_two = bits << (64 - (f64::MANTISSA_DIGITS - 1)) == 0;
        let sum_bits = if self.width == Width::Narrow { NARROW_SUM_BITS } else { WIDE_SUM_BITS };
        sum_bits - exponent - i32::from(!is_power_of_two)
    }

    /// Returns the number of fractional bits in the integers of one mean.
    fn fraction_bits(&self, fold: &Fold) -> i32 {
        let weight = match fold.weighting {
            Weighting::Examples => self.bounds.weight as f64,
            Weighting::Uniform => 1.0,
        };
        self.bits_for(self.bounds.range * weight).min(fold.fraction_bits())
    }

    fn loss_steps(&self) -> f64 {
        match self.width {
            Width::Narrow => 2.0_f64.powi(self.bits_for(NARROW_LOSS_MAX * self.bounds.weight as f64)),
            Width::Wide | Width::WideWithBounds => LOSS_STEPS,
        }
    }

    /// Returns the integer, before rounding, that an element of 1.0 in this upload adds to the sum of a mean.
    pub fn steps_per_unit(&self, fold: &Fold, metadata: &UploadMetadata) -> f64 {
        let metadata =
            UploadMetadata { examples: metadata.examples.clamp(1, self.bounds.weight), ..*metadata };
        fold.quanta_with_bits(&metadata, self.fraction_bits(fold))
    }

    /// Returns the largest rounding error of a mean, if bounds in the run file have made it larger than by default.
    pub fn coarse_rounding(&self, fold: &Fold, examples: u64, uploads: usize) -> Option<f64> {
        let weight = if fold.weighting == Weighting::Examples { examples } else { uploads as u64 };
        let bits = self.fraction_bits(fold);
        (self.width == Width::WideWithBounds && bits < fold.fraction_bits())
            .then(|| 0.5 * uploads as f64 * unit(weight, bits))
    }

    /// Decodes a sum, as [`IntegerEncoding::decode`] describes.
    pub fn decode(
        &self,
        folds: &[Fold],
        shapes: &[(&'static str, usize)],
        sum: RingVector,
        uploads: usize,
    ) -> Result<(Vectors, DecodedTotals), RingError> {
        assert_eq!(sum.len(), self.length(folds, shapes), "decode: wrong length");
        let end = sum.len() - self.scalar_count();
        let wrong = |at: usize| RingError::Sum { uploads, at, value: sum.get(at) };
        let [examples, loss_weight, low] = [end, end + 1, end + 2].map(|at| sum.get(at));
        let is_count = (uploads as i64..=uploads as i64 * self.bounds.weight as i64).contains(&examples);
        if let Some(at) = self.find_out_of_range(&sum, uploads, if is_count { examples as u64 } else { 0 }) {
            return Err(wrong(at));
        }
        if !is_count {
            return Err(wrong(end));
        }
        if !(0..=examples).contains(&loss_weight) {
            return Err(wrong(end + 1));
        }
        let high = if self.width == Width::WideWithBounds { sum.get(end + 3) as f64 } else { 0.0 };
        let unit_of = |fold: &Fold| match fold.weighting {
            Weighting::Examples => unit(examples as u64, self.fraction_bits(fold)),
            Weighting::Uniform => unit(uploads as u64, self.fraction_bits(fold)),
        };
        let means = match sum {
            RingVector::Narrow(words) => means(folds, shapes, words, f64::from, unit_of),
            RingVector::Wide(words) => means(folds, shapes, words, |word| word as f64, unit_of),
        };
        // Without the losses that did not fit, the mean would be too low.
        let train_loss = (loss_weight == examples)
            .then(|| (high * LOSS_DIGIT + low as f64 / self.loss_steps()) / examples as f64);
        Ok((means, DecodedTotals { examples: examples as u64, train_loss }))
    }

    /// Returns the index of an integer that is too large for a sum of `uploads` valid updates with these `examples`.
    fn find_out_of_range(&self, sum: &RingVector, uploads: usize, examples: u64) -> Option<usize> {
        match (self.width, sum) {
            (Width::Narrow, RingVector::Narrow(sum)) => {
                // Add 1 for the rounding of a contribution and 1 for the integer division.
                let most = uploads as i64 * ((1 << NARROW_SUM_BITS) / self.bounds.members as i64 + 2);
                let exceeds = |word: &i32| word.unsigned_abs() > u32::try_from(most).unwrap_or(u32::MAX);
                // Scan without branching first, since almost every sum is valid.
                let is_suspect = sum.iter().fold(false, |found, word| found | exceeds(word));
                is_suspect.then(|| sum.iter().position(exceeds))?
            }
            (Width::Wide, RingVector::Wide(sum)) => {
                // A large site counts as several updates of the largest weight.
                let more = (examples.saturating_sub(1) / WEIGHT_MAX) as usize;
                find_out_of_range(sum, (uploads + more).min(UPLOADS_MAX))
            }
            (Width::WideWithBounds, RingVector::Wide(sum)) => find_out_of_range(sum, UPLOADS_MAX),
            _ => Some(0),
        }
    }
}

/// Converts a sum into the named means. A 32-bit sum's memory is reused for the means, which avoids page
/// faults for large models.
fn means<W>(
    folds: &[Fold],
    shapes: &[(&'static str, usize)],
    mut words: Vec<W>,
    value: impl Fn(W) -> f64,
    unit_of: impl Fn(&Fold) -> f64,
) -> Vectors {
    words.truncate(encoded_length(folds, shapes) - SCALARS);
    let sums = split_by_lengths(words, folds.iter().map(|fold| length_of(fold, shapes)));
    let mean = |(fold, sum): (&Fold, Vec<W>)| {
        let unit = unit_of(fold);
        let mean = sum.into_iter().map(|word| (value(word) * unit) as f32).collect();
        (fold.into.to_owned(), Arc::new(mean))
    };
    folds.iter().zip(sums).map(mean).collect()
}

/// Returns the bit pattern of the largest magnitude. Magnitudes order like their bit patterns, and non-finite
/// values come last.
fn magnitude(block: &[f32]) -> u32 {
    let bits = |value: &f32| value.abs().to_bits().cast_signed();
    block.iter().map(bits).fold(0, i32::max).cast_unsigned()
}

/// Splits `words` into vectors of the given lengths. The first vector reuses the allocation.
fn split_by_lengths<W>(mut words: Vec<W>, lengths: impl DoubleEndedIterator<Item = usize>) -> Vec<Vec<W>> {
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
    use crate::fold::Scale;

    const FOLDS: [Fold; 1] =
        [Fold { into: "delta", from: "delta", weighting: Weighting::Examples, scale: Scale::One }];
    const SHAPES: [(&str, usize); 1] = [("delta", 1)];

    /// Returns the mean and the loss of updates, each given as its value, examples and loss.
    fn pooled(format: SumFormat, updates: &[(f32, u64, f64)]) -> (f32, Option<f64>) {
        let mut sum = vec![0_i64; format.length(&FOLDS, &SHAPES)];
        for &(value, examples, loss) in updates {
            let metadata = UploadMetadata { examples, steps: 1, lr: 0.1 };
            let words = format.encode(&FOLDS, &SHAPES, &[value], &metadata, Some(loss)).unwrap().widened();
            sum.iter_mut().zip(words).for_each(|(sum, word)| *sum += word);
        }
        let (means, totals) = format.decode(&FOLDS, &SHAPES, RingVector::Wide(sum), updates.len()).unwrap();
        (means["delta"][0], totals.train_loss)
    }

    #[test]
    fn sites_with_a_hundred_million_rows_keep_their_weights_by_default() {
        let updates = [(128.0, 300_000_000, 1.0), (-128.0, 100_000_000, 5.0), (0.0, 1, 2.0)];
        assert_eq!(pooled(SumFormat::wide(3, None, None), &updates), (64.0, Some(2.0)));
    }

    #[test]
    fn the_default_format_of_a_small_round_has_the_released_integers() {
        let metadata = UploadMetadata { examples: 777, steps: 1, lr: 0.1 };
        for members in [2, 3, 5, 64, 4_095] {
            let words =
                SumFormat::wide(members, None, None).encode(&FOLDS, &SHAPES, &[0.5], &metadata, Some(2.0));
            assert_eq!(words, Ok(RingVector::Wide(vec![777 << 22, 777, 777, 777 << 21])));
        }
    }

    #[test]
    fn large_losses_give_the_pooled_mean_or_none() {
        let default = SumFormat::wide(3, None, None);
        let losses = [(0.0, 100, 500.0), (0.0, 100, 900.0), (0.0, 100, 4_000.0)];
        assert_eq!(pooled(default, &losses).1, Some(1_800.0));
        assert_eq!(pooled(default, &[(0.0, 100, 1.0), (0.0, 100, 1e11)]).1, None);
    }

    #[test]
    fn bounds_from_the_run_file_admit_prices_and_their_squared_errors() {
        let format = SumFormat::wide(3, Some(1_048_576.0), None);
        let updates =
            [(400_000.0, 100_000_000, 3e11), (500_000.0, 200_000_000, 0.0), (600_000.0, 100_000_000, 1e11)];
        let (mean, loss) = pooled(format, &updates);
        assert!(mean == 500_000.0 && (loss.unwrap() / 1e11 - 1.0).abs() < 1e-12, "{mean} {loss:?}");
    }
}
