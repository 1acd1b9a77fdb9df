//! Warns the data owner about columns that do not fit the run's schema, which suggests other units or codes.
//!
//! A run with a declared schema compares no statistics between sites, so only the site itself can notice this. The
//! warnings stay in its log.

use crate::{blank::BLANK, table::TableReadError};
use causes::{Code, EscapeName, Note};
use spec::schema::{Column, ColumnKind, TableSchema};

/// Fewer rows can differ from the schema by chance.
pub(super) const MIN_ROWS: usize = 20;
/// Larger tables are sampled.
const MAX_ROWS: usize = 2_000;
pub(super) const MAX_WARNINGS: usize = 5;
/// The distance from the middle of a declared `range` to its ends, in standard deviations (√3, rounded up).
const HALF_RANGE: f64 = 1.74;
/// The farthest that the mean of a site with a tenth of the rows can be from a measured mean, in standard deviations.
pub(super) const POPULATION_DISTANCE: f64 = 3.0;

/// The mean of each model input over the rows of one table.
pub(in crate::table) struct InputMeans<'a> {
    schema: &'a TableSchema,
    /// Empty if the table has too few rows.
    means: Vec<f64>,
}

impl<'a> InputMeans<'a> {
    /// `inputs` holds the encoded rows, and `labels` has one entry for each.
    pub(in crate::table) fn new(schema: &'a TableSchema, inputs: &[f32], labels: &[u32]) -> Self {
        let mut sums = vec![0.0; schema.dimension()];
        let mut count = 0;
        let rows = inputs.chunks_exact(sums.len().max(1)).zip(labels).step_by(labels.len() / MAX_ROWS + 1);
        for (row, _) in rows.filter(|(_, label)| **label != BLANK) {
            sums.iter_mut().zip(row).for_each(|(sum, input)| *sum += f64::from(*input));
            count += 1;
        }
        let means =
            if count < MIN_ROWS { Vec::new() } else { sums.iter().map(|sum| sum / count as f64).collect() };
        Self { schema, means }
    }

    /// Returns each column with the sum of its inputs' means.
    fn columns(&self) -> impl Iterator<Item = (&Column, f64)> {
        self.schema.columns.iter().scan(self.means.as_slice(), |rest, column| {
            Some((column, rest.split_off(..column.kind.inputs())?.iter().sum()))
        })
    }

    /// Warns about numeric columns whose mean is outside the schema's range. `place` names the table.
    pub(in crate::table) fn scale_warnings(&self, place: &str) -> Vec<Note> {
        let warning = |(column, distance): (&Column, f64)| {
            let note = scale_warning(column, distance, place)?;
            let is_declared = scale(column)
                .is_some_and(|(mean, std)| spec::schema::public_scale::is_handwritten(mean, std));
            Some(if is_declared || distance.abs() > POPULATION_DISTANCE {
                note.with("check", [Code::FarFromSchema.name()])
            } else {
                Note::warning(Code::FarFromSchema, note.text()).in_columns(note.columns())
            })
        };
        let warnings = self.columns().filter_map(warning);
        warnings.take(MAX_WARNINGS).collect()
    }

    /// Warns about categorical columns in which over a quarter of the rows have none of the schema's values.
    /// `table` names one of several tables.
    pub(in crate::table) fn category_warnings(&self, table: Option<&str>) -> impl Iterator<Item = Note> {
        let place = table.map_or_default(|name| format!(" in {}", name.escape_name()));
        let is_rarely_known = |(column, known): &(&Column, f64)| {
            matches!(column.kind, ColumnKind::Category { .. }) && *known < 0.75
        };
        self.columns().filter(is_rarely_known).take(MAX_WARNINGS).map(move |(column, known)| {
            let text = format!(
                "about {:.0} % of the cells of {} not in the schema or empty, treated as missing: check its codes{place}",
                100.0 * (1.0 - known), column.name.escape_name());
Note::warning(Code::UnknownValues, text).in_columns([&column.name])
        })
    }
}

/// Returns the mean and the standard deviation of a numeric column, if the schema has them.
pub(super) fn scale(column: &Column) -> Option<(f64, f64)> {
    let ColumnKind::Number { mean, std, .. } = column.kind else { return None };
    (std > 0.0 && (mean, std) != (0.0, 1.0)).then_some((mean, std))
}

/// Warns if a column's mean is too many standard deviations (`distance`) from the schema's.
pub(super) fn scale_warning(column: &Column, distance: f64, place: &str) -> Option<Note> {
    let (mean, std) = scale(column).filter(|_| distance.abs() > HALF_RANGE)?;
    let text = format!(
        "column {} is about {:.4} in {}, far from the schema's mean of {mean:.4}: check its unit and codes",
        column.name.escape_name(),
        mean + distance * std,
        place.escape_name()
    );
    Some(Note::warning(Code::SiteDifference, text).in_columns([&column.name]))
}

/// Returns whether so many rows have a category outside the schema that the table probably uses other codes.
pub(super) fn has_many_unknown(cells: usize, rows: usize) -> bool {
    rows >= MIN_ROWS && cells > rows / 4
}

/// Fails if an encoded input has overflowed, which would make every prediction NaN.
pub(in crate::table) fn check_magnitudes(schema: &TableSchema, inputs: &[f32]) -> Result<(), TableReadError> {
    let Some(at) = inputs.iter().position(|input| !(input * input).is_finite()) else { return Ok(()) };
    let mut columns =
        schema.columns.iter().flat_map(|column| std::iter::repeat_n(&column.name, column.kind.inputs()));
    let column = columns.nth(at % schema.dimension()).map_or("", String::as_str).escape_name();
    let text =
        format!("column {column} has a number that is too large; correct it or name it in `missing_values`");
    Err(TableReadError::new("missing_values", text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_enough_readable_rows_outside_the_schema_cause_a_warning() {
        let column = |name: &str, kind| Column { name: name.into(), kind };
        let columns = vec![
            column("sex", ColumnKind::Category { values: vec!["f".into(), "m".into()] }),
            column("weight", ColumnKind::Number { mean: 80.0, std: 10.0, unit: None }),
        ];
        let schema = TableSchema { label: column("ill", ColumnKind::YesNo {}), columns };
        let warnings = |row: [f32; 3], count: usize, label: u32| {
            let means = InputMeans::new(&schema, &row.repeat(count), &vec![label; count]);
            means
                .category_warnings(None)
                .chain(means.scale_warnings("a"))
                .map(|note| note.to_string())
                .collect::<String>()
        };
        let text = warnings([0.0, 0.0, 9.0], 5_000, 1);
        assert!(
            text.contains("100 % of the cells of sex") && text.contains("weight is about 170.0"),
            "{text}"
        );
        assert_eq!(warnings([0.0, 1.0, -1.7], 50, 1), "");
        assert_eq!(warnings([0.0, 0.0, 9.0], MIN_ROWS - 1, 1), "");
        assert_eq!(warnings([0.0; 3], 50, BLANK), "");
    }
}
