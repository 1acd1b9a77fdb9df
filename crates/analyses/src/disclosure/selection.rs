//! Describes the rows that a run's filters, derived variables and formulas select, and how those sets differ.

use std::collections::{BTreeMap, BTreeSet};

use algorithms::seed::hash_name;

use super::{
    Figure,
    cells::Layout,
    figure::{FigureKind, majority_candidate},
    row_set::{Group, RowSet, SelectedRows},
};
use crate::{Column, Columns, Values, columns::same_name, settings::quoted_list};

/// The most subsets of one run that are compared with each other.
pub(super) const MAX_COMPARED: usize = 256;

/// How a run's rows and columns derive from a site's table. The default is a run without filters or derived variables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RowSelection {
    /// Whether the filters keep each row of the table.
    pub is_kept: Vec<bool>,
    /// The person of each row of the table.
    pub people: Option<Vec<u64>>,
    /// For each column of the run, whether each row of the table has all cells that the column is made from.
    pub has_inputs: BTreeMap<String, Vec<bool>>,
    /// For each derived variable, whether it differs in each kept row from the input that it resembles most.
    pub derived: BTreeMap<String, Vec<bool>>,
    /// For each row of the table, the number from 1 of the filter that excludes it, or 0. It is empty without filters.
    pub excluded_by: Vec<u8>,
    /// The positions of the rows that the site leaves out of every result. They are not kept, and no filter excludes them.
    pub left_out: BTreeSet<usize>,
}

impl RowSelection {
    /// Gives a run without expressions an entry for each of its `rows`.
    #[must_use]
    pub fn completed(mut self, rows: &Columns) -> Self {
        if self.is_kept.is_empty() {
            (self.is_kept, self.people) = (vec![true; rows.rows()], rows.people().map(<[u64]>::to_vec));
        }
        self
    }

    /// Returns the selection of a table that has only the rows at these positions, which are in ascending order.
    #[must_use]
    pub fn part(&self, positions: &[usize]) -> Self {
        fn pick<T: Copy>(all: &[T], indices: &[usize]) -> Vec<T> {
            indices.iter().filter_map(|&index| all.get(index).copied()).collect()
        }
        let kept = (0..self.is_kept.len()).filter(|&position| self.is_kept[position]).enumerate();
        let kept: Vec<usize> = kept
            .filter(|(_, position)| positions.binary_search(position).is_ok())
            .map(|(row, _)| row)
            .collect();
        let each = |all: &BTreeMap<String, Vec<bool>>, indices| {
            all.iter().map(|(name, rows)| (name.clone(), pick(rows, indices))).collect()
        };
        Self {
            is_kept: pick(&self.is_kept, positions),
            people: self.people.as_ref().map(|people| pick(people, positions)),
            has_inputs: each(&self.has_inputs, positions),
            derived: each(&self.derived, &kept),
            excluded_by: pick(&self.excluded_by, positions),
            left_out: BTreeSet::new(),
        }
    }

    /// Leaves out the rows at these positions of the table. Returns the indices of the kept rows that remain.
    pub fn leave_out(&mut self, positions: &BTreeSet<usize>) -> Vec<usize> {
        let kept = (0..self.is_kept.len()).filter(|&position| self.is_kept[position]).enumerate();
        let remaining: Vec<usize> =
            kept.filter(|(_, position)| !positions.contains(position)).map(|(row, _)| row).collect();
        for changes in self.derived.values_mut() {
            *changes = remaining.iter().map(|&row| changes[row]).collect();
        }
        for &position in positions.range(..self.is_kept.len()) {
            self.is_kept[position] = false;
            self.left_out.insert(position);
        }
        remaining
    }

    /// Like [`Self::leave_out`], and returns what remains of the kept `rows` and of the counts of excluded rows.
    pub fn leave_out_of(&mut self, rows: &Columns, positions: &BTreeSet<usize>) -> Columns {
        let mut exclusions = rows.exclusions.clone();
        for &position in positions.difference(&self.left_out) {
            let filter =
                self.excluded_by.get(position).and_then(|number| usize::from(*number).checked_sub(1));
            if let Some(count) = filter.and_then(|filter| exclusions.get_mut(filter)) {
                count.rows = count.rows.saturating_sub(1);
                count.people = count.people.saturating_sub(1).max(count.rows.min(1));
            }
        }
        rows.select_rows(&self.leave_out(positions)).with_exclusions(exclusions)
    }

    fn is_filtered(&self, position: usize) -> bool {
        !self.is_kept[position] && !self.left_out.contains(&position)
    }

    pub(super) fn has_filtered_rows(&self) -> bool {
        (0..self.is_kept.len()).any(|position| self.is_filtered(position))
    }
}

/// The rows and columns that one analysis of a run uses.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct AnalysedPart {
    /// The name in `[analyses.NAME]`, or an empty string.
    pub name: String,
    /// The indices of its columns.
    pub columns: Vec<usize>,
    /// Whether each kept row enters the result.
    pub is_used: Vec<bool>,
    /// The columns that a row needs to be complete.
    pub(super) required: Vec<usize>,
    pub(super) layout: Layout,
}

/// A site's kept rows, with their positions in its table.
pub(super) struct SelectedTable<'a> {
    pub(super) columns: &'a [Column],
    pub(super) values: &'a [Values],
    pub(super) selection: &'a RowSelection,
    pub(super) positions: Vec<usize>,
    /// No limit of any site is higher, so people need not be counted further.
    pub(super) count_limit: u64,
}

impl<'a> SelectedTable<'a> {
    pub(super) fn new(
        columns: &'a [Column],
        values: &'a [Values],
        selection: &'a RowSelection,
        count_limit: u64,
    ) -> Self {
        let positions = (0..selection.is_kept.len()).filter(|&row| selection.is_kept[row]).collect();
        Self { columns, values, selection, positions, count_limit }
    }

    /// Returns the kept rows that match.
    pub(super) fn set(&self, matches: &dyn Fn(usize) -> bool) -> RowSet {
        let mut members =
            (0..self.positions.len()).filter(|&row| matches(row)).map(|row| self.positions[row]);
        RowSet::new(self.selection.is_kept.len(), &mut members)
    }

    pub(super) fn figure(&self, name: impl Into<String>, rows: &RowSet, kind: FigureKind) -> Figure {
        Figure::new(name, rows.count(self.selection.people.as_deref(), self.count_limit), kind)
    }

    fn difference(&self, name: impl Into<String>, rows: &RowSet, by_missing_values: bool) -> Figure {
        let mut figure = self.figure(name, rows, FigureKind::Difference { by_missing_values });
        if figure.people < self.count_limit {
            figure.few_rows = rows.members().collect();
        }
        figure
    }

    /// Returns whether each row of the table lacks a value that the run reads.
    pub(super) fn incomplete_rows(&self) -> Vec<bool> {
        let mut is_incomplete = vec![false; self.selection.is_kept.len()];
        for has_inputs in self.selection.has_inputs.values() {
            is_incomplete.iter_mut().zip(has_inputs).for_each(|(lacks, has)| *lacks |= !has);
        }
        for column in 0..self.values.len() {
            for (row, &position) in self.positions.iter().enumerate() {
                is_incomplete[position] |= !self.has_value(column, row);
            }
        }
        is_incomplete
    }

    pub(super) fn named(&self, part: &AnalysedPart, name: &str, rows: RowSet) -> SelectedRows {
        let mut required: Vec<String> =
            part.required.iter().map(|&column| self.columns[column].name.clone()).collect();
        required.sort();
        let name = if part.name.is_empty() { name.to_owned() } else { format!("{name} of `{}`", part.name) };
        SelectedRows { name, required: Some(required), rows, group: None }
    }

    fn derived(&self, column: usize) -> Option<&[bool]> {
        let (derived, name) = (&self.selection.derived, &self.columns[column].name);
        let similar = || derived.iter().find(|(key, _)| same_name(key, name)).map(|(_, changes)| changes);
        derived.get(name).or_else(similar).map(Vec::as_slice)
    }

    fn has_inputs(&self, column: usize, position: usize) -> bool {
        self.selection.has_inputs.get(&self.columns[column].name).is_none_or(|rows| rows[position])
    }

    fn has_value(&self, column: usize, row: usize) -> bool {
        !self.values[column].get(row).is_nan()
    }

    /// Returns whether a kept row would be complete, had no expression made one of its values missing.
    fn is_complete(&self, part: &AnalysedPart, row: usize) -> bool {
        part.required.iter().all(|&column| {
            self.has_value(column, row)
                || self.derived(column).is_some() && self.has_inputs(column, self.positions[row])
        })
    }

    /// Describes the difference between the table's complete rows and those that an analysis uses.
    pub(super) fn exclusions(&self, part: &AnalysedPart) -> Figure {
        let is_kept = &self.selection.is_kept;
        let mut filtered = (0..is_kept.len()).filter(|&at| {
            self.selection.is_filtered(at) && part.required.iter().all(|&column| self.has_inputs(column, at))
        });
        let undefined = self.set(&|row| !part.is_used[row] && self.is_complete(part, row));
        let excluded = RowSet::new(is_kept.len(), &mut filtered).difference(&undefined);
        self.difference("complete rows that the expressions exclude", &excluded, false)
    }

    /// Describes the ways in which the derived variables of an analysis act as filters, and adds their levels to `subsets`.
    pub(super) fn derived_figures(
        &self,
        part: &AnalysedPart,
        subsets: &mut Vec<SelectedRows>,
    ) -> Vec<Figure> {
        let mut figures = Vec::new();
        for &column in &part.columns {
            let Some(is_changed) = self.derived(column) else { continue };
            let (name, values) = (&self.columns[column].name, &self.values[column]);
            let is_present = |row: usize| part.is_used[row] && self.has_value(column, row);
            let present =
                || (0..self.positions.len()).filter(|&row| is_present(row)).map(|row| values.get(row));
            let mut levels = self.columns[column].levels();
            let has_levels = !levels.is_empty() || present().all(|value| value == 0.0 || value == 1.0);
            if levels.is_empty() {
                levels = vec!["0", "1"];
                let usual = majority_candidate(present());
                let unusual = self.set(&|row| is_present(row) && values.get(row) != usual);
                let name = format!("rows in which `{name}` differs from its usual value");
                figures.push(self.figure(name, &unusual, FigureKind::Subset(None)));
            }
            for code in 0..levels.len() {
                // The name omits the level, which may be a cell.
                let name = format!("rows with one value of `{name}`");
                let rows = self.set(&|row| has_levels && part.is_used[row] && values.get(row) == code as f64);
                figures.push(self.figure(&name, &rows, FigureKind::Subset(None)));
                if subsets.len() < MAX_COMPARED {
                    subsets.push(self.named(part, &name, rows));
                }
            }
            let undefined = self.set(&|row| {
                part.is_used[row] && !is_present(row) && self.has_inputs(column, self.positions[row])
            });
            figures.push(self.difference(format!("rows in which `{name}` is undefined"), &undefined, false));
            let changed = self.set(&|row| is_present(row) && is_changed[row]);
            figures.push(self.difference(
                format!("rows in which `{name}` differs from its input"),
                &changed,
                false,
            ));
        }
        figures
    }

    /// Returns the rows that each derived number selects by being undefined or constant in the others, as `CASE` does.
    pub(super) fn derived_subgroups(&self, part: &AnalysedPart) -> Vec<SelectedRows> {
        let subgroup = |&column: &usize| {
            let (name, values) = (&self.columns[column].name, &self.values[column]);
            self.derived(column).filter(|_| self.columns[column].levels().is_empty())?;
            let rows = || (0..self.positions.len()).filter(|&row| part.is_used[row]);
            let is_undefined =
                |row: usize| !self.has_value(column, row) && self.has_inputs(column, self.positions[row]);
            let usual = majority_candidate(rows().map(|row| values.get(row)));
            let has_usual = 2 * rows().filter(|&row| values.get(row) == usual).count() > rows().count();
            let is_flag =
                rows().all(|row| !self.has_value(column, row) || matches!(values.get(row), 0.0 | 1.0));
            (has_usual && !is_flag || rows().any(is_undefined)).then_some(())?;
            let is_selected = |row| self.has_value(column, row) && !(has_usual && values.get(row) == usual);
            Some(self.named(
                part,
                &format!("rows that `{name}` selects"),
                self.set(&|row| part.is_used[row] && is_selected(row)),
            ))
        };
        part.columns.iter().filter_map(subgroup).collect()
    }

    /// Adds the rows that the `where` of an analysis keeps, and those that it excludes, to `subsets`.
    pub(super) fn add_filtered(&self, part: &AnalysedPart, subsets: &mut Vec<SelectedRows>) {
        let excluded = self.set(&|row| !part.is_used[row] && self.is_complete(part, row));
        subsets.push(self.named(part, "kept rows", self.set(&|row| part.is_used[row])));
        subsets.push(self.named(part, "excluded rows", excluded));
    }

    /// Adds each group of an analysis to `subsets`, because another analysis may select nearly the same rows.
    /// `has_filters` is set if any analysis of the run has its own `where`.
    pub(super) fn add_groups(
        &self,
        part: &AnalysedPart,
        column: usize,
        has_filters: bool,
        subsets: &mut Vec<SelectedRows>,
    ) {
        let (by, values) = (&self.columns[column], &self.values[column]);
        let name = format!("rows with one value of `{}`", by.name);
        let analysed = self.set(&|row| part.is_used[row]);
        for (code, level) in
            by.levels().into_iter().enumerate().take(MAX_COMPARED.saturating_sub(subsets.len()))
        {
            let rows = self.set(&|row| part.is_used[row] && values.get(row) == code as f64);
            let others = (!has_filters).then(|| {
                analysed.difference(&rows).count(self.selection.people.as_deref(), self.count_limit)
            });
            // Codes depend on the run's schema, and names may be spelled in any case.
            let key = hash_name(&format!("{}\n{level}", by.name).to_lowercase());
            subsets
                .push(SelectedRows { group: Some(Group { key, others }), ..self.named(part, &name, rows) });
        }
    }

    /// Describes the rows that only the analyses without a `where` use. Subtracting all others would reveal them.
    pub(super) fn remainder(&self, parts: &[AnalysedPart], is_filtered: &[bool]) -> Figure {
        let is_used = |row: usize, kind: bool| {
            parts.iter().zip(is_filtered).any(|(part, is_filtered)| *is_filtered == kind && part.is_used[row])
        };
        self.difference(
            "rows that no `where` of an analysis keeps",
            &self.set(&|row| is_used(row, false) && !is_used(row, true)),
            false,
        )
    }

    /// Adds the indicators and interaction cells among the figures of an analysis to `subsets`.
    pub(super) fn add_terms(&self, part: &AnalysedPart, figures: &[Figure], subsets: &mut Vec<SelectedRows>) {
        for figure in figures.iter().filter(|figure| !figure.is_exposed) {
            if let FigureKind::Subset(Some((rows, members))) = &figure.kind
                && subsets.len() < MAX_COMPARED
            {
                // The indices within a fold do not identify rows of the table.
                let members = members.iter().filter(|_| *rows == self.positions.len());
                let rows = RowSet::new(
                    self.selection.is_kept.len(),
                    &mut members.map(|&row| self.positions[row as usize]),
                );
                subsets.push(self.named(part, &figure.name, rows));
            }
        }
    }

    /// Describes the difference between each two analyses that share a column, and between each two subsets.
    pub(super) fn differences(&self, parts: &[AnalysedPart], subsets: &[SelectedRows]) -> Vec<Figure> {
        let mut figures = Vec::new();
        for (a, b) in pairs(parts) {
            let shared: Vec<usize> =
                a.columns.iter().copied().filter(|column| b.columns.contains(column)).collect();
            let differs = |row: usize| {
                a.is_used[row] != b.is_used[row] && shared.iter().any(|&column| self.has_value(column, row))
            };
            let complete =
                self.set(&|row| differs(row) && self.is_complete(a, row) && self.is_complete(b, row));
            let name = format!("rows that only one of the analyses `{}` and `{}` uses", a.name, b.name);
            figures.push(self.difference(format!("complete {name}"), &complete, false));
            let needed_by_one = (0..self.columns.len())
                .filter(|column| a.required.contains(column) != b.required.contains(column));
            let columns = quoted_list(needed_by_one.map(|column| &self.columns[column].name));
            let name = if columns.is_empty() {
                name
            } else {
                format!("{name}, for a missing value in any of {columns}")
            };
            figures.push(self.difference(name, &self.set(&differs), true));
        }
        figures.extend(pairs(subsets).map(|(a, b)| {
            let name = format!("rows by which the {} differ from the {}", a.name, b.name);
            self.difference(name, &a.rows.difference(&b.rows), a.required != b.required)
        }));
        figures
    }
}

fn pairs<T>(items: &[T]) -> impl Iterator<Item = (&T, &T)> {
    items
        .iter()
        .enumerate()
        .flat_map(move |(index, later)| items[..index].iter().map(move |earlier| (earlier, later)))
}
