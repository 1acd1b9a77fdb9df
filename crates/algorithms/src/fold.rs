//! Fixed-point accumulation of k uploads into their mean.
//!
//! Each element is added to an `i64` as `round(x · scale · weight · 2^fraction_bits)`. Integer addition is
//! associative and commutative, so unlike a floating-point sum the aggregate is bit-identical for every
//! arrival order, retry and thread count. The quantisation step is far below the `f32` rounding error of `x`.
//!
//! The sum fits in 63 bits. An element is at most 2^7 after scaling and a weight is at most 2^20, so one
//! contribution stays below 2^50 and 4,096 contributions stay below 2^62.

use crate::Algorithm;
use kernels::simd::vectorised;

/// Largest magnitude of an element after scaling. The coordinator averages larger uploads in floating point.
pub const ELEMENT_MAX: f64 = 128.0;
/// Largest weight (number of examples) of an upload in a fixed-point sum.
pub const WEIGHT_MAX: u64 = 1 << 20;
/// Largest number of uploads in one round.
pub const UPLOADS_MAX: usize = 4_096;

/// Number of elements that the range check scans at a time.
const BLOCK: usize = 4_096;
const CONTRIBUTION_BITS: i32 = 50;
const ELEMENT_BITS: i32 = 7;
const WEIGHT_BITS: i32 = 20;
/// 1.5 · 2^52: adding it to a double below 2^51 rounds to an integer (ties to even) in the low bits.
const MAGIC: f64 = 6_755_399_441_055_744.0;

/// How uploads are weighted in a mean.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Weighting {
    /// Weights each upload by its number of training examples (McMahan et al. 2017).
    #[default]
    Examples,
    /// Weights all uploads equally.
    Uniform,
}

/// The factor applied to an upload before it is accumulated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    /// No scaling.
    One,
    /// `1 / K_i`, which turns a local change into the mean change per step.
    InverseSteps,
    /// `1 / (K_i η_t)`: turns a local change into a mean gradient.
    InverseStepsLr,
}

impl Scale {
    /// Returns the factor for an upload made with `steps` local steps at learning rate `lr`.
    pub fn factor(self, steps: u32, lr: f64) -> f64 {
        let steps = steps.max(1);
        match self {
            Self::One => 1.0,
            Self::InverseSteps => 1.0 / f64::from(steps),
            Self::InverseStepsLr => 1.0 / (f64::from(steps) * lr),
        }
    }
}

/// The specification of one mean in a round: the mean of `scale · from`, stored as `into`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fold {
    /// Name under which [`crate::Algorithm::apply`] receives the mean.
    pub into: &'static str,
    /// Name of the uploaded vector.
    pub from: &'static str,
    /// How the uploads are weighted.
    pub weighting: Weighting,
    /// Factor applied to each upload.
    pub scale: Scale,
}

/// The metadata of an upload that determines its weight and scale.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct UploadMetadata {
    /// Number of training examples on the worker.
    pub examples: u64,
    /// Number of local steps taken.
    pub steps: u32,
    /// Learning rate used.
    pub lr: f32,
}

impl Fold {
    /// Returns the weight of one upload in an [`Accumulator`], from 1 to [`WEIGHT_MAX`].
    pub fn weight(&self, metadata: &UploadMetadata) -> u64 {
        self.uncapped_weight(metadata).min(WEIGHT_MAX)
    }

    /// Returns the weight of one upload, which is at least 1.
    pub fn uncapped_weight(&self, metadata: &UploadMetadata) -> u64 {
        match self.weighting {
            Weighting::Examples => metadata.examples.max(1),
            Weighting::Uniform => 1,
        }
    }

    /// Returns the scale factor of one upload.
    pub fn factor(&self, metadata: &UploadMetadata) -> f64 {
        self.scale.factor(metadata.steps, f64::from(metadata.lr))
    }

    /// Returns the fixed-point amount that an element of 1.0 in this upload adds to the sum.
    fn quanta(&self, metadata: &UploadMetadata) -> f64 {
        self.quanta_with_bits(
            &UploadMetadata { examples: self.weight(metadata), ..*metadata },
            self.fraction_bits(),
        )
    }

    /// Like `quanta`, for a sum with `fraction_bits` fractional bits and any weight.
    pub(crate) fn quanta_with_bits(&self, metadata: &UploadMetadata, fraction_bits: i32) -> f64 {
        self.factor(metadata) * self.uncapped_weight(metadata) as f64 * 2.0_f64.powi(fraction_bits)
    }

    /// Returns the number of fractional bits in the sum.
    pub(crate) fn fraction_bits(&self) -> i32 {
        let weight_bits = match self.weighting {
            Weighting::Examples => WEIGHT_BITS,
            Weighting::Uniform => 0,
        };
        CONTRIBUTION_BITS - ELEMENT_BITS - weight_bits
    }
}

/// Creates the empty accumulators for one round of `algorithm`, for a model of `d` parameters.
///
/// # Panics
/// If a mean reads a vector that the algorithm does not upload.
pub fn accumulators(algorithm: &dyn Algorithm, d: usize) -> Vec<Accumulator> {
    accumulators_of(algorithm.folds(), &algorithm.upload(d))
}

/// Creates an empty accumulator for each of `folds`. `shapes` lists the names and lengths of the uploaded
/// vectors.
///
/// # Panics
/// If a mean reads a vector that is not in `shapes`.
pub fn accumulators_of(folds: Vec<Fold>, shapes: &[(&'static str, usize)]) -> Vec<Accumulator> {
    let length = |fold: &Fold| shapes.iter().find(|(name, _)| *name == fold.from).map(|(_, length)| *length);
    let empty = |fold: Fold| {
        let length = length(&fold).expect("the algorithm uploads every vector that it aggregates");
        Accumulator::new(fold, length)
    };
    folds.into_iter().map(empty).collect()
}

/// A streaming fixed-point mean: memory does not grow with the number of uploads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accumulator {
    fold: Fold,
    sum: Vec<i64>,
    weight: u64,
    count: usize,
}

impl Accumulator {
    /// Creates an empty accumulator for vectors of `length` elements.
    pub fn new(fold: Fold, length: usize) -> Self {
        Self { fold, sum: vec![0; length], weight: 0, count: 0 }
    }

    /// Returns the specification of the mean.
    pub fn fold(&self) -> &Fold {
        &self.fold
    }

    /// Returns the length of the accumulated vectors.
    pub fn length(&self) -> usize {
        self.sum.len()
    }

    /// Returns the number of uploads accumulated so far.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the sum of the uploads' weights.
    pub fn total_weight(&self) -> u64 {
        self.weight
    }

    /// Adds one upload. It must already be validated: every element is finite and at most [`ELEMENT_MAX`]
    /// after scaling.
    pub fn accumulate(&mut self, x: &[f32], metadata: &UploadMetadata) {
        let scale = self.begin(metadata);
        fold_into(&mut self.sum, x, scale);
    }

    /// Registers an upload for a caller that accumulates slices in parallel. Returns the sum and the scale to
    /// pass to [`fold_into`], which the caller must apply to every element exactly once.
    pub fn begin_parallel_add(&mut self, metadata: &UploadMetadata) -> (&mut [i64], f64) {
        let scale = self.begin(metadata);
        (&mut self.sum, scale)
    }

    fn begin(&mut self, metadata: &UploadMetadata) -> f64 {
        assert!(self.count < UPLOADS_MAX, "a cohort has at most {UPLOADS_MAX} members");
        self.weight += self.fold.weight(metadata);
        self.count += 1;
        self.fold.quanta(metadata)
    }

    /// Returns the fixed-point sum so far.
    pub fn sum(&self) -> &[i64] {
        &self.sum
    }

    /// Adds uploads that were accumulated elsewhere, given their sum and each upload's metadata. The result
    /// is bit-identical to accumulating them here.
    ///
    /// # Panics
    /// If the lengths differ.
    pub fn merge(&mut self, sum: &[i64], uploads: &[UploadMetadata]) {
        assert_eq!(self.sum.len(), sum.len(), "merge: lengths differ");
        for metadata in uploads {
            self.begin(metadata);
        }
        for (own, more) in self.sum.iter_mut().zip(sum) {
            *own = own.wrapping_add(*more);
        }
    }

    /// Returns the mean, or `None` if no upload was added.
    pub fn mean(mut self) -> Option<Vec<f32>> {
        let mut mean = vec![0.0; self.sum.len()];
        let (sum, unit) = self.drain()?;
        drain_into(&mut mean, sum, unit);
        Some(mean)
    }

    /// Returns a range of the mean and leaves the sum unchanged. At least one upload must have been added.
    pub fn mean_of(&self, range: std::ops::Range<usize>) -> Vec<f32> {
        let unit = unit(self.weight, self.fold.fraction_bits());
        self.sum[range].iter().map(|sum| (*sum as f64 * unit) as f32).collect()
    }

    /// Finishes the mean for a caller that divides slices in parallel. Returns the sum and the unit to pass
    /// to [`drain_into`], which the caller must apply to every element exactly once. The accumulator is then
    /// empty.
    pub fn drain(&mut self) -> Option<(&mut [i64], f64)> {
        let unit = unit(self.weight, self.fold.fraction_bits());
        let counted = self.weight > 0;
        (self.weight, self.count) = (0, 0);
        counted.then_some((&mut self.sum, unit))
    }
}

/// Returns the factor that converts a fixed-point sum with this total weight and `fraction_bits` into the
/// mean.
pub(crate) fn unit(weight: u64, fraction_bits: i32) -> f64 {
    1.0 / (weight as f64 * 2.0_f64.powi(fraction_bits))
}

/// Returns the index of the first element that is too large to be a sum of `uploads` validated uploads.
pub fn find_out_of_range(sum: &[i64], uploads: usize) -> Option<usize> {
    let most = (uploads as i64) << CONTRIBUTION_BITS;
    // This range check is branch-free: if neither term is negative, the element's magnitude is at most
    // `most`.
    let signs = |signs: i64, element: &i64| signs | most.wrapping_add(*element) | most.wrapping_sub(*element);
    let exceeds = |element: &i64| element.unsigned_abs() > most.unsigned_abs();
    sum.chunks(BLOCK).enumerate().find_map(|(block, elements)| {
        let is_suspect = elements.iter().fold(0, signs) < 0;
        let at = is_suspect.then(|| elements.iter().position(exceeds))??;
        Some(block * BLOCK + at)
    })
}

/// Sets `mean[i] = sum[i] · unit` and `sum[i] = 0` in one pass, so the next round can reuse the sum's memory.
///
/// # Panics
/// If the lengths differ.
pub fn drain_into(mean: &mut [f32], sum: &mut [i64], unit: f64) {
    assert_eq!(mean.len(), sum.len(), "drain: lengths differ");
    for (mean, sum) in mean.iter_mut().zip(sum) {
        *mean = (std::mem::take(sum) as f64 * unit) as f32;
    }
}

/// Computes `sum[i] += round(x[i] · scale)` with ties to even. The rounding is exact for products below 2^51.
///
/// # Panics
/// If the lengths differ.
pub fn fold_into(sum: &mut [i64], x: &[f32], scale: f64) {
    assert_eq!(sum.len(), x.len(), "accumulator and update lengths differ");
    vectorised(
        #[inline(always)]
        || {
            for (sum, x) in sum.iter_mut().zip(x) {
                *sum = sum.wrapping_add(quantise(*x, scale));
            }
        },
    );
}

/// Returns `round(x · scale)`, the amount that [`fold_into`] adds.
#[inline]
pub(crate) fn quantise(x: f32, scale: f64) -> i64 {
    let shifted = f64::from(x) * scale + MAGIC;
    (shifted.to_bits() as i64).wrapping_sub(MAGIC.to_bits() as i64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FACTS: UploadMetadata = UploadMetadata { examples: 10, steps: 3, lr: 0.1 };

    fn fold(weighting: Weighting, scale: Scale) -> Fold {
        Fold { into: "delta", from: "delta", weighting, scale }
    }

    #[test]
    fn rounding_equals_the_definition() {
        let x: Vec<f32> = vec![0.0, -0.0, 1.5, -2.5, 127.99, -127.99, 1e-20, -3.3e-5, 128.0];
        let scale = 2.0_f64.powi(43);
        let mut sum = vec![5_i64; x.len()];
        fold_into(&mut sum, &x, scale);
        for (sum, x) in sum.iter().zip(&x) {
            assert_eq!(*sum, 5 + (f64::from(*x) * scale).round_ties_even() as i64);
        }
    }

    #[test]
    fn dividing_by_the_steps_gives_a_gradient() {
        let mut acc = Accumulator::new(fold(Weighting::Uniform, Scale::InverseStepsLr), 1);
        acc.accumulate(&[0.6], &FACTS);
        let mean = acc.mean().unwrap();
        assert!((mean[0] - 2.0).abs() < 1e-6, "{mean:?}");
    }

    #[test]
    fn an_empty_accumulator_has_no_mean() {
        assert!(Accumulator::new(fold(Weighting::Uniform, Scale::One), 2).mean().is_none());
    }

    #[test]
    fn draining_resets_the_accumulator() {
        let fold = fold(Weighting::Examples, Scale::One);
        let mut used = Accumulator::new(fold, 3);
        used.accumulate(&[1.0, -2.0, 0.5], &FACTS);
        let mut mean = [0.0; 3];
        let (sum, unit) = used.drain().unwrap();
        drain_into(&mut mean, sum, unit);
        assert_eq!(mean, [1.0, -2.0, 0.5]);
        assert_eq!(used, Accumulator::new(fold, 3));
        assert!(used.drain().is_none());
    }

    #[test]
    fn the_largest_round_does_not_overflow() {
        let mut acc = Accumulator::new(fold(Weighting::Examples, Scale::One), 1);
        let metadata = UploadMetadata { examples: WEIGHT_MAX, ..FACTS };
        for _ in 0..UPLOADS_MAX {
            acc.accumulate(&[-128.0], &metadata);
        }
        assert_eq!(acc.mean().unwrap(), [-128.0]);
    }

    #[test]
    fn a_sum_is_bounded_by_its_uploads() {
        let mut acc = Accumulator::new(fold(Weighting::Examples, Scale::One), 2);
        let metadata = UploadMetadata { examples: WEIGHT_MAX, ..FACTS };
        acc.accumulate(&[0.0, -128.0], &metadata);
        acc.accumulate(&[0.0, -128.0], &metadata);
        assert_eq!([2, 1].map(|uploads| find_out_of_range(acc.sum(), uploads)), [None, Some(1)]);
        assert_eq!(find_out_of_range(&[i64::MIN], UPLOADS_MAX), Some(0));
    }

    proptest! {
        #[test]
        fn any_merge_tree_gives_identical_bits(
            uploads in prop::collection::vec((prop::collection::vec(-100.0_f32..100.0, 7), 1_u64..5_000), 1..9),
            relays in 1_usize..4,
        ) {
            let fold = fold(Weighting::Examples, Scale::InverseSteps);
            let metadata = |examples: u64| UploadMetadata { examples, steps: 1 + examples as u32 % 5, lr: 0.1 };
            let mut flat = Accumulator::new(fold, 7);
            for (x, examples) in &uploads {
                flat.accumulate(x, &metadata(*examples));
            }
            let mut root = Accumulator::new(fold, 7);
            for relay in 0..relays {
                let mine: Vec<_> = uploads.iter().skip(relay).step_by(relays).collect();
                let mut region = Accumulator::new(fold, 7);
                for (x, examples) in &mine {
                    region.accumulate(x, &metadata(*examples));
                }
                let all: Vec<UploadMetadata> = mine.iter().map(|(_, examples)| metadata(*examples)).collect();
                root.merge(region.sum(), &all);
            }
            prop_assert_eq!(root, flat);
        }

        #[test]
        fn any_order_gives_the_same_bits(
            uploads in prop::collection::vec((prop::collection::vec(-100.0_f32..100.0, 7), 1_u64..5_000), 1..9),
            rotate in 0_usize..9,
        ) {
            let run = |uploads: &[(Vec<f32>, u64)]| {
                let mut acc = Accumulator::new(fold(Weighting::Examples, Scale::One), 7);
                for (x, examples) in uploads {
                    acc.accumulate(x, &UploadMetadata { examples: *examples, ..FACTS });
                }
                acc
            };
            let straight = run(&uploads);
            let mut turned = uploads.clone();
            turned.rotate_left(rotate % uploads.len());
            turned.reverse();
            prop_assert_eq!(&straight, &run(&turned));

            let total: f64 = uploads.iter().map(|(_, n)| *n as f64).sum();
            let mean = straight.mean().unwrap();
            for (i, mean) in mean.iter().enumerate() {
                let exact: f64 = uploads.iter().map(|(x, n)| f64::from(x[i]) * *n as f64).sum::<f64>() / total;
                prop_assert!((f64::from(*mean) - exact).abs() <= exact.abs() * 6e-8 + 1e-7);
            }
        }
    }
}
