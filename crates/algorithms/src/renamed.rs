//! Deprecated names and signatures, kept for compatibility with existing callers.

use crate::{
    average::AveragingConfig,
    compress::{CompressError, Compressor, UploadCodec},
    evaluation::{PredictionSummary, assess_logits},
    local::LocalSteps,
    rule::{ParamError, in_range},
    schedule::{BatchGrowth, LearningRateSchedule},
};

impl UploadCodec {
    /// Calls [`UploadCodec::for_uploads`], taking the compressor and the feedback flag as a pair.
    ///
    /// # Errors
    /// As for [`UploadCodec::for_uploads`].
    #[deprecated(note = "use `UploadCodec::for_uploads`")]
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
pub fn read(logits: &[f32], labels: &[u32], sizes: (usize, usize)) -> PredictionSummary {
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

impl AveragingConfig {
    /// [`AveragingConfig::validate`] with the error as text.
    ///
    /// # Errors
    /// Fails as [`AveragingConfig::validate`] does.
    #[deprecated(note = "use `AveragingConfig::validate`")]
    pub fn check(&self, rounds: u64) -> Result<(), String> {
        self.validate(rounds).map_err(|error| error.to_string())
    }
}

impl LearningRateSchedule {
    /// [`LearningRateSchedule::validate`] with the error as text.
    ///
    /// # Errors
    /// Fails as [`LearningRateSchedule::validate`] does.
    #[deprecated(note = "use `LearningRateSchedule::validate`")]
    pub fn check(&self) -> Result<(), String> {
        self.validate().map_err(|error| error.to_string())
    }
}

impl BatchGrowth {
    /// [`BatchGrowth::validate`] with the error as text.
    ///
    /// # Errors
    /// Fails as [`BatchGrowth::validate`] does.
    #[deprecated(note = "use `BatchGrowth::validate`")]
    pub fn check(&self, first: usize) -> Result<(), String> {
        self.validate(first).map_err(|error| error.to_string())
    }
}

/// Earlier name of [`crate::evaluation::ConfidenceBin`].
#[deprecated(note = "use `ConfidenceBin`")]
pub type Part = crate::evaluation::ConfidenceBin;
