//! Detects whether a table is the one that a model was trained on, by comparing its means and standard
//! deviations with those in the model's schema.
//!
//! The statistics come from exact sums over all rows, so another table will not match by chance.

use super::{load::table_schema, schema_mapping::map_to_schema};
use crate::{
    DataError, DataSource, Dataset, Split,
    table::{RowSelection, SourceTables, TableSource, split_people_warning},
};
use causes::Note;
use spec::schema::{ColumnKind, MIN_REPORTED_ROWS, Moments, Schema, TableSchema, negotiate_schema};

/// Loads the rows that a model with this schema was probably not trained on, with a note that says which they are.
pub(crate) fn load_unseen(source: &TableSource, schema: &Schema) -> Result<Dataset, DataError> {
    if let Some(held_out) = SourceTables::open_held_out(source, Some(schema))? {
        return held_out.into_dataset(schema, RowSelection::All);
    }
    let with_notes = |data: Dataset, remark: &str, warning: Option<Note>| {
        let mut notes = data.summary_notes().to_vec();
        notes.extend(std::iter::once(Note::remark(remark)).chain(warning));
        notes.sort_by_key(Note::is_warning);
        data.with_summary(notes)
    };
    let tables = SourceTables::open(source, Some(schema))?;
    if !tables.matches_schema_statistics(schema)? && !tables.matches_negotiated_statistics(schema) {
        let note = "evaluated on every row, which needs a table that the model was not trained on";
        return Ok(with_notes(tables.into_dataset(schema, RowSelection::All)?, note, None));
    }
    let part = source.keys.held_out_part();
    let reordered = if source.keys.splits_by_content() { "" } else { "was reordered or " };
    let note = format!(
        "the model was trained on this table: evaluated on {part}, which training left out unless the file {reordered}joins several sites' tables"
    );
    let data = tables.into_dataset(schema, RowSelection::Of(Split::Test))?;
    Ok(with_notes(data, &note, split_people_warning(&DataSource::Table(source.clone()))))
}

impl SourceTables<'_> {
    /// Returns whether the schema's scaling was measured on exactly these tables. Returns `false` for tables
    /// without numeric columns, and for one site's part of a federation's data.
    pub(crate) fn matches_schema_statistics(&self, schema: &Schema) -> Result<bool, DataError> {
        let schema = table_schema(schema)?;
        let scales = scales(schema);
        let mut sums = vec![Moments::default(); scales.len()];
        for (path, sheet) in self.sheets() {
            let here = map_to_schema(sheet, schema, self.keys(), false)
                .map_err(DataError::table(path))?
                .moments(sheet);
            sums.iter_mut().zip(&here).for_each(|(sum, more)| sum.merge(more));
        }
        // A schema has no measured statistics for a column with fewer than `MIN_REPORTED_ROWS` values.
        let mut reported =
            sums.iter().zip(scales).filter(|(sum, _)| sum.count >= MIN_REPORTED_ROWS).peekable();
        let is_own = |(sum, scale): (&Moments, (f64, f64))| {
            let own = sum.mean_and_deviation();
            own.is_some_and(|own| is_same(own.0, scale.0) && is_same(own.1, scale.1))
        };
        Ok(reported.peek().is_some() && reported.all(is_own))
    }

    /// Returns whether these tables negotiate the schema's scaling as separate sites, which withhold some sums.
    pub(crate) fn matches_negotiated_statistics(&self, schema: &Schema) -> bool {
        let Ok(Some((sites, _))) = self.describe_as_sites() else { return false };
        let Ok(agreed) = negotiate_schema(sites.into_iter().map(|one| one.site).collect()) else {
            return false;
        };
        let [own, mut measured] =
            [&agreed.schema, schema].map(|schema| table_schema(schema).map_or_default(scales));
        // This is the scaling of a column for which no site reported sums.
        measured.retain(|scale| *scale != (0.0, 1.0));
        let is_own =
            |scale: &(f64, f64)| own.iter().any(|own| is_same(own.0, scale.0) && is_same(own.1, scale.1));
        !measured.is_empty() && measured.iter().all(is_own)
    }
}

/// Returns the mean and the standard deviation of each numeric column.
fn scales(schema: &TableSchema) -> Vec<(f64, f64)> {
    let scales = schema.columns.iter().filter_map(|column| match &column.kind {
        ColumnKind::Number { mean, std, .. } => Some((*mean, *std)),
        ColumnKind::YesNo {} | ColumnKind::Category { .. } => None,
    });
    scales.collect()
}

/// Returns whether two numbers are equal up to the rounding of a text round trip.
fn is_same(a: f64, b: f64) -> bool {
    (a - b).abs() <= 1e-12 * a.abs()
}
