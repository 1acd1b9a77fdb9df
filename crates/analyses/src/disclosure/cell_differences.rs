//! Counts the people by which the cells of two analyses differ at one site, and chooses the cells to hide.
//!
//! An analysis is stored as its rows and the size of each cell. The present run shows which cell each common row is in, so
//! the difference follows without a set of rows for each level.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    AnalysedPart,
    cells::{CellCounts, CellValue, Cells},
    is_small,
    levels::AnalysedRun,
    row_set::RowSet,
};
use crate::people::People;
use algorithms::seed::hash_name;

/// The rows of an analysis, and how they were chosen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Basis {
    pub(super) rows: RowSet,
    /// Hashes of the filters, and of the columns that a complete row needs.
    pub(super) filters: u64,
    pub(super) required: u64,
    /// The positions of the left-out rows. They differ from those of another analysis if the table was sorted in between.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    left_out: Vec<usize>,
}

/// The people of one cell who are in only one of two analyses.
#[derive(Debug, Clone, Copy)]
pub(super) struct Difference {
    /// Counting may stop at the minimum.
    pub(super) people: u64,
    /// False if the two cells hold different people. Subtracting their sums then reveals nothing about this site.
    pub(super) is_related: bool,
}

/// The size of a difference over all sites, as far as this site knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gap {
    None,
    Small,
    Large,
}

impl Basis {
    pub(super) fn new(run: &AnalysedRun, part: &AnalysedPart) -> Self {
        let positions = run.audit.positions.iter().zip(&part.is_used);
        let mut used = positions.filter(|(_, is_used)| **is_used).map(|(position, _)| *position);
        let required =
            part.required.iter().map(|&column| hash_name(&run.columns[column].name.to_lowercase()));
        Self {
            rows: RowSet::new(run.audit.table_rows, &mut used),
            filters: hash_name(&format!("{}\n{}", run.filters, part.layout.filters)),
            required: required.fold(0, u64::wrapping_add),
            left_out: run.audit.left_out.clone(),
        }
    }

    /// Returns the rows that are in only one of two analyses of the same table.
    pub(super) fn changed_rows(&self, other: &Self) -> RowSet {
        self.rows.difference(&other.rows).without(&self.left_out).without(&other.left_out)
    }

    pub(super) fn has_same_table(&self, other: &Self) -> bool {
        self.rows.table_rows() == other.rows.table_rows()
    }

    /// Returns the difference in each of the `cells` between this analysis and an `earlier` one, each with its counts. It is
    /// `None` if they cannot be compared.
    pub(super) fn differences(
        &self,
        run: &AnalysedRun,
        cells: &Cells,
        own: &CellCounts,
        earlier: &Self,
        before: &CellCounts,
        minimum: u64,
    ) -> Option<Vec<Difference>> {
        let has_same_definition = (self.filters, self.required) == (earlier.filters, earlier.required);
        let sizes = || cells.keys.iter().map(|&key| (key, own.size(key), before.size(key)));
        let related = |people| Difference { people, is_related: true };
        // Equal counts under one definition also cover a table that was only sorted.
        if own == before && (has_same_definition || self.rows == earlier.rows) {
            return Some(vec![related(0); cells.keys.len()]);
        }
        if !self.has_same_table(earlier) {
            // Positions no longer identify rows, and unrelated cohorts often have similar counts.
            let most_rows =
                run.rows.people.iter().flat_map(People::rows).map(<[u32]>::len).max().unwrap_or(1);
            let net_changes = sizes().map(|(_, now, then)| {
                let (rows, people) = (now.rows().abs_diff(then.rows()), now.people().abs_diff(then.people()));
                related(if rows >= minimum && rows <= most_rows as u64 * people { people } else { rows })
            });
            return has_same_definition.then(|| net_changes.collect());
        }
        let (positions, overlaps) = (&run.audit.positions, self.rows.overlaps(&earlier.rows));
        let is_close = |now: u64, then: u64| now + then > 0 && now.abs_diff(then) < minimum;
        if !sizes().any(|(_, now, then)| is_close(now.people(), then.people())) {
            return Some(
                sizes().map(|(_, now, then)| related(now.people().abs_diff(then.people()))).collect(),
            );
        }
        let changed = self.changed_rows(earlier);
        let common = cells.count(run.rows, &|row| !changed.contains(positions[row]));
        let unchanged = run.audit.people.as_deref().map(|people| {
            let changed: BTreeSet<u64> = changed.members().map(|position| people[position]).collect();
            cells.count(run.rows, &|row| !changed.contains(&people[positions[row]]))
        });
        let differences = sizes().map(|(key, now, then)| {
            let both = common.size(key);
            let rows = then.rows().abs_diff(both.rows()) + now.rows() - both.rows();
            // This is exact unless a person has rows in several cells, and otherwise an upper bound.
            let people = unchanged.as_ref().map_or(rows, |unchanged| {
                (then.people() + now.people()).saturating_sub(both.people() + unchanged.size(key).people())
            });
            let is_related = overlaps && (both.rows() > 0 || now.rows() == 0 || then.rows() == 0);
            Difference { people: rows.min(people), is_related }
        });
        Some(differences.collect())
    }
}

impl Difference {
    /// Classifies the difference, given its total over all sites if that is known.
    pub(super) fn gap(self, total: Option<u64>, minimum: u64) -> Gap {
        match total.unwrap_or(self.people) {
            0 => Gap::None,
            people if !is_small(people, minimum) => Gap::Large,
            _ if total.is_some() || self.is_related => Gap::Small,
            _ => Gap::None,
        }
    }
}

/// One cell of a line of cells whose total a reader knows.
#[derive(Debug, Clone, Copy)]
pub(super) struct ComparedCell {
    pub(super) value: CellValue,
    pub(super) gap: Gap,
    /// Whether the other result has hidden it.
    pub(super) was_hidden: bool,
}

/// Returns the levels of a category that must be hidden: those with a small gap, and enough others that at least `fewest`
/// are hidden and their total has a large gap.
pub(super) fn levels_to_hide(line: &[ComparedCell], fewest: usize) -> Vec<CellValue> {
    // The other result gives only the total of its hidden cells.
    let is_covered = line.iter().any(|cell| cell.was_hidden && cell.gap == Gap::Large);
    let is_exposed = |cell: &&ComparedCell| cell.gap == Gap::Small && !(cell.was_hidden && is_covered);
    let mut hidden: Vec<CellValue> = line.iter().filter(is_exposed).map(|cell| cell.value).collect();
    if hidden.is_empty() {
        return hidden;
    }
    // The first level comes last, because it is usually a model's reference.
    let large = line.iter().rev().filter(|cell| cell.gap == Gap::Large && !cell.was_hidden);
    let needed = fewest.saturating_sub(hidden.len()).max(1);
    let others: Vec<CellValue> = large.take(needed).map(|cell| cell.value).collect();
    if others.len() < needed {
        return line.iter().map(|cell| cell.value).collect();
    }
    hidden.extend(others);
    hidden
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each level is `0`, `s` or `l` for its gap, in upper case if the other result has hidden it.
    fn hidden(line: &str, fewest: usize) -> String {
        let cell = |(level, letter): (usize, char)| ComparedCell {
            value: CellValue::Level(level),
            gap: match letter.to_ascii_lowercase() {
                's' => Gap::Small,
                'l' => Gap::Large,
                _ => Gap::None,
            },
            was_hidden: letter.is_ascii_uppercase(),
        };
        let hidden = levels_to_hide(&line.chars().enumerate().map(cell).collect::<Vec<_>>(), fewest);
        (0..line.len())
            .map(|level| if hidden.contains(&CellValue::Level(level)) { '*' } else { '.' })
            .collect()
    }

    #[test]
    fn the_hidden_levels_together_differ_by_many_people() {
        assert_eq!(hidden("l0l", 2), "...");
        assert_eq!(hidden("lls0", 2), ".**.");
        assert_eq!(hidden("llss", 2), ".***");
        assert_eq!(hidden("llls", 3), ".***");
        assert_eq!(hidden("0ls", 3), "***");
        assert_eq!(hidden("00s", 2), "***");
        assert_eq!(hidden("lLS", 2), "...");
        assert_eq!(hidden("llSS", 2), ".***");
    }
}
