//! Finds numbers such as 999 or -9 that probably stand for a missing value.

use crate::{
    disclosure::ReportRule,
    table::{
        ParsedTable,
        parsing::{cell::is_date, packed::PackedCells},
    },
};
use causes::{Code, EscapeName, Note};
use spec::schema::{ColumnRemark, ColumnReport, ColumnSummary, MIN_REPORTED_ROWS, ReportedColumn};
use std::collections::BTreeSet;

/// The usual codes. A column's highest and lowest values are tested for them.
const CODES: [f64; 31] = [
    9.0, 77.0, 88.0, 97.0, 98.0, 99.0, 99.9, 99.99, 777.0, 888.0, 997.0, 998.0, 999.0, 999.9, 999.99, 7777.0,
    8888.0, 9998.0, 9999.0, 99_999.0, 999_999.0, -1.0, -7.0, -8.0, -9.0, -88.0, -99.0, -99.9, -999.0, -999.9,
    -9999.0,
];
/// The codes that are also found behind a few outliers.
const LARGE_CODES: [f64; 3] = [999.0, 9999.0, -999.0];
/// From this many distinct values on, a column is a measurement and not a scale.
const MANY_VALUES: usize = 10;
/// The rows that are decoded at a time.
const BLOCK: usize = 4 << 10;

/// Returns the lowest and the highest value, and the large codes that far outnumber the values near and beyond them.
fn candidates(cells: &PackedCells) -> Vec<f64> {
    let (mut low, mut high, mut block) = (0.0, 0.0, Vec::with_capacity(BLOCK));
    let mut counts = [[0; 2]; LARGE_CODES.len()];
    for start in (0..cells.len()).step_by(BLOCK) {
        block.clear();
        cells.append_to(&mut block, start..cells.len().min(start + BLOCK));
        for &cell in &block {
            low = if cell < low { cell } else { low };
            high = if cell > high { cell } else { high };
        }
        for (code, [equal, near]) in LARGE_CODES
            .into_iter()
            .zip(&mut counts)
            .filter(|(code, _)| is_near(low, *code) || is_near(high, *code))
        {
            *equal += block.iter().filter(|cell| **cell == code).count();
            *near += block.iter().filter(|cell| is_near(**cell, code)).count();
        }
    }
    let large = LARGE_CODES.into_iter().zip(counts).filter(|(_, [equal, near])| *equal > 5 * (near - equal));
    let mut found: Vec<f64> = large.map(|(code, _)| code).collect();
    found.extend([low, high].into_iter().filter(|code| CODES.contains(code)));
    found
}

/// Returns whether a value is a usual code that is rarely a measurement.
pub(super) fn is_large_code(value: f64) -> bool {
    (value <= -99.0 || value >= 999.0) && CODES.contains(&value)
}

fn is_near(value: f64, code: f64) -> bool {
    value * code > 0.7 * code * code
}

/// Returns whether `code` lies apart from a column's other values.
fn is_isolated(cells: &PackedCells, code: f64) -> bool {
    let count = |value: f64| cells.iter().filter(|x| *x == value).count();
    let has_outliers = LARGE_CODES.contains(&code)
        && 6 * count(code) > 5 * cells.iter().filter(|x| is_near(*x, code)).count();
    // Surveys use several codes at once, such as 98 and 99, or -8 and -9.
    let is_related = |x: f64| {
        x == code
            || has_outliers && is_near(x, code)
            || CODES.contains(&x)
                && (code.abs() > 9.0 && x / code > 0.07 && x.abs() > 9.0 || code < 0.0 && x < 0.0)
    };
    let others = || cells.iter().filter(|x| !x.is_nan() && !is_related(*x));
    let (low, high) =
        others().fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), x| (low.min(x), high.max(x)));
    let mut distinct = BTreeSet::new();
    let is_measured = others().any(|x| distinct.insert(x.to_bits()) && distinct.len() >= MANY_VALUES);
    let is_scale = (low == 0.0 || low == 1.0)
        && distinct.len() as f64 == high - low + 1.0
        && others().all(|x| x.fract() == 0.0);
    match code {
        _ if distinct.len() < 2 => false,
        9.0 => is_scale && high <= 5.0,
        -1.0 => is_measured && low >= 0.0 && (low >= 5.0 || count(code) > 3 * count(low)),
        ..0.0 => low >= 0.0 && (is_measured || is_scale) || is_measured && low - code > high - low,
        _ => (is_measured || is_scale) && code - high > 0.5 * (high - low) && high < 0.7 * code,
    }
}

fn find(sheet: &ParsedTable, column: usize, rule: ReportRule<'_>) -> Option<f64> {
    let cells = &sheet.column(column).cells;

    let is_common =
        |code: f64| rule.count_values(cells.iter().map(|cell| (cell == code).then_some(0)), 1)[0].is_some();

    candidates(cells).into_iter().find(|code| is_common(*code) && is_isolated(cells, *code))
}

/// Returns a column's code, counting rows instead of people.
pub(in crate::table) fn candidate(sheet: &ParsedTable, column: usize) -> Option<f64> {
    find(sheet, column, ReportRule { minimum: MIN_REPORTED_ROWS, people: None })
}

/// Returns the remark for other machines, if enough people have the code.
pub(in crate::table) fn remark(
    sheet: &ParsedTable,
    column: usize,
    name: &str,
    rule: ReportRule<'_>,
) -> Option<ColumnReport> {
    find(sheet, column, rule).map(|_| ColumnRemark::MissingCode.about(name))
}

/// Like [`remark`], for a column of an analysis, which may hold dates.
pub(in crate::table) fn analysis_remark(
    sheet: &ParsedTable,
    keys: &crate::table::TableOptions,
    index: usize,
    column: &ReportedColumn,
    rule: ReportRule<'_>,
) -> Option<ColumnReport> {
    match &column.told {
        ColumnSummary::Number { .. } if sheet.column(index).used_words().any(|(_, word)| is_date(word)) => {
            date_remark(sheet, keys, index, &column.name, rule)
        }
        ColumnSummary::Number { .. } if !is_filtered_out(sheet, keys, index, &column.name) => {
            remark(sheet, index, &column.name, rule)
        }
        _ => None,
    }
}

fn date_remark(
    sheet: &ParsedTable,
    keys: &crate::table::TableOptions,
    column: usize,
    name: &str,
    rule: ReportRule<'_>,
) -> Option<ColumnReport> {
    let meaning = crate::table::typing::dates::parse_column(sheet, column, keys).ok()?;
    let days = || sheet.column(column).cells.iter().map(|cell| meaning.value(cell));
    let placeholders = super::placeholder_dates::find(&mut days());
    let rows = days().map(|day| placeholders.contains(&day).then_some(0));
    rule.count_values(rows, 1)[0].map(|_| ColumnRemark::PlaceholderDate.about(name))
}

/// Returns the warning for the data owner.
pub(in crate::table) fn warning(sheet: &ParsedTable, column: usize) -> Option<Note> {
    let code = candidate(sheet, column)?;
    let name = &sheet.names()[column];
    let text = format!(
        "{code} in {} is far from the other values: if it marks a missing value, list it in `missing_values`",
        name.escape_name()
    );
    Some(Note::warning(Code::AmbiguousMarker, text).in_columns([name]))
}

/// Returns whether the filters of all analyses that read a column exclude the rows with its code.
pub(in crate::table) fn is_filtered_out(
    sheet: &ParsedTable,
    keys: &crate::table::TableOptions,
    column: usize,
    name: &str,
) -> bool {
    let filters = keys.run.nominal.filtered.get(&spec::schema::normalise_name(name)).cloned();
    let Some((filters, code)) = filters.and_then(|filters| Some((filters, candidate(sheet, column)?))) else {
        return false;
    };
    let keeps = |filter: usize| {
        let mut rows = sheet.column(column).cells.iter().enumerate().filter(|(_, cell)| *cell == code);
        rows.any(|(row, _)| sheet.cell_text(filter, row).is_some_and(|answer| answer == "yes"))
    };
    !filters.iter().filter_map(|filter| sheet.find(filter)).any(keeps)
}
