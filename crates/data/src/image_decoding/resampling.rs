//! Resizes 8-bit images to exactly the pixels that Pillow gives, on which pretrained models were trained.
//!
//! That takes one pass for each axis, fixed-point weights, and rounding to 8 bits between the passes.

use super::raw::ResizeFilter;
use std::f64::consts::PI;

const FRACTION_BITS: u32 = 22;

impl ResizeFilter {
    fn radius(self) -> f64 {
        match self {
            Self::Nearest => 0.5,
            Self::Bilinear => 1.0,
            Self::Bicubic => 2.0,
            Self::Lanczos => 3.0,
        }
    }

    fn weight(self, distance: f64) -> f64 {
        let x = distance.abs();
        let sinc = |x: f64| if x == 0.0 { 1.0 } else { libm::sin(PI * x) / (PI * x) };
        match self {
            _ if x >= self.radius() => 0.0,
            Self::Nearest => 1.0,
            Self::Bilinear => 1.0 - x,
            Self::Bicubic if x < 1.0 => (1.5 * x - 2.5) * x * x + 1.0,
            Self::Bicubic => -0.5 * (((x - 5.0) * x + 8.0) * x - 4.0),
            Self::Lanczos => sinc(x) * sinc(x / 3.0),
        }
    }
}

/// Resamples one axis.
pub(super) struct AxisResampler {
    length: usize,
    /// For each output position, the first input position and the weights from there on.
    taps: Vec<(usize, Vec<i32>)>,
}

impl AxisResampler {
    /// Scales `length` positions to `scaled`, of which only the central `kept` are computed.
    pub(super) fn new(length: u32, scaled: u32, kept: u32, filter: ResizeFilter) -> Self {
        let step = f64::from(length) / f64::from(scaled);
        let (length, skipped, kept) = (length as usize, (scaled - kept) as usize / 2, kept as usize);
        if filter == ResizeFilter::Nearest {
            // Pillow accumulates the position, and its rounding errors decide ties.
            let centres = std::iter::successors(Some(step / 2.0), |centre| Some(centre + step));
            let nearest = |centre: f64| ((centre as usize).min(length - 1), vec![1 << FRACTION_BITS]);
            return Self { length, taps: centres.skip(skipped).take(kept).map(nearest).collect() };
        }
        let (reach, shrink) = (filter.radius() * step.max(1.0), step.max(1.0).recip());
        let tap = |position: usize| {
            let centre = (position as f64 + 0.5) * step;
            let [first, end] = [-reach, reach].map(|offset| ((centre + offset + 0.5) as usize).min(length));
            let weights = (first..end).map(|at| filter.weight((at as f64 - centre + 0.5) * shrink));
            let sum: f64 = weights.clone().sum();
            (
                first,
                weights.map(|weight| (weight / sum * f64::from(1 << FRACTION_BITS)).round() as i32).collect(),
            )
        };
        Self { length, taps: (skipped..skipped + kept).map(tap).collect() }
    }

    /// Resamples an array in which neighbours along this axis are `stride` samples apart.
    pub(super) fn apply(&self, samples: &[u8], stride: usize) -> Vec<u8> {
        let mut output = Vec::with_capacity(samples.len() / self.length * self.taps.len());
        let mut sums = vec![0_i32; stride];
        for line in samples.chunks_exact(self.length * stride) {
            for (first, weights) in &self.taps {
                sums.fill(1 << (FRACTION_BITS - 1));
                for (weight, inputs) in weights.iter().zip(line[first * stride..].chunks_exact(stride)) {
                    sums.iter_mut().zip(inputs).for_each(|(sum, input)| *sum += weight * i32::from(*input));
                }
                output.extend(sums.iter().map(|sum| (sum >> FRACTION_BITS).clamp(0, 255) as u8));
            }
        }
        output
    }
}
