//! Question about a data set: all that an answer depends on beside the records and the noise, so that the
//! same name can never mean two questions.

use crate::ExperimentError;
use privacy::{Mechanism, Positive, Probability};
use proto::spec::RunSpec;
use serde::{Deserialize, Serialize};
use std::{num::NonZeroU64, path::PathBuf};

/// Quanta of one record in a sum of numbers that are no counts.
pub(super) const SCALE: i64 = 1 << 10;

/// A number that a model makes of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordStatistic {
    /// L2 norm of the gradient of its loss.
    GradientNorm,
    /// Its loss.
    Loss,
}

/// Question as it is kept.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum Question {
    /// Number of records.
    Records,
    /// Number of records in each class.
    Classes,
    /// Quantiles of a per-record statistic.
    Quantiles {
        /// The statistic.
        of: RecordStatistic,
        /// Digest or description of the model.
        model: String,
        /// Probabilities of the quantiles, in ascending order.
        quantiles: Vec<Probability>,
        /// Bound to which the statistic is clipped.
        up_to: Positive,
        /// Number of histogram bins between 0 and the bound.
        bins: u32,
    },
    /// Number of records, accuracy and mean loss of a model.
    Metrics {
        /// Digest or description of the model.
        model: String,
        /// Bound to which each record's loss is clipped.
        up_to: Positive,
    },
}

/// A question and the model that it is about.
#[derive(Debug)]
pub struct Read {
    /// The query.
    pub question: Question,
    /// The model, if the query needs one.
    pub about: Option<About>,
}

/// Model that a question is about: the run, and the bytes of the file if it is not the run's first one.
#[derive(Debug)]
pub struct About {
    /// Run that defines the network.
    pub spec: RunSpec,
    /// Path and contents of the model file.
    pub file: Option<(PathBuf, Vec<u8>)>,
}

impl Question {
    /// Quanta in one record's largest contribution to a number, and the L2 norm of its contribution to all.
    pub(super) fn grid(&self) -> (i64, NonZeroU64) {
        match self {
            // Counts: a record is in one of them.
            Self::Records | Self::Classes | Self::Quantiles { .. } => (1, NonZeroU64::MIN),
            // Three numbers of at most one record each: √3 · SCALE, rounded up.
            Self::Metrics { .. } => {
                let norm = (3.0_f64.sqrt() * SCALE as f64).ceil() as u64;
                (SCALE, NonZeroU64::new(norm).unwrap_or(NonZeroU64::MIN))
            }
        }
    }

    /// Mechanism of the answer with noise of this deviation, in records.
    pub(super) fn mechanism(
        &self,
        deviation: Positive,
        dimensions: NonZeroU64,
    ) -> Result<Mechanism, ExperimentError> {
        let (scale, sensitivity) = self.grid();
        let deviation = Positive::new(deviation.get() * scale as f64).map_err(ExperimentError::usage)?;
        Ok(Mechanism::DiscreteGaussian { deviation, sensitivity, dimensions })
    }

    /// Question in words.
    pub(super) fn words(&self) -> String {
        serde_json::to_string(self).unwrap_or_default().replace('"', "")
    }
}
