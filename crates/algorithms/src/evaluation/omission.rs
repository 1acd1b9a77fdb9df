//! The reasons why a site's metric is missing from a total. They are fixed, so that they carry no data.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Why a metric was left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Omission {
    /// The value is not finite, or has no rows.
    Undefined,
    /// The name is invalid.
    Name,
    /// The evaluation has too many metrics.
    TooMany,
    /// The site defines the metric differently from others.
    Mismatch,
    /// The site's policy withholds it. The name is withheld too, because it may be that of a rare group.
    Policy,
    /// The model could not express it as sums.
    #[serde(other)]
    Unsupported,
}

impl fmt::Display for Omission {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self {
            Self::Undefined => "the value is not finite there, or has no rows",
            Self::Name => "a name must have 1 to 64 letters, digits, `_`, `-`, `.` and `/`",
            Self::TooMany => "an evaluation has at most 512 metrics",
            Self::Mismatch => {
                "the sites define it differently; check that they have the same classes, code and release"
            }
            Self::Policy => {
                "a class or group has fewer held-out records than `policy.min_records`, or `policy.score_histograms` is false"
            }
            Self::Unsupported => "the model cannot report it as sums; the site's log has the reason",
        };
        write!(to, "left out at one or more sites, because {reason}")
    }
}
