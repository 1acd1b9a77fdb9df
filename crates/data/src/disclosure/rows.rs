//! Detects a table that has changed by only a few rows. The difference between the results of two analyses would
//! reveal those rows.

use super::Histogram;
use serde::{Deserialize, Serialize};

/// A summary of a table's rows. It is derived from the records, so it must stay at the site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowFingerprint {
    rows: Histogram,
    /// Sum of the rows' hashes, which also detects a change within one bucket of `rows`.
    sum: u64,
}

impl RowFingerprint {
    /// Summarises records, given a hash of each.
    pub fn from_hashes(hashes: impl Iterator<Item = u64>) -> Self {
        let mut sum = 0_u64;
        let rows = Histogram::new(hashes.inspect(|hash| sum = sum.wrapping_add(*hash)));
        Self { rows, sum }
    }

    /// Returns whether the tables differ, but possibly in fewer than `minimum` rows.
    pub fn differs_slightly(&self, other: &Self, minimum: u64) -> bool {
        (1..minimum).contains(&self.changed_records(other))
    }

    /// Returns a lower bound on the number of records that were added, removed or edited.
    pub fn changed_records(&self, other: &Self) -> u64 {
        self.rows.changed_records(&other.rows).max((self != other).into())
    }

    /// Returns whether the records have so many distinct values that changes rarely cancel out.
    pub fn is_varied(&self) -> bool {
        self.rows.is_varied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_fewer_rows_than_the_minimum_is_slight() {
        let before = RowFingerprint::from_hashes(0..1000);
        let is_slight =
            |rows: std::ops::Range<u64>| RowFingerprint::from_hashes(rows).differs_slightly(&before, 5);
        assert!(!is_slight(0..1000) && !is_slight(0..1005) && !is_slight(5..1000));
        assert!(is_slight(0..1001) && is_slight(0..1004) && is_slight(4..1000) && is_slight(1..1001));
        assert!(!RowFingerprint::from_hashes(1..1001).differs_slightly(&before, 1));
    }
}
