//! The sets of rows over which a result gives the sum of a variable, for comparing results that divide their rows differently.
//!
//! A group of a summary, a cohort and a level of a model can be nearly the same rows under different names. Each is stored as a
//! small sketch, from which a difference of a few people can be counted.

use algorithms::seed::mix;
use serde::{Deserialize, Serialize};

use super::{
    AnalysedPart,
    cells::{CellValue, Cells, ResultForm, ShownColumn},
    levels::AnalysedRun,
};

/// The most sets of one analysis that are compared.
const MOST_SETS: usize = 512;
const BUCKETS: u64 = 64;

/// One set of rows, with the variable that is summed over it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SummedCell {
    pub(super) variable: u64,
    /// The [`Cells::id`] and the [`Cells::unique_key`] of the set.
    pub(super) partition: u64,
    pub(super) key: u64,
    /// Whether it has all rows of the analysis that have the variable.
    pub(super) is_cohort: bool,
    people: u64,
    /// A byte for each bucket of people, which adds up a hash of each of their rows.
    sketch: [u64; BUCKETS as usize / 8],
}

/// How two sets of rows differ at one site.
#[derive(Debug, Clone, Copy)]
pub(super) struct SetDifference {
    /// The people in only one of them. Two people in one bucket may count once, which errs towards hiding.
    pub(super) people: u64,
    /// About how many are in both.
    pub(super) common: u64,
    pub(super) is_nested: bool,
}

impl SummedCell {
    /// Lists the sets of an analysis, each with the cell that shows its sum.
    pub(super) fn for_part(run: &AnalysedRun, part: &AnalysedPart) -> Vec<(Self, ShownColumn, CellValue)> {
        let outcome = part.layout.outcome.map(|column| run.column_key(column));
        let mut found = Vec::new();
        for shown in part.shown_columns() {
            let own = run.column_key(shown.column);
            let (variable, has_levels) = match (part.layout.form, outcome) {
                (ResultForm::Summary, _) => (own, false),
                (ResultForm::Model, Some(outcome)) => (outcome, own != outcome),
                _ => continue,
            };
            let is_summed = |value: CellValue| match value {
                CellValue::Level(_) => has_levels,
                value => value == CellValue::Present && !has_levels,
            };
            for cells in Cells::for_column(run, part, shown) {
                let is_needed = cells.values.iter().any(|value| is_summed(*value));
                if !is_needed || found.len() + cells.keys.len() > MOST_SETS {
                    continue;
                }
                let counts = cells.count(run.rows, &|_| true);
                for (index, sketch) in sketches(run, &cells).into_iter().enumerate() {
                    let (value, people) =
                        (cells.values[index % cells.values.len()], counts.size(cells.keys[index]).people());
                    let (partition, key, is_cohort) =
                        (cells.id, cells.unique_key(index), !has_levels && shown.by.is_none());
                    let cell = Self { variable, partition, key, is_cohort, people, sketch };
                    found.extend(is_summed(value).then_some((cell, shown, value)));
                }
            }
        }
        found
    }

    /// Compares two sets of rows of the same table.
    pub(super) fn difference(&self, other: &Self) -> SetDifference {
        let changed =
            self.sketch.iter().zip(&other.sketch).flat_map(|(own, other)| (own ^ other).to_le_bytes());
        let net = self.people.abs_diff(other.people);
        let buckets = changed.filter(|byte| *byte != 0).count() as u64;
        let people = buckets.max(net);
        SetDifference {
            people,
            common: (self.people + other.people).saturating_sub(people) / 2,
            is_nested: buckets <= net,
        }
    }
}

fn sketches(run: &AnalysedRun, cells: &Cells) -> Vec<[u64; BUCKETS as usize / 8]> {
    let mut bytes = vec![[0_u8; BUCKETS as usize]; cells.keys.len()];
    for (&position, cell) in run.audit.positions.iter().zip(&cells.of_row) {
        let Some(cell) = cell else { continue };
        let row = mix(position as u64);
        let person = run.audit.people.as_ref().map_or(row, |people| people[position]);
        let bucket = &mut bytes[*cell as usize][(person % BUCKETS) as usize];
        *bucket = bucket.wrapping_add((row >> 56) as u8 | 1);
    }
    bytes
        .iter()
        .map(|bytes| std::array::from_fn(|word| u64::from_le_bytes(bytes.as_chunks().0[word])))
        .collect()
}
