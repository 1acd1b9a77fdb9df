//! Deprecated names and signatures, kept for compatibility with existing callers.

use crate::{
    average::Averages,
    compress::{CompressError, Compressor, Packing},
    evaluation::{Assessment, assess_logits},
    local::LocalSteps,
    rule::{ParamError, in_range},
    schedule::{Growth, Schedule},
};

impl Packing {
    /// Calls [`Packing::for_uploads`], taking the compressor and the feedback flag as a pair.
    ///
    /// # Errors
    /// As for [`Packing::for_uploads`].
    #[deprecated(note = "use `Packing::for_uploads`")]
    pub fn new(
        how: (Compressor, bool),
        shapes: Vec<(&'static str, usize)>,
        tensors: &[Vec<usize>],
    ) -> Result<Self, CompressError> {
        Self::for_uploads(how.0, how.1, shapes, tensors)
    }
}

/// Calls [`assess_logits`], taking `classes` and `top` as a pair.
#[deprecated(note = "use `assess_logits`")]
pub fn read(logits: &[f32], labels: &[u32], sizes: (usize, usize)) -> Assessment {
    assess_logits(logits, labels, sizes.0, sizes.1)
}

/// Calls [`in_range`], taking the algorithm name and the key as a pair.
///
/// # Errors
/// As for [`in_range`].
#[deprecated(note = "use `in_range`")]
pub fn within(
    key: (&'static str, &'static str),
    value: f64,
    holds: impl Fn(f32) -> bool,
    expected: &'static str,
) -> Result<(), ParamError> {
    in_range(key.0, key.1, value, holds, expected)
}

/// Earlier name of [`LocalSteps`].
#[deprecated(note = "use `LocalSteps`")]
pub type Walk<S = f32, M = Vec<S>> = LocalSteps<S, M>;

impl Averages {
    /// [`Averages::validate`] with the error as text.
    ///
    /// # Errors
    /// Fails as [`Averages::validate`] does.
    #[deprecated(note = "use `Averages::validate`")]
    pub fn check(&self, rounds: u64) -> Result<(), String> {
        self.validate(rounds).map_err(|error| error.to_string())
    }
}

impl Schedule {
    /// [`Schedule::validate`] with the error as text.
    ///
    /// # Errors
    /// Fails as [`Schedule::validate`] does.
    #[deprecated(note = "use `Schedule::validate`")]
    pub fn check(&self) -> Result<(), String> {
        self.validate().map_err(|error| error.to_string())
    }
}

impl Growth {
    /// [`Growth::validate`] with the error as text.
    ///
    /// # Errors
    /// Fails as [`Growth::validate`] does.
    #[deprecated(note = "use `Growth::validate`")]
    pub fn check(&self, first: usize) -> Result<(), String> {
        self.validate(first).map_err(|error| error.to_string())
    }
}

/// Earlier name of [`crate::evaluation::ConfidenceBin`].
#[deprecated(note = "use `ConfidenceBin`")]
pub type Part = crate::evaluation::ConfidenceBin;
