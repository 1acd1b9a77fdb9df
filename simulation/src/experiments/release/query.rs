//! Queries about a data set. A query includes every input other than the records and the noise, so one
//! release name cannot refer to two different queries.

use causes::CommandError;
use privacy::{Mechanism, Positive, Probability};
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::{num::NonZeroU64, path::PathBuf};

/// Fixed-point units per record, for sums of real values.
pub(super) const SCALE: i64 = 1 << 10;

/// A per-record statistic computed with a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordStatistic {
    /// L2 norm of the gradient of the record's loss.
    GradientNorm,
    /// The record's loss.
    Loss,
}

/// A query in its stored form.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum ReleaseQuery {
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

/// A query together with the model that it evaluates.
#[derive(Debug)]
pub struct ReleaseRequest {
    /// The query.
    pub question: ReleaseQuery,
    /// The model, if the query needs one.
    pub about: Option<QueryModel>,
}

/// The model that a query evaluates.
#[derive(Debug)]
pub struct QueryModel {
    /// Run that defines the network.
    pub spec: RunSpec,
    /// Path and contents of the model file. `None` selects the run's initial weights.
    pub file: Option<(PathBuf, Vec<u8>)>,
}

impl ReleaseQuery {
    /// Returns the fixed-point units per record and the L2 sensitivity in those units.
    pub(super) fn grid(&self) -> (i64, NonZeroU64) {
        match self {
            // Each record contributes to exactly one count.
            Self::Records | Self::Classes | Self::Quantiles { .. } => (1, NonZeroU64::MIN),
            // Each record contributes at most `SCALE` to each of three sums, so the sensitivity is √3 ·
            // `SCALE`, rounded up.
            Self::Metrics { .. } => {
                let norm = (3.0_f64.sqrt() * SCALE as f64).ceil() as u64;
                (SCALE, NonZeroU64::new(norm).unwrap_or(NonZeroU64::MIN))
            }
        }
    }

    /// Returns the mechanism to record in the ledger. `deviation` is the standard deviation in records.
    pub(super) fn mechanism(
        &self,
        deviation: Positive,
        dimensions: NonZeroU64,
    ) -> Result<Mechanism, CommandError> {
        let (scale, sensitivity) = self.grid();
        let deviation = Positive::new(deviation.get() * scale as f64).map_err(CommandError::usage)?;
        Ok(Mechanism::DiscreteGaussian { deviation, sensitivity, dimensions })
    }

    /// Formats the query for error messages.
    pub(super) fn describe(&self) -> String {
        serde_json::to_string(self).unwrap_or_default().replace('"', "")
    }
}
