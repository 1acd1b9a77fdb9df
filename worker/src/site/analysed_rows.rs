//! Remembers which values entered the site's exact analyses, and declines one that differs from an earlier one by only a
//! few people. The difference between the two results would reveal those people.
//!
//! Only analysed rows and columns are compared, so neither a renumbered export nor a new column hides a small change.
//! This prevents accidents. It does not stop an analyst who combines several results.

use super::{
    JobError,
    data_description::{HISTORY_FILE, read, write},
};
use crate::Config;
use algorithms::seed::{hash_name, mix};
use analyses::{Column, ColumnKind, Columns, Values};
use data::{DescriptionHistory, RowFingerprint};
use proto::{
    spec::schema::{normalise_name, normalise_value},
    v1::DeclineReason,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::Path};

/// File in the state directory. It is derived from the records, so it never leaves the site.
const FILE: &str = "analysed-rows.json";
/// Number of different analyses of each data set that are remembered.
const REMEMBERED: usize = 64;

/// The values that entered one analysis.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AnalysedRows {
    run: String,
    columns: BTreeMap<String, AnalysedColumn>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct AnalysedColumn {
    /// Hash of all cells in their order. While it is the same, row numbers identify rows.
    version: u64,
    /// The numbers of each person's analysed rows.
    rows: RowFingerprint,
    /// Each person's analysed values.
    values: RowFingerprint,
}

impl AnalysedColumn {
    /// Returns a lower bound on the people who were added, removed or changed, and whether that bound is close. In a
    /// column with few distinct values, changes can cancel out.
    fn changed_people(&self, other: &Self) -> (u64, bool) {
        if self.version == other.version {
            return (self.rows.changed_records(&other.rows), true);
        }
        (self.values.changed_records(&other.values), self.values.is_varied())
    }
}

impl AnalysedRows {
    pub(crate) fn new(run: String, columns: &[Column], rows: &Columns, is_used: &[bool]) -> Self {
        let mut used: Vec<usize> = (0..rows.rows()).filter(|&row| is_used[row]).collect();
        let person = |row: usize| rows.people().map_or(row as u64, |people| people[row]);
        used.sort_by_key(|&row| person(row));
        let columns = columns.iter().zip(rows.values()).map(|(column, values)| {
            let levels = level_hashes(column);
            let hash = |row: usize| {
                let value = values.get(row);
                levels.get(value as usize).copied().filter(|_| !value.is_nan()).unwrap_or(value.to_bits())
            };
            // The identifiers are not hashed, because each export may assign new pseudonyms.
            let fingerprint = |item: &dyn Fn(usize) -> u64| {
                RowFingerprint::from_hashes(used.chunk_by(|&a, &b| person(a) == person(b)).filter_map(
                    |own| {
                        let present = own.iter().filter(|&&row| !values.get(row).is_nan());
                        present.map(|&row| mix(!item(row))).reduce(u64::wrapping_add)
                    },
                ))
            };
            let analysed = AnalysedColumn {
                version: (0..rows.rows()).fold(0, |version, row| mix(!version ^ hash(row))),
                rows: fingerprint(&|row| row as u64),
                values: fingerprint(&hash),
            };
            (normalise_name(&column.name), analysed)
        });
        Self { run, columns: columns.collect() }
    }

    /// Returns a column of both analyses in which they differ by 1 to `minimum` − 1 people.
    fn slightly_different_column(&self, other: &Self, minimum: u64) -> Option<&String> {
        let shared = self
            .columns
            .iter()
            .filter_map(|(name, own)| Some((name, own.changed_people(other.columns.get(name)?))));
        let changes: Vec<_> = shared.collect();
        let are_all_small = changes.iter().all(|(_, (people, _))| *people < minimum);
        let found = changes
            .iter()
            .find(|(_, (people, is_close))| (1..minimum).contains(people) && (*is_close || are_all_small));
        found.map(|(name, _)| *name)
    }

    /// Stores these values, unless they are too close to those of an earlier analysis or `further_check` fails.
    pub(crate) fn remember(
        self,
        state_dir: &Path,
        dataset: &str,
        minimum: u64,
        unit: &str,
        further_check: impl FnOnce() -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        let file = state_dir.join(FILE);
        let mut stored: BTreeMap<String, Vec<Self>> = read(&file)?;
        let analyses = stored.entry(dataset.to_owned()).or_default();
        if analyses.iter().any(|earlier| earlier.columns == self.columns) {
            return Ok(());
        }
        for earlier in analyses.iter() {
            let Some(name) = self.slightly_different_column(earlier, minimum) else { continue };
            let run = &earlier.run;
            let (problem, advice) = if self.columns[name].version == earlier.columns[name].version {
                (
                    format!(
                        "missing values make this analysis and `{run}` differ by fewer than {minimum} of this site's {unit}"
                    ),
                    "use columns with the same complete rows",
                )
            } else {
                (
                    format!(
                        "fewer than {minimum} of this site's {unit} have changed since the earlier analysis `{run}`"
                    ),
                    "use the earlier table until more rows have changed",
                )
            };
            let detail = format!(
                "{problem}, and comparing the results would reveal their `{name}` (`policy.min_records`): {advice}, or ask \
                 the site's owner about `policy.compare_analyses`"
            );
            return Err(JobError::Failed(DeclineReason::Data, detail));
        }
        further_check()?;
        if analyses.len() >= REMEMBERED {
            analyses.remove(0);
        }
        analyses.push(self);
        Ok(write(&file, &stored)?)
    }
}

/// Fails if a column has changed slightly since its sums were sent for a schema.
pub(crate) fn check_descriptions(
    config: &Config,
    dataset: &str,
    columns: &[Column],
    rows: &Columns,
    minimum: u64,
) -> Result<(), JobError> {
    let histories: BTreeMap<String, DescriptionHistory> = read(&config.state_dir.join(HISTORY_FILE))?;
    for (Column { name, .. }, values) in columns.iter().zip(rows.values()) {
        if let (Some(history), Values::Numbers(values)) = (histories.get(dataset), values)
            && history.differs_slightly(config.name.as_str(), name, values, rows.people(), minimum)
        {
            let detail = format!(
                "this site's rows have changed only slightly since it sent the sums of `{name}` for a schema, and the result \
                 would reveal the change (`policy.min_records`): use the earlier table until more rows have changed, or ask \
                 the site's owner about `policy.compare_analyses`"
            );
            return Err(JobError::Failed(DeclineReason::Data, detail));
        }
    }
    Ok(())
}

/// Hashes each level by its value, because codes and types depend on the run's schema.
fn level_hashes(column: &Column) -> Vec<u64> {
    let ColumnKind::Category { levels } = &column.kind else { return Vec::new() };
    let hash = |level: &String| match normalise_value(level).as_str() {
        "no" | "false" => 0_f64.to_bits(),
        "yes" | "true" => 1_f64.to_bits(),
        other => other.parse().map_or_else(|_| hash_name(other), f64::to_bits),
    };
    levels.iter().map(hash).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    /// Analyses the `used` ones among some visits. Each person has `visits` of them.
    fn analysed(table: Range<u32>, used: Range<u32>, visits: u32) -> AnalysedRows {
        let kind = ColumnKind::Number { mean: 0.0, std: 1.0, unit: None };
        let columns = ["crp", "flag"].map(|name| Column { name: name.to_owned(), kind: kind.clone() });
        let values = [u32::MAX, 3].map(|kinds| table.clone().map(|row| f64::from(row % kinds)).collect());
        let pseudonyms = table.clone().map(|row| (row / visits + table.start).into()).collect();
        let rows = Columns::from_numbers(&columns, values.into()).unwrap().with_people(pseudonyms).unwrap();
        AnalysedRows::new(
            "r-1".into(),
            &columns,
            &rows,
            &table.map(|row| used.contains(&row)).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn only_a_difference_of_fewer_people_than_the_minimum_is_declined() {
        for (table, used, visits, is_declined) in [
            (0..601, 0..999, 1, false),
            (4..601, 0..999, 1, true),
            (5..601, 0..999, 1, false),
            (0..601, 1..999, 1, true),
            (0..601, 5..999, 1, false),
            // The counts of `flag` change by 1, although 50 rows were replaced.
            (50..651, 0..999, 1, false),
            (24..601, 0..999, 6, true),
            (30..601, 0..999, 6, false),
            (0..601, 6..999, 6, true),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let remember = |rows: AnalysedRows| rows.remember(folder.path(), "ward", 5, "people", || Ok(()));
            remember(analysed(0..601, 0..999, visits)).unwrap();
            let case = format!("{table:?} {used:?} {visits}");
            assert_eq!(remember(analysed(table, used, visits)).is_err(), is_declined, "{case}");
        }
    }
}
