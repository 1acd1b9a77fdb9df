//! Counts and percentages for numeric columns that hold only 0 and 1.
//!
//! Sums cannot identify such a column: eight values of 0.5 and one of 2 have the sum and squares of six values of 1.
//! The sites therefore confirm it in the screening round.

use std::collections::BTreeSet;

use super::Plan;
use crate::{
    Columns, Report,
    exact_sum::SumReader,
    report::{Cell, Table},
};

/// Returns a 1, which shows that the round was not skipped, and whether each numeric column has another value.
pub(super) fn answer(plan: &Plan, rows: &Columns) -> Vec<i64> {
    let has_others = |number| plan.values(rows, number).any(|(_, value)| value != 0.0 && value != 1.0);
    [true].into_iter().chain((0..plan.numbers.len()).map(has_others)).map(i64::from).collect()
}

/// Returns the names of the columns that are flags at every site.
pub(super) fn read(plan: &Plan, reader: &mut SumReader) -> BTreeSet<String> {
    let is_answered = reader.count() > 0;
    let flags = plan.numbers.iter().filter(|_| reader.count() == 0 && is_answered);
    flags.map(|(position, _)| plan.columns[plan.selected[*position]].name.clone()).collect()
}

/// Derives the table `flags` from a report's published means and counts, so it reveals nothing more.
pub(super) fn table(report: &Report, flags: &BTreeSet<String>) -> Option<Table> {
    let (summary, groups) = (report.table("summary")?, report.table("groups")?);
    let mut table =
        Table::new("flags", "Rows with the value 1", &["column", "level", "group", "count", "percent"]);
    for row in 0..summary.rows.len() {
        let cell = |name| summary.cell(row, name);
        if !flags.contains(cell("column").text()?) {
            continue;
        }
        let size = groups.cell(row % groups.rows.len(), "count").number()?;
        let [count, percent] = match (cell("count").number(), cell("mean").number()) {
            (Some(0.0), _) => [Cell::Empty, Cell::Empty],
            (Some(values), Some(mean)) => {
                let ones = libm::round(values * mean);
                [Cell::Count(ones as u64), (100.0 * ones / size).into()]
            }
            _ => [Cell::Hidden, Cell::Hidden],
        };
        table.rows.push(vec![cell("column").clone(), "1".into(), cell("group").clone(), count, percent]);
    }
    (!table.rows.is_empty()).then_some(table)
}
