//! Divides the rows of an analysis into the cells that its result shows: the levels of a column, the missing values of a
//! summary, and both within each group of `by`.

use std::collections::BTreeMap;

use algorithms::seed::{derive, hash_name};
use serde::{Deserialize, Serialize};

use super::{AnalysedPart, levels::AnalysedRun, selection::MAX_COMPARED};
use crate::{
    AnalysisKind, Columns, Context, Values,
    columns::{name_symbols, same_name},
    count::Count,
    study::NamedAnalysis,
};

/// How an analysis arranges its result.
#[derive(Debug, Clone, Default)]
pub(super) struct Layout {
    /// Whether it counts the missing values of each column.
    is_summary: bool,
    /// The columns of its groups, and of the times of its survival curves.
    pub(super) by: Option<usize>,
    pub(super) time: Option<usize>,
    /// The text of its own `where`.
    pub(super) filters: String,
}

impl Layout {
    pub(super) fn new(analysis: &NamedAnalysis, context: &Context) -> Self {
        let named = analysis.method.named_columns();
        let find = |key: &'static str| context.find(key, named.iter().find(|(own, _)| *own == key)?.1).ok();
        let (is_summary, is_curve) =
            (analysis.kind() == AnalysisKind::Describe, analysis.kind() == AnalysisKind::KaplanMeier);
        Self {
            is_summary,
            by: find("by").filter(|&by| (is_summary || is_curve) && !context.columns[by].levels().is_empty()),
            time: find("time").filter(|_| is_curve),
            filters: analysis.filters().join("\n"),
        }
    }
}

/// The cells of one column in one analysis.
pub(super) struct Cells {
    /// Identifies the column, its definition, the kind of cell and the groups in every run.
    pub(super) id: u64,
    pub(super) column: usize,
    is_checked: bool,
    /// Identifies each cell that has rows in every run, because codes depend on the run's schema.
    keys: Vec<u64>,
    /// The index in `keys` of each kept row that the analysis counts.
    of_row: Vec<Option<u32>>,
}

/// The sizes of the cells that have rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CellCounts {
    /// Whether these cells are a cohort, groups or derived levels, in which the site refuses a small difference.
    pub(super) is_checked: bool,
    pub(super) sizes: BTreeMap<u64, Count>,
}

impl CellCounts {
    pub(super) fn size(&self, key: u64) -> Count {
        self.sizes.get(&key).copied().unwrap_or_default()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CellKind {
    Levels,
    /// The rows with a value, and those without.
    Presence,
}

impl AnalysedRun<'_> {
    fn definition(&self, column: usize) -> Option<&str> {
        let name = &self.columns[column].name;
        self.derived.iter().find(|(own, _)| same_name(own, name)).map(|(_, text)| text.as_str())
    }

    fn column_key(&self, column: usize) -> u64 {
        let name = self.columns[column].name.to_lowercase();
        let letters: String = name.chars().filter(|c| c.is_alphanumeric()).collect();
        hash_name(&format!(
            "{letters}{}\n{}",
            name_symbols(&name),
            self.definition(column).unwrap_or_default()
        ))
    }

    /// Hashes the levels of a column. A numeric column has levels only if it is a 0/1 flag.
    fn level_keys(&self, column: usize) -> Vec<u64> {
        let levels = match &self.rows.values()[column] {
            Values::Numbers(numbers) if numbers.iter().all(|x| x.is_nan() || *x == 0.0 || *x == 1.0) => {
                vec!["0", "1"]
            }
            _ => self.columns[column].levels(),
        };
        let key = |level: &str| match level.to_lowercase().as_str() {
            "no" | "false" => hash_name("0"),
            "yes" | "true" => hash_name("1"),
            other => hash_name(other),
        };
        levels.into_iter().map(key).collect()
    }
}

impl Cells {
    /// Lists the cells of one column at a time, so that memory does not grow with the number of columns.
    pub(super) fn for_part(run: &AnalysedRun, part: &AnalysedPart) -> impl Iterator<Item = Self> {
        let groupings = [None].into_iter().chain(part.layout.by.map(Some));
        let columns = groupings.flat_map(|by| part.columns.iter().map(move |&column| (column, by)));
        columns.filter(|&(column, by)| by != Some(column)).flat_map(move |(column, by)| {
            let kinds =
                [CellKind::Levels].into_iter().chain(part.layout.is_summary.then_some(CellKind::Presence));
            kinds.filter_map(move |kind| Self::new(run, part, column, by, kind))
        })
    }

    fn new(
        run: &AnalysedRun,
        part: &AnalysedPart,
        column: usize,
        by: Option<usize>,
        kind: CellKind,
    ) -> Option<Self> {
        let values = run.rows.values();
        let levels = if kind == CellKind::Levels { run.level_keys(column) } else { vec![0, 1] };
        if levels.is_empty() {
            return None;
        }
        let groups = by.map_or_else(|| vec![0], |by| run.level_keys(by));
        let (mut indices, mut keys, mut has_missing) = (BTreeMap::new(), Vec::new(), false);
        let index = |row: usize| {
            let (value, group) = (values[column].get(row), by.map_or(0.0, |by| values[by].get(row)));
            if !part.is_used[row] || group.is_nan() || kind == CellKind::Levels && value.is_nan() {
                return None;
            }
            has_missing |= value.is_nan();
            let level = if kind == CellKind::Levels { value as usize } else { usize::from(value.is_nan()) };
            Some(*indices.entry([groups[group as usize], levels[level]]).or_insert_with_key(|cell| {
                keys.push(derive(0, "cell", cell));
                keys.len() as u32 - 1
            }))
        };
        let of_row = (0..run.rows.rows()).map(index).collect();
        let is_selected = part.layout.by == Some(column) || run.definition(column).is_some();
        let is_checked = match kind {
            CellKind::Levels => by.is_none() && is_selected && levels.len() <= MAX_COMPARED,
            CellKind::Presence => !has_missing,
        };
        let parts = [run.column_key(column), by.map_or(0, |by| run.column_key(by)), kind as u64];
        Some(Self { id: derive(0, "cells", &parts), column, is_checked, keys, of_row })
    }

    /// Counts the rows that match in each cell.
    pub(super) fn count(&self, rows: &Columns, matches: &dyn Fn(usize) -> bool) -> CellCounts {
        let cell = |row: usize| self.of_row[row].filter(|_| matches(row)).map(|index| index as usize);
        let sizes = self.keys.iter().copied().zip(rows.count_classes(self.keys.len(), cell));
        CellCounts { is_checked: self.is_checked, sizes: sizes.collect() }
    }
}
