//! Loads a data source in tolerant mode, where an unreadable record becomes a placeholder instead of an
//! error. Runs in which the worker adds differential privacy noise use this mode.

use crate::{
    DataError, DataSource, Dataset, Split,
    blank::ReadTolerance,
    images::{self, NO_OVERRIDES},
    leaf::LeafDataset,
    table::{self, TableSource},
};
use spec::held_out::HeldOutRule;
use spec::{
    DataSpec,
    schema::{Schema, SchemaContent},
};

/// Implements [`DataSource::load_tolerant`].
pub(crate) fn load(source: &DataSource, run: &DataSpec, split: Split) -> Result<Dataset, DataError> {
    source.check_columns(run)?;
    let content = run.schema.as_ref().map(Schema::content);
    if let DataSource::Table(table) = source.as_table() {
        return load_table(source, table, run, split);
    }
    match (source, content) {
        // Without a schema, a text has the plain alphabet.
        (DataSource::Text { .. }, _) => source.load_as(run, split),
        (_, None) if source.negotiates_schema() => Err(missing_schema("")),
        (DataSource::Leaf { path }, _) => {
            LeafDataset::read(path)?.with_tolerance(ReadTolerance::Tolerant).split(run, split, path)
        }
        (DataSource::Folder { .. } | DataSource::Parquet(_), Some(SchemaContent::Images(_))) | (_, None) => {
            let overrides = if content.is_some() { NO_OVERRIDES } else { source.overrides() };
            source.with_reader(run, ReadTolerance::Tolerant, |reader| {
                images::load_with(reader, overrides, split, ReadTolerance::Tolerant)
            })
        }
        (DataSource::Idx(_) | DataSource::CifarBinary(_), Some(SchemaContent::Images(schema))) => {
            let tolerance = ReadTolerance::Tolerant;
            source
                .with_reader(run, tolerance, |reader| images::load_numbered(reader, schema, split, tolerance))
        }
        // The schema is for another kind of data, which the strict reader reports without opening a file.
        (_, Some(_)) => source.load_as(run, split),
    }
}

fn load_table(
    source: &DataSource,
    mut table: TableSource,
    run: &DataSpec,
    split: Split,
) -> Result<Dataset, DataError> {
    let is_csv = matches!(source, DataSource::Csv { .. });
    if is_csv && table.keys.header == Some(false) {
        table.keys.separator = Some(',');
    }
    table.keys.run.is_by_position =
        matches!(run.held_out, Some(HeldOutRule::Position | HeldOutRule::Unknown));
    if let Some(schema) = &run.schema {
        return table::load_tolerant(&table, schema, split);
    }
    let overrides = source.overrides();
    if overrides.classes.is_none() || source.measures_normalisation() {
        let alternative = ", or `classes`, `mean` and `std` in the worker's configuration";
        return Err(missing_schema(if is_csv { alternative } else { "" }));
    }
    let classes = overrides.classes(&table.path, || Ok(Vec::new()))?;
    let schema = table::positional_schema(&table, classes, |columns| {
        let scale = overrides.normalisation(columns)?.into_iter();
        Ok(scale.flat_map(|scale| scale.mean.into_iter().zip(scale.std)).collect())
    })?;
    Ok(table::load_tolerant(&table, &schema, split)?.with_schema(None))
}

fn missing_schema(alternative: &str) -> DataError {
    let expected = format!(
        "`[data.schema]` in the run file{alternative}, because a private run must not take its classes and scale from \
         the records; `starling schema DATA --template` prints one for a table"
    );
    DataError::Config { key: "schema", value: "absent".into(), expected }
}
