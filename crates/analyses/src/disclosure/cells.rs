//! Divides the rows of an analysis into the cells that its result shows: the levels of a column, the rows with and without a
//! value, and both within each group of `by`.

use std::collections::BTreeMap;

use algorithms::seed::{derive, hash_name};
use serde::{Deserialize, Serialize};

use super::{AnalysedPart, levels::AnalysedRun};
use crate::{
    AnalysisKind, Columns, Context, Values,
    columns::{name_symbols, same_name},
    count::Count,
    study::NamedAnalysis,
};

/// The form in which a result shows sums over cells.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ResultForm {
    #[default]
    WithoutCells,
    Summary,
    Model,
    Curves,
}

/// How an analysis arranges its result.
#[derive(Debug, Clone, Default)]
pub(super) struct Layout {
    pub(super) form: ResultForm,
    pub(super) has_histograms: bool,
    /// The column of its groups.
    pub(super) by: Option<usize>,
    /// The column that a model predicts.
    pub(super) outcome: Option<usize>,
    /// The text of its own `where`.
    pub(super) filters: String,
}

impl Layout {
    pub(super) fn new(analysis: &NamedAnalysis, context: &Context) -> Self {
        let form = match analysis.kind() {
            AnalysisKind::Describe => ResultForm::Summary,
            AnalysisKind::Glm | AnalysisKind::Cox => ResultForm::Model,
            AnalysisKind::KaplanMeier => ResultForm::Curves,
            _ => ResultForm::WithoutCells,
        };
        let named = analysis.method.named_columns();
        let by =
            named.iter().find(|(key, _)| *key == "by").and_then(|(key, name)| context.find(key, name).ok());
        let has_groups = matches!(form, ResultForm::Summary | ResultForm::Curves);
        Self {
            form,
            has_histograms: matches!(analysis.settings(), Some(crate::AnalysisSettings::Describe(summary)) if summary.bins > 0),
            by: by.filter(|&by| has_groups && !context.columns[by].levels().is_empty()),
            outcome: analysis.method.outcome().and_then(|name| context.find("outcome", name).ok()),
            filters: analysis.filters().join("\n"),
        }
    }
}

impl AnalysedPart {
    /// Lists the columns whose cells the result shows, first over all rows and then within groups.
    pub(super) fn shown_columns(&self) -> Vec<ShownColumn> {
        let Layout { form, by, .. } = self.layout;
        let overall = |&column: &usize| ShownColumn { column, by: None };
        match form {
            ResultForm::WithoutCells => Vec::new(),
            ResultForm::Curves => by.iter().map(overall).collect(),
            ResultForm::Model | ResultForm::Summary => {
                let grouped = self.columns.iter().filter(|&&column| by.is_some_and(|by| by != column));
                self.columns
                    .iter()
                    .map(overall)
                    .chain(grouped.map(|&column| ShownColumn { column, by }))
                    .collect()
            }
        }
    }
}

/// A column of a result, over all rows or within the groups of `by`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShownColumn {
    pub(super) column: usize,
    pub(super) by: Option<usize>,
}

/// What the rows of a cell have in a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CellValue {
    /// The level with this code, or the number 0 or 1 of a flag.
    Level(usize),
    Present,
    Missing,
    /// Any bin of a histogram. Its edges are not known when the sites compare their cells.
    Bins,
}

/// One way to divide the rows of an analysis.
pub(super) struct Cells {
    /// Identifies the column, its definition, the kind of cell and the groups in every run.
    pub(super) id: u64,
    /// The values of the cells in each group.
    pub(super) values: Vec<CellValue>,
    /// Identifies each cell in every run, because codes depend on the run's schema. The values vary fastest.
    pub(super) keys: Vec<u64>,
    /// The index in `keys` of each kept row that the analysis counts.
    pub(super) of_row: Vec<Option<u32>>,
}

/// The sizes of the cells that have rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CellCounts {
    pub(super) sizes: BTreeMap<u64, Count>,
}

impl CellCounts {
    pub(super) fn size(&self, key: u64) -> Count {
        self.sizes.get(&key).copied().unwrap_or_default()
    }
}

impl AnalysedRun<'_> {
    pub(super) fn column_key(&self, column: usize) -> u64 {
        let name = &self.columns[column].name;
        let definition = self.derived.iter().find(|(own, _)| same_name(own, name));
        let name = name.to_lowercase();
        let letters: String = name.chars().filter(|c| c.is_alphanumeric()).collect();
        hash_name(&format!("{letters}{}\n{}", name_symbols(&name), definition.map_or("", |(_, text)| text)))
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
    /// Returns the cells of a column's levels, if it has any, and those of its rows with and without a value.
    pub(super) fn for_column(run: &AnalysedRun, part: &AnalysedPart, shown: ShownColumn) -> Vec<Self> {
        let ShownColumn { column, by } = shown;
        let (all, groups) = (run.rows.values(), by.map_or_else(|| vec![0], |by| run.level_keys(by)));
        let divide =
            |kind: u64, levels: &[u64], values: Vec<CellValue>, index: &dyn Fn(f64) -> Option<usize>| {
                let cell = |row: usize| {
                    let group = by.map_or(0.0, |by| all[by].get(row));
                    let level =
                        index(all[column].get(row)).filter(|_| part.is_used[row] && !group.is_nan())?;
                    Some((group as usize * levels.len() + level) as u32)
                };
                let keys = groups.iter().flat_map(|&group| levels.iter().map(move |&level| [group, level]));
                Self {
                    id: derive(
                        0,
                        "cells",
                        &[run.column_key(column), by.map_or(0, |by| run.column_key(by)), kind],
                    ),
                    values,
                    keys: keys.map(|cell| derive(0, "cell", &cell)).collect(),
                    of_row: (0..run.rows.rows()).map(cell).collect(),
                }
            };
        let levels = run.level_keys(column);
        let by_level = (!levels.is_empty()).then(|| {
            let values = (0..levels.len()).map(CellValue::Level).collect();
            divide(0, &levels, values, &|value| (!value.is_nan()).then_some(value as usize))
        });
        let presence = vec![CellValue::Present, CellValue::Missing];
        by_level
            .into_iter()
            .chain([divide(1, &[0, 1], presence, &|value| Some(value.is_nan().into()))])
            .collect()
    }

    /// Identifies a cell among those of all columns.
    pub(super) fn unique_key(&self, index: usize) -> u64 {
        derive(self.id, "cell", &[self.keys[index]])
    }

    /// Counts the rows that match in each cell.
    pub(super) fn count(&self, rows: &Columns, matches: &dyn Fn(usize) -> bool) -> CellCounts {
        let cell = |row: usize| self.of_row[row].filter(|_| matches(row)).map(|index| index as usize);
        let sizes = self.keys.iter().copied().zip(rows.count_classes(self.keys.len(), cell));
        CellCounts { sizes: sizes.filter(|(_, size)| size.rows() > 0).collect() }
    }
}
