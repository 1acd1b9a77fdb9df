//! Compares the rows to predict with a model's schema, for networks, regressions and trees alike.

use super::{
    missing_codes,
    schema_fit::{MAX_WARNINGS, MIN_ROWS, POPULATION_DISTANCE, has_many_unknown, scale, scale_warning},
};
use crate::table::ParsedTable;
use causes::{Code, EscapeName, Note};
use spec::schema::{Column, ColumnKind, DeclaredVariable, POOLED_VALUE, TableSchema};
use std::collections::BTreeMap;

/// The standard deviations beyond which a value is more likely a code, or in another unit, than a measurement.
const EXTREME: f64 = 20.0;
/// A column whose mean is this many standard deviations from 0 has no values near 0, so one such value is suspect.
const NARROW: f64 = 5.0;
/// Fewer rows can all lack a value by chance.
const MIN_EMPTY_ROWS: usize = 10;

/// Returns at most one warning for each input. `values` are unscaled, and `place` names the table.
pub(in crate::table) fn check(
    sheet: &ParsedTable,
    schema: &TableSchema,
    declarations: &BTreeMap<String, DeclaredVariable>,
    values: &[Vec<f64>],
    place: &str,
) -> Vec<Note> {
    let warning = |(column, values): (&Column, &Vec<f64>)| {
        let present: Vec<f64> = values.iter().copied().filter(|value| !value.is_nan()).collect();
        let (name, rows) = (column.name.escape_name(), values.len());
        let note = match &column.kind {
            _ if present.is_empty() => (rows >= MIN_EMPTY_ROWS).then(|| {
                Note::warning(
                    Code::MissingValue,
                    format!("column {name} is empty in all {rows} rows: check how the table was exported"),
                )
            }),
            ColumnKind::Number { .. } => {
                let range = declarations.get(&column.name).and_then(DeclaredVariable::range);
                unit_warning(column, range, &present, place).or_else(|| code_warning(sheet, column))
            }
            ColumnKind::Category { values } => category_warning(column, values, &present, rows),
            ColumnKind::YesNo {} => None,
        };
        note.map(|note| note.in_columns([&column.name]))
    };
    let mut notes: Vec<Note> = schema.columns.iter().zip(values).filter_map(warning).collect();
    if notes.len() > MAX_WARNINGS + 1 {
        let rest = notes.split_off(MAX_WARNINGS);
        let columns: Vec<&String> = rest.iter().flat_map(Note::columns).collect();
        let text = format!("{} more columns do not fit the model: {}", rest.len(), list(&columns));
        notes.push(Note::warning(Code::SiteDifference, text).in_columns(columns));
    }
    notes.extend(empty_rows_warning(values));
    let is_unscaled =
        |column: &&Column| matches!(column.kind, ColumnKind::Number { .. }) && scale(column).is_none();
    let unscaled: Vec<&String> =
        schema.columns.iter().filter(is_unscaled).map(|column| &column.name).collect();
    if !unscaled.is_empty() {
        let text =
            format!("not checked: the unit of {}, for which the model records no scale", list(&unscaled));
        notes.push(Note::remark(text).in_columns(unscaled));
    }
    notes
}

/// A network or trees give such a row a prediction that looks like any other.
fn empty_rows_warning(values: &[Vec<f64>]) -> Option<Note> {
    let rows = values.first()?.len();
    let empty = (0..rows).filter(|row| values.iter().all(|column| column[*row].is_nan())).count();
    // With one input, an empty row is an ordinary missing value.
    (empty > 0 && values.len() > 1).then(|| {
        let text = format!(
            "every input is missing in {empty} of {rows} rows: do not use a prediction for such a row"
        );
        Note::warning(Code::MissingValue, text)
    })
}

fn list(names: &[&String]) -> String {
    let shown: Vec<String> = names.iter().take(MAX_WARNINGS).map(|name| name.escape_name()).collect();
    format!("{}{}", shown.join(", "), if names.len() > MAX_WARNINGS { ", …" } else { "" })
}

/// Each row gets its own result, so one wrong cell matters.
fn unit_warning(column: &Column, range: Option<[f64; 2]>, present: &[f64], place: &str) -> Option<Note> {
    let (mean, std) = scale(column)?;
    let (name, count) = (column.name.escape_name(), present.len());
    let is_extreme = |value: &&f64| ((**value - mean) / std).abs() > EXTREME;
    let extreme = present.iter().filter(is_extreme).count();
    // Sparse and skewed columns have a few extreme values of their own.
    if extreme * 100 > count
        || present.iter().filter(is_extreme).any(|value| missing_codes::is_large_code(*value))
    {
        let text = format!(
            "column {name} is over {EXTREME} standard deviations from the model's mean of {mean:.4} in {extreme} of \
             {count} rows: check its unit and `missing_values`"
        );
        return Some(Note::warning(Code::SiteDifference, text));
    }
    let distances = present.iter().map(|value| ((value - mean) / std).clamp(-EXTREME, EXTREME));
    let distance = (present.iter().sum::<f64>() / count as f64 - mean) / std;
    let is_shifted =
        count >= MIN_ROWS && scale_warning(column, distances.sum::<f64>() / count as f64, place).is_some();
    if is_shifted || are_all_far(present.iter().map(|value| (value - mean) / std)) {
        return scale_warning(column, distance, place);
    }
    // In a larger unit, a column whose mean is near 0 stays within its deviation.
    let largest = present.iter().fold(0.0, |largest: f64, value| largest.max(value.abs()));
    let needed = if mean.abs() > NARROW * std { 1 } else { MIN_ROWS };
    let is_tiny = present.iter().filter(|value| **value != 0.0).count() >= needed
        && mean.abs() >= std / 3.0
        && largest < mean.abs() / 5.0;
    // A surveyed scale is rounded so that it looks like a range, but it differs from the declared one.
    let is_surveyed =
        range.is_some_and(|[low, high]| (std * 12.0_f64.sqrt() / (high - low) - 1.0).abs() > 1e-9);
    (is_tiny && (is_surveyed || !is_declared_range(std))).then(|| {
        let text = format!(
            "column {name} is at most {largest:.4}, far below the model's mean of {mean:.4}: check its unit"
        );
        Note::warning(Code::SiteDifference, text)
    })
}

/// Returns whether a few rows are too far on one side of the mean to be so by chance. `distances` are in standard
/// deviations.
///
/// By Cantelli's inequality, at most 1 / (1 + z²) of any distribution is beyond z. The rows must together be as unlikely as
/// one value beyond [`EXTREME`].
fn are_all_far(distances: impl ExactSizeIterator<Item = f64>) -> bool {
    let rows = distances.len() as f64;
    let (lowest, highest) = distances
        .fold((f64::INFINITY, f64::NEG_INFINITY), |(lowest, highest), distance| {
            (lowest.min(distance), highest.max(distance))
        });
    let z = lowest.max(-highest);
    z > POPULATION_DISTANCE && (1.0 + z * z).powf(rows) > 1.0 + EXTREME * EXTREME
}

/// Returns whether a deviation is that of a declared `range`, whose middle says nothing about the usual values.
fn is_declared_range(std: f64) -> bool {
    let width = std * 12.0_f64.sqrt();
    format!("{width:.7e}").parse::<f64>().is_ok_and(|short| (short - width).abs() <= 1e-13 * width)
}

/// Warns about a likely code for missing values, unless it is a usual value for the model.
fn code_warning(sheet: &ParsedTable, column: &Column) -> Option<Note> {
    let index = sheet.find(&column.name)?;
    let code = missing_codes::candidate(sheet, index)?;
    let is_usual =
        scale(column).is_some_and(|(mean, std)| ((code - mean) / std).abs() <= POPULATION_DISTANCE);
    missing_codes::warning(sheet, index).filter(|_| !is_usual)
}

/// `present` holds indices into `values`, and a negative number for an unknown value.
fn category_warning(column: &Column, values: &[String], present: &[f64], rows: usize) -> Option<Note> {
    let unknown = present.iter().filter(|index| **index < 0.0).count();
    // Rare values are normal in a column with a pool, unless there are no others.
    let is_pooled = |index: &f64| *index >= 0.0 && values[*index as usize] == POOLED_VALUE;
    let is_all_pooled = present.len() >= MIN_ROWS && present.iter().all(is_pooled);
    let count = if is_all_pooled { present.len() } else { unknown };
    (2 * count > present.len() || has_many_unknown(unknown, rows)).then(|| {
        let text = format!(
            "column {} has a value that the model does not know in {count} of {rows} rows: check its codes, which include {}",
            column.name.escape_name(),
            list(&values.iter().collect::<Vec<_>>())
        );
        Note::warning(Code::UnknownValues, text)
    })
}
