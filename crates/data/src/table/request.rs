//! Describes what a table is read for: the owner's options, the run's schema and the split.

use super::TableOptions;
use crate::{DataError, DatabaseSource, blank::ReadTolerance};
use spec::schema::{Column, ColumnKind, TableSchema, normalise_name};

/// The unit of a duration column. A schema without it was made when durations were read in the file's own unit.
pub(super) const SECONDS: &str = "s";

/// The settings for reading one table.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadRequest<'a> {
    pub(super) keys: &'a TableOptions,
    /// The schema that the table will be mapped to, if it is known already.
    pub(super) schema: Option<&'a TableSchema>,
    pub(super) tolerance: ReadTolerance,
    /// Whether to read the test split of a file that holds both splits.
    pub(super) held_out: bool,
    /// Whether cells are read as prose, in which single quotes are ordinary characters.
    pub(super) is_prose: bool,
}

impl<'a> ReadRequest<'a> {
    pub(super) fn strict(keys: &'a TableOptions, schema: Option<&'a TableSchema>) -> Self {
        Self { keys, schema, tolerance: ReadTolerance::Strict, held_out: false, is_prose: false }
    }

    pub(super) fn tolerant(keys: &'a TableOptions, schema: Option<&'a TableSchema>) -> Self {
        Self { tolerance: ReadTolerance::Tolerant, ..Self::strict(keys, schema) }
    }

    /// Reads a whole table file, or runs the query that the options define.
    pub(super) fn read_table(self, path: &std::path::Path) -> Result<Vec<u8>, DataError> {
        match DatabaseSource::new(path, self.keys) {
            Some(database) => database.read(self.held_out),
            None => super::formats::decoding::read_whole(path),
        }
    }

    pub(super) fn is_tolerant(self) -> bool {
        self.tolerance == ReadTolerance::Tolerant
    }

    /// Iterates over the schema's input columns and label, each with its name in this table.
    pub(super) fn schema_columns(self) -> impl Iterator<Item = (&'a str, &'a ColumnKind)> {
        let keys = self.keys;
        let local = move |column: &'a Column| (keys.local_name(&column.name), &column.kind);
        self.schema.into_iter().flat_map(move |schema| {
            let (label, kind) = local(&schema.label);
            schema.columns.iter().map(local).chain([(keys.label.as_deref().unwrap_or(label), kind)])
        })
    }

    /// Returns the column names that the schema, the options or an expression refer to.
    pub(super) fn referenced_names(self) -> Vec<String> {
        let keys = self.keys;
        let configured = keys.only.iter().chain(&keys.leave_out).chain(&keys.key).chain(&keys.label);
        self.schema_columns()
            .map(|(name, _)| name)
            .chain(configured.map(String::as_str))
            .chain(keys.person_column())
            .map(str::to_owned)
            .chain(super::computed::input_names(keys))
            .collect()
    }

    /// Returns whether the schema expects this duration column as the integers that the file stores.
    pub(super) fn expects_raw_duration(self, name: &str) -> bool {
        let name = normalise_name(name);
        self.schema_columns().any(|(other, kind)| {
            matches!(kind, ColumnKind::Number { unit, .. } if unit.as_deref() != Some(SECONDS))
                && normalise_name(other) == name
        })
    }

    /// Returns whether single quotes are part of the schema's names or values, and so must stay in the cells.
    pub(super) fn keeps_single_quotes(self) -> bool {
        let is_quoted = |text: &str| text.len() > 1 && text.starts_with('\'') && text.ends_with('\'');
        self.is_prose || self.schema_columns().any(|(name, kind)| {
            is_quoted(name)
                || matches!(kind, ColumnKind::Category { values, .. } if values.iter().any(|value| is_quoted(value)))
        })
    }

    /// Returns whether the schema numbers its columns beyond `width`. For a table without a header, this
    /// means that the schema counts the empty cells between repeated spaces.
    pub(super) fn numbers_columns_beyond(self, width: usize) -> bool {
        let numbers: Option<Vec<usize>> = self.schema_columns().map(|(name, _)| name.parse().ok()).collect();
        numbers.is_some_and(|numbers| numbers.iter().any(|number| *number >= width))
    }
}
