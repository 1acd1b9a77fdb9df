//! Validates an upload and accumulates it. Statistics are computed while the upload arrives, checked once it
//! is complete, and the values are then added in one parallel pass.
//!
//! Nothing is accumulated before all checks have passed, because a bad update cannot be removed from the sum.

use crate::machine::UpdateRejection;
use algorithms::{
    combine::Combiner,
    fold::{Accumulator, ELEMENT_MAX, Fold, UploadMetadata, fold_into},
    model_buffers::BUFFERS,
    squares_and_largest,
    update_range::{EXAMPLES_MAX, VALUE_MAX, largest_factor},
};
use proto::v1::{ElementType, RejectReason, UploadHeader};
use rayon::prelude::*;
use spec::limits::RANGE_ADVICE;
use std::ops::Range;

/// The number of elements per parallel work item. Their sums and values fit in a 256 KiB cache.
pub(crate) const BLOCK: usize = 16 * 1024;
/// The length up to which one thread finishes sooner than others can wake up.
pub(super) const PARALLEL_THRESHOLD: usize = 16 * BLOCK;

/// The requirements that an upload must meet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UploadRequirements<'a> {
    /// Names and lengths of the vectors, in order.
    pub(crate) shapes: &'a [(&'static str, usize)],
    /// The accumulations that read these vectors.
    pub(crate) folds: &'a [Fold],
    /// The largest allowed L2 norm of a vector. Model buffers are exempt, because the optimiser does not
    /// update them.
    pub(crate) max_norm: Option<f64>,
    /// The learning rate that was assigned.
    pub(crate) lr: f32,
    /// Type of the payload's elements.
    pub(crate) element: ElementType,
}

/// Validates an upload's header before any payload is received or allocated.
pub(crate) fn validate_header(
    header: &UploadHeader,
    form: &UploadRequirements<'_>,
) -> Result<UploadMetadata, UpdateRejection> {
    let names: Vec<&str> = header.vectors.iter().map(|vector| vector.name.as_str()).collect();
    let expected: Vec<&str> = form.shapes.iter().map(|(name, _)| *name).collect();
    if names != expected {
        let short: Vec<String> = names.iter().take(8).map(|name| name.chars().take(32).collect()).collect();
        return Err(UpdateRejection::new(
            RejectReason::Shape,
            format!("vectors {short:?}, expected {expected:?}"),
        ));
    }
    for (vector, (_, length)) in header.vectors.iter().zip(form.shapes) {
        if vector.length != *length as u64 {
            let detail = format!("`{}` has {} elements, expected {length}", vector.name, vector.length);
            return Err(UpdateRejection::new(RejectReason::Shape, detail));
        }
        if vector.element() != form.element {
            let expected = form.element.as_str_name();
            let detail =
                format!("`{}` has element type {}, expected {expected}", vector.name, vector.element);
            return Err(UpdateRejection::new(RejectReason::ElementType, detail));
        }
    }
    let metadata = |detail: String| Err(UpdateRejection::new(RejectReason::Facts, detail));
    if !(1..=EXAMPLES_MAX).contains(&header.examples) {
        return metadata(format!("{} examples, expected 1 to {EXAMPLES_MAX}", header.examples));
    }
    if header.steps == 0 {
        return metadata("0 local steps, expected at least 1".to_owned());
    }
    if header.lr != form.lr {
        return metadata(format!("learning rate {}, the round's is {}", header.lr, form.lr));
    }
    if !(header.seconds.is_finite() && header.seconds >= 0.0) {
        return metadata(format!("{} seconds of training", header.seconds));
    }
    Ok(UploadMetadata { examples: header.examples, steps: header.steps, lr: header.lr })
}

/// The statistics needed to validate a payload. They are computed block by block while the data is in the
/// cache, and do not depend on chunk boundaries.
#[derive(Debug)]
pub(crate) struct PayloadStats {
    /// The length of each vector.
    lengths: Vec<usize>,
    /// The number of fully scanned vectors. `within` is the number of scanned elements of the next.
    done: usize,
    within: usize,
    /// The total number of scanned elements.
    seen: usize,
    /// Sum of squares and largest magnitude of each vector.
    vectors: Vec<(f64, f32)>,
}

impl PayloadStats {
    /// Creates empty statistics for concatenated vectors of these lengths.
    pub(crate) fn new(lengths: impl Iterator<Item = usize>) -> Self {
        let lengths: Vec<usize> = lengths.collect();
        let vectors = vec![(0.0, 0.0); lengths.len()];
        Self { lengths, done: 0, within: 0, seen: 0, vectors }
    }

    /// Scans a complete vector in parallel. The result equals that of scanning it incrementally.
    pub(crate) fn from_vector(vector: &[f32]) -> Self {
        let mut survey = Self::new(std::iter::once(vector.len()));
        let parts: Vec<(f64, f32)> = vector
            .par_chunks(BLOCK)
            .with_min_len(PARALLEL_THRESHOLD / BLOCK)
            .map(squares_and_largest)
            .collect();
        let join =
            |(sum, most): (f64, f32), (squares, largest): (f64, f32)| (sum + squares, most.max(largest));
        survey.vectors = vec![parts.into_iter().fold((0.0, 0.0), join)];
        (survey.seen, survey.done) = (vector.len(), 1);
        survey
    }

    /// Returns whether every vector is zero, apart from the model's buffers, which change without training.
    pub(crate) fn changes_no_weight(&self, shapes: &[(&str, usize)]) -> bool {
        shapes.iter().zip(&self.vectors).all(|((name, _), (_, largest))| *name == BUFFERS || *largest == 0.0)
    }

    /// Returns the total number of scanned elements.
    pub(crate) fn seen(&self) -> usize {
        self.seen
    }

    /// Returns whether no element is left to scan.
    pub(super) fn is_complete(&self) -> bool {
        self.done == self.lengths.len()
    }

    /// Scans the new complete blocks in `arrived`, which holds everything received so far.
    pub(crate) fn extend(&mut self, arrived: &[f32]) {
        self.extend_from(0, arrived);
    }

    /// Like `extend`, for a slice that starts at element `start`. `start` must not exceed the number of
    /// scanned elements.
    pub(super) fn extend_from(&mut self, start: usize, arrived: &[f32]) {
        while let Some(&length) = self.lengths.get(self.done) {
            let size = BLOCK.min(length - self.within);
            let at = self.seen - start;
            let Some(block) = arrived.get(at..at + size) else { return };
            let (squares, largest) = squares_and_largest(block);
            let so_far = &mut self.vectors[self.done];
            *so_far = (so_far.0 + squares, so_far.1.max(largest));
            self.seen += size;
            self.within += size;
            if self.within == length {
                (self.done, self.within) = (self.done + 1, 0);
            }
        }
    }
}

/// Returns the index and value of the first non-finite element.
pub(crate) fn find_non_finite(values: &[f32]) -> Option<(usize, f32)> {
    values.iter().copied().enumerate().find(|(_, value)| !value.is_finite())
}

/// Checks that a complete payload is finite, within the norm limit and within [`VALUE_MAX`]. Returns its largest
/// element after scaling, apart from the model's buffers. `not_finite` finds the first non-finite element in a range.
pub(crate) fn validate_values(
    survey: &PayloadStats,
    form: &UploadRequirements<'_>,
    metadata: &UploadMetadata,
    not_finite: impl Fn(Range<usize>) -> Option<(usize, f32)>,
) -> Result<f64, UpdateRejection> {
    assert_eq!(survey.done, form.shapes.len(), "the payload was only partly validated");
    let mut magnitude = 0.0;
    for ((name, _), &(squares, largest)) in form.shapes.iter().zip(&survey.vectors) {
        if !squares.is_finite() {
            let (at, value) = not_finite(vector_range(form.shapes, name)).unwrap_or((0, f32::NAN));
            return Err(UpdateRejection::new(RejectReason::NotFinite, format!("`{name}`[{at}] is {value}")));
        }
        let norm = squares.sqrt();
        if let Some(max) = form.max_norm.filter(|max| norm > *max && *name != BUFFERS) {
            return Err(UpdateRejection::new(
                RejectReason::Norm,
                format!("`{name}` has norm {norm:.4e}, at most {max:.4e} is accepted"),
            ));
        }
        let scaled = f64::from(largest) * largest_factor(form.folds, name, metadata);
        check_magnitude(name, scaled, if *name == BUFFERS { ELEMENT_MAX } else { VALUE_MAX })?;
        if *name != BUFFERS {
            magnitude = scaled.max(magnitude);
        }
    }
    Ok(magnitude)
}

pub(super) fn check_magnitude(name: &str, magnitude: f64, limit: f64) -> Result<(), UpdateRejection> {
    if magnitude <= limit {
        return Ok(());
    }
    let detail =
        format!("`{name}` has an element of magnitude {magnitude:.4e}, at most {limit} fits; {RANGE_ADVICE}");
    Err(UpdateRejection::new(RejectReason::Range, detail))
}

/// Returns the range of a named vector within a concatenated payload.
///
/// # Panics
/// Panics if `shapes` has no such vector.
pub(super) fn vector_range(shapes: &[(&str, usize)], name: &str) -> Range<usize> {
    let at = shapes.iter().position(|(known, _)| *known == name);
    let at = at.expect("the algorithm uploads every vector that it aggregates");
    let start: usize = shapes[..at].iter().map(|(_, length)| length).sum();
    start..start + shapes[at].1
}

/// Adds a validated payload to every accumulator. `values` is the concatenation of the vectors in `shapes`.
///
/// # Panics
/// Panics if an accumulator reads a vector that is not in `shapes`, or if `values` is too short.
pub fn accumulate(
    accumulators: &mut [Accumulator],
    shapes: &[(&str, usize)],
    values: &[f32],
    metadata: &UploadMetadata,
) {
    accumulate_scaled(None, 1.0, accumulators, shapes, values, metadata);
}

/// Adds a payload like [`accumulate`], scaling each vector by the combiner's factor and by `share`.
pub(crate) fn accumulate_scaled(
    combiner: Option<Combiner>,
    share: f64,
    accumulators: &mut [Accumulator],
    shapes: &[(&str, usize)],
    values: &[f32],
    metadata: &UploadMetadata,
) {
    for accumulator in accumulators {
        let source = &values[vector_range(shapes, accumulator.fold().from)];
        let factor = combiner.map_or(1.0, |combiner| combiner.factor_of(source)) * share;
        let (sum, scale) = accumulator.begin_parallel_add(metadata);
        accumulate_vector(sum, source, scale * factor);
    }
}

/// Adds a vector to a sum like [`fold_into`], in parallel if the vector is long.
///
/// # Panics
/// Panics if the lengths differ.
pub fn accumulate_vector(sum: &mut [i64], x: &[f32], scale: f64) {
    assert_eq!(sum.len(), x.len(), "accumulator and update lengths differ");
    if sum.len() <= PARALLEL_THRESHOLD {
        return fold_into(sum, x, scale);
    }
    sum.par_chunks_mut(BLOCK).zip(x.par_chunks(BLOCK)).for_each(|(sum, x)| fold_into(sum, x, scale));
}

#[cfg(test)]
mod tests {
    use super::*;
    use algorithms::fold::{Scale, Weighting};
    use proto::v1::VectorShape;

    const FOLDS: [Fold; 1] =
        [Fold { into: "delta", from: "delta", weighting: Weighting::Examples, scale: Scale::One }];
    const FACTS: UploadMetadata = UploadMetadata { examples: 3, steps: 2, lr: 0.1 };

    fn form<'a>(shapes: &'a [(&'static str, usize); 1]) -> UploadRequirements<'a> {
        UploadRequirements { shapes, folds: &FOLDS, max_norm: Some(10.0), lr: 0.1, element: ElementType::F32 }
    }

    fn shapes(length: usize) -> [(&'static str, usize); 1] {
        [("delta", length)]
    }

    fn header() -> UploadHeader {
        UploadHeader {
            vectors: vec![VectorShape { name: "delta".into(), length: 4, element: ElementType::F32.into() }],
            examples: 3,
            steps: 2,
            lr: 0.1,
            ..UploadHeader::default()
        }
    }

    #[test]
    fn stats_of_a_whole_vector_match_those_of_a_streamed_one() {
        for length in [0, 5, BLOCK, 3 * BLOCK + 7] {
            let vector: Vec<f32> = (0..length).map(|i| (i as f32).sin() * 1e-3).collect();
            let mut arriving = PayloadStats::new(std::iter::once(length));
            arriving.extend(&vector);
            let whole = PayloadStats::from_vector(&vector);
            assert_eq!(whole.vectors, arriving.vectors, "{length}");
            assert_eq!(whole.seen, arriving.seen);
        }
    }

    #[test]
    fn invalid_headers_are_rejected_with_the_field_name() {
        assert_eq!(validate_header(&header(), &form(&shapes(4))).unwrap(), FACTS);
        let reason = |change: fn(&mut UploadHeader)| {
            let mut header = header();
            change(&mut header);
            validate_header(&header, &form(&shapes(4))).unwrap_err().reason
        };
        assert_eq!(reason(|h| h.vectors[0].length = 5), RejectReason::Shape);
        assert_eq!(reason(|h| h.vectors[0].length = 2_500_000_000), RejectReason::Shape);
        assert_eq!(reason(|h| h.vectors.clear()), RejectReason::Shape);
        assert_eq!(reason(|h| h.vectors[0].name = "x".into()), RejectReason::Shape);
        assert_eq!(reason(|h| h.vectors[0].element = 9), RejectReason::ElementType);
        assert_eq!(reason(|h| h.examples = 0), RejectReason::Facts);
        assert_eq!(reason(|h| h.examples = u64::MAX), RejectReason::Facts);
        assert_eq!(reason(|h| h.steps = 0), RejectReason::Facts);
        assert_eq!(reason(|h| h.lr = f32::NAN), RejectReason::Facts);
        assert_eq!(reason(|h| h.seconds = -1.0), RejectReason::Facts);
    }

    fn vet(values: &[f32], form: &UploadRequirements<'_>) -> Result<f64, UpdateRejection> {
        let mut survey = PayloadStats::new(form.shapes.iter().map(|(_, length)| *length));
        survey.extend(values);
        validate_values(&survey, form, &FACTS, |range| find_non_finite(&values[range]))
    }

    #[test]
    fn payload_stats_do_not_depend_on_chunk_boundaries() {
        let length = BLOCK + 1_000;
        let values: Vec<f32> = (0..3 * length).map(|i| (i as f32 * 0.37).sin()).collect();
        let mut whole = PayloadStats::new([length; 3].into_iter());
        whole.extend(&values);
        let mut cut = PayloadStats::new([length; 3].into_iter());
        for end in (0..values.len()).step_by(777).chain([values.len()]) {
            cut.extend(&values[..end]);
        }
        assert_eq!((cut.seen, &cut.vectors), (values.len(), &whole.vectors));
        for (vector, (squares, largest)) in values.chunks(length).zip(&whole.vectors) {
            let exact: f64 = vector.iter().map(|v| f64::from(*v) * f64::from(*v)).sum();
            assert!((squares - exact).abs() < 1e-9 * exact);
            assert_eq!(*largest, vector.iter().fold(0.0_f32, |most, v| most.max(v.abs())));
        }
    }

    #[test]
    fn invalid_values_are_rejected_with_the_vector_name() {
        let refusal = |values: &[f32]| vet(values, &form(&shapes(values.len()))).unwrap_err();
        assert!(vet(&[1.0, -2.0, 0.0, 3.0], &form(&shapes(4))).is_ok());
        let named = UpdateRejection::new(RejectReason::NotFinite, "`delta`[1] is NaN");
        assert_eq!(refusal(&[0.0, f32::NAN]), named);
        assert_eq!(refusal(&[f32::INFINITY]).reason, RejectReason::NotFinite);
        assert_eq!(refusal(&[1e30, 0.0]).reason, RejectReason::Norm);
        let two = shapes(2);
        let loose = UploadRequirements { max_norm: None, ..form(&two) };
        let too_large = vet(&[1e30, 0.0], &loose).unwrap_err();
        assert_eq!(too_large.reason, RejectReason::Range);
        assert!(too_large.detail.contains("scale the targets"), "{too_large:?}");
    }

    #[test]
    fn parallel_accumulation_equals_single_threaded_accumulation() {
        let values: Vec<f32> = (0..PARALLEL_THRESHOLD + 7).map(|i| (i as f32 * 0.37).sin()).collect();
        let mut parallel = vec![Accumulator::new(FOLDS[0], values.len())];
        let mut serial = Accumulator::new(FOLDS[0], values.len());
        for _ in 0..3 {
            accumulate(&mut parallel, &shapes(values.len()), &values, &FACTS);
            serial.accumulate(&values, &FACTS);
        }
        assert_eq!(parallel[0], serial);
    }

    #[test]
    fn vectors_of_different_lengths_are_distinguished() {
        let shapes = [("delta", 3), ("steps", 1)];
        let steps = Fold { into: "steps", from: "steps", ..FOLDS[0] };
        let mut accumulators = [Accumulator::new(FOLDS[0], 3), Accumulator::new(steps, 1)];
        let values = [1.0, -2.0, 3.0, 0.5];
        let folds = [FOLDS[0], steps];
        let form = UploadRequirements { shapes: &shapes, folds: &folds, ..form(&[("delta", 3)]) };
        let form = UploadRequirements { max_norm: Some(3.8), ..form };
        assert!(vet(&values, &form).is_ok());
        accumulate(&mut accumulators, &shapes, &values, &FACTS);
        let means: Vec<Vec<f32>> = accumulators.into_iter().map(|a| a.mean().unwrap()).collect();
        assert_eq!(means, [vec![1.0, -2.0, 3.0], vec![0.5]]);
        let refusal = vet(&[0.0, 0.0, 0.0, 200.0], &form).unwrap_err();
        assert_eq!((refusal.reason, refusal.detail.contains("`steps`")), (RejectReason::Norm, true));
    }
}
