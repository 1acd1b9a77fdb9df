//! Detects a table that has changed by only a few rows. The difference between the results of two analyses would
//! reveal those rows.

use super::Histogram;
use algorithms::seed::mix;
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

    /// Hashes all cells of a column in their order, and summarises the row numbers and the values that each person has
    /// in the `used` rows. Those are sorted by person. `levels` has the hash of each code.
    pub fn from_column(
        values: &analyses::Values,
        levels: &[u64],
        used: &[usize],
        people: Option<&[u64]>,
    ) -> (u64, [Self; 2]) {
        let missing = f64::NAN.to_bits();
        let hashes: Vec<u64> = match values {
            analyses::Values::Numbers(numbers) => numbers.iter().map(|number| number.to_bits()).collect(),
            analyses::Values::Codes(codes) => (codes.iter())
                .map(|&code| match usize::from(code) {
                    _ if code >= analyses::UNLISTED => missing,
                    index if index < levels.len() => levels[index],
                    _ => f64::from(code).to_bits(),
                })
                .collect(),
        };
        // The identifiers are not hashed, because each export may assign new pseudonyms.
        let (mut totals, mut previous): (Vec<[u64; 2]>, _) = (Vec::with_capacity(used.len()), None);
        for &row in used {
            if values.get(row).is_nan() {
                continue;
            }
            let mut own = [mix(!(row as u64)), mix(!hashes[row])];
            if let Some(people) = people
                && previous.replace(people[row]) == Some(people[row])
                && let Some(earlier) = totals.pop()
            {
                own = [own[0].wrapping_add(earlier[0]), own[1].wrapping_add(earlier[1])];
            }
            totals.push(own);
        }
        let version = hashes.iter().fold(0, |version, hash| mix(!version ^ hash));
        (version, [0, 1].map(|part| Self::from_hashes(totals.iter().map(|total| total[part]))))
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
