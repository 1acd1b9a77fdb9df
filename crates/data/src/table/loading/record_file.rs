//! Reads records with nested values, such as conversations, from any table format.
//!
//! JSON and Parquet are streamed. Other formats, queries, and Parquet files with variable mappings go through `raw`.

use super::raw::{RawTable, read_table};
use crate::{
    DataError, DatabaseSource,
    table::{
        TableFormat, TableOptions, TableSource,
        discovery::{listing::TableFiles, record_listing::list_splits},
        formats::{json_stream::JsonStream, parquet::NestedParquet},
        parsing::header::TableHeader,
        read_head,
    },
};
use causes::{Code, Note};
use serde_json::Value;
use spec::schema::normalise_name;
use std::{
    ops::ControlFlow,
    path::{Path, PathBuf},
};

/// Receives each record, and may end the reading early.
pub type RecordVisitor<'a> = &'a mut dyn FnMut(RawRecord) -> ControlFlow<()>;

/// The position of a record in its file, counted from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecordPosition {
    /// The line on which the record starts.
    Line(usize),
    /// The number of the record.
    Record(usize),
}

impl std::fmt::Display for RecordPosition {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Line(line) => write!(formatter, "line {line}"),
            Self::Record(number) => write!(formatter, "record {number}"),
        }
    }
}

/// Why the fields of a record cannot be trusted.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecordFault {
    /// The record is not a JSON object. The parser's message may quote it.
    InvalidJson(String),
    /// The row has more values than the header has columns.
    ExtraCells,
}

/// One row or JSON object.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RawRecord {
    /// Where the record is.
    pub position: RecordPosition,
    /// The name of each field, and its value as JSON text.
    pub fields: Vec<(String, String)>,
    /// What is wrong with the record, if anything.
    pub fault: Option<RecordFault>,
}

enum Reader {
    Json(JsonStream),
    /// The partition values of a Parquet file. It is opened again for each pass, because there may be thousands.
    Parquet(Vec<(String, String)>),
    /// A table, and the number of cells in each row. The cells that a short row lacks are null, not empty.
    Cells(RawTable, Vec<usize>),
}

/// A file of records, or the result of a query.
pub struct RecordFile {
    path: PathBuf,
    client: String,
    is_held_out: bool,
    notes: Vec<Note>,
    /// The notes in their released form.
    sentences: Vec<String>,
    columns: Option<Vec<(String, bool)>>,
    class_names: Vec<(String, Vec<String>)>,
    reader: Reader,
}

impl std::fmt::Debug for RecordFile {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RecordFile").field("path", &self.path).finish_non_exhaustive()
    }
}

impl RecordFile {
    /// Opens the training files of a source, followed by its held-out files. If `private` is set, no record decides the
    /// format or the encoding.
    ///
    /// # Errors
    /// Fails if there is no table, or a header cannot be read.
    pub fn open_all(source: &TableSource, private: bool) -> Result<Vec<Self>, DataError> {
        let [train, test] = list_splits(source)?;
        let keys = source.keys.clone();
        let mut files = Vec::new();
        for (tables, is_held_out) in [(train, false), (test, true)] {
            for table in tables {
                files.extend(Self::open(table, &keys, is_held_out, private)?);
            }
        }
        Ok(files)
    }

    fn open(
        mut table: TableFiles,
        keys: &TableOptions,
        is_held_out: bool,
        private: bool,
    ) -> Result<Vec<Self>, DataError> {
        let mut notes = std::mem::take(&mut table.notes);
        let (path, client) = (table.path.clone(), table.name.clone());
        let new = |reader: Reader, notes: Vec<Note>| Self {
            path: path.clone(),
            client: client.clone(),
            is_held_out,
            sentences: Note::render_all(&notes),
            notes,
            columns: None,
            class_names: Vec::new(),
            reader,
        };
        let has_mappings = !keys.mappings.variables.is_empty()
            || !keys.mappings.sites.is_empty()
            || keys.run.binding.is_some();
        let is_query = DatabaseSource::new(&table.path, keys).is_some();
        if let Some(file) = table.single_file().filter(|_| !is_query)
            && let Some(json) = JsonStream::open(file, keys, private, &mut notes)?
        {
            if has_mappings {
                let text = "`variables` does not apply to these JSON records; rename fields with `columns`";
                notes.push(Note::warning(Code::UnusedSetting, text));
            }
            return Ok(vec![new(Reader::Json(json), notes)]);
        }
        let is_parquet = |file: &PathBuf| {
            file.extension().is_none_or(|ending| ending != "gz")
                && read_head(file, 8).is_ok_and(|head| TableFormat::from_head(&head) == TableFormat::Parquet)
        };
        if is_query || has_mappings || !table.files.iter().all(is_parquet) {
            let (cells, widths) = read_table(table, keys, is_held_out)?;
            let columns = Some(cells.names.iter().map(|name| (name.clone(), true)).collect());
            return Ok(vec![Self { columns, ..new(Reader::Cells(cells, widths), notes) }]);
        }
        let mut shards = Vec::new();
        for file in &table.files {
            let partitions = table.partition_values(file);
            let opened = NestedParquet::open(file, partitions.clone())?;
            shards.push(Self {
                path: file.clone(),
                client: table.top_partition(file).unwrap_or_else(|| client.clone()),
                columns: Some(opened.names()),
                class_names: opened.file.class_names(),
                ..new(Reader::Parquet(partitions), std::mem::take(&mut notes))
            });
        }
        Ok(shards)
    }

    /// Returns the file's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the name of the file's client or split.
    pub fn client(&self) -> &str {
        &self.client
    }

    /// Returns whether the file holds test records.
    pub fn is_held_out(&self) -> bool {
        self.is_held_out
    }

    /// Returns notes for the data owner.
    pub fn notes(&self) -> &[String] {
        &self.sentences
    }

    /// Like [`Self::notes`], as typed notes.
    pub fn typed_notes(&self) -> &[Note] {
        &self.notes
    }

    /// Returns the header in the order of each record's fields, or `None` for JSON.
    pub fn columns(&self) -> Option<Vec<String>> {
        Some(self.columns.as_ref()?.iter().map(|(name, _)| name.clone()).collect())
    }

    /// Returns whether the header has this column, and it is neither nested nor a row index.
    pub fn is_plain_column(&self, column: &str) -> bool {
        self.columns.iter().flatten().any(|(name, is_plain)| *is_plain && name == column)
    }

    /// Returns the names for the codes in a `ClassLabel` column of Hugging Face, or in a list of them.
    pub fn class_names(&self, column: &str) -> Option<&[String]> {
        self.class_names.iter().find(|(name, _)| name == column).map(|(_, names)| names.as_slice())
    }

    /// Returns the cell separator of delimited text.
    pub fn separator(&self) -> Option<u8> {
        if let Reader::Cells(table, _) = &self.reader { table.separator } else { None }
    }

    /// Reads the records in order. It can be called several times.
    ///
    /// # Errors
    /// Fails if the file is damaged as a whole.
    pub fn for_each(&self, visit: RecordVisitor<'_>) -> Result<(), DataError> {
        match &self.reader {
            Reader::Json(json) => json.for_each(&self.path, visit),
            Reader::Parquet(partitions) => NestedParquet::open(&self.path, partitions.clone())?
                .for_each(visit)
                .map_err(DataError::table(&self.path)),
            Reader::Cells(table, widths) => {
                let _ = table.rows.iter().zip(widths).try_for_each(|(row, width)| {
                    let values =
                        row.cells.iter().enumerate().map(|(at, cell)| {
                            Value::from((at < *width).then_some(cell.as_str())).to_string()
                        });
                    visit(RawRecord {
                        position: RecordPosition::Line(row.line),
                        fields: table.names.iter().cloned().zip(values).collect(),
                        fault: row.has_extra_cells.then_some(RecordFault::ExtraCells),
                    })
                });
                Ok(())
            }
        }
    }
}

/// The columns that the owner's `use`, `exclude`, `key` and `person` let a model read.
#[derive(Debug, Clone, Copy)]
pub struct ColumnAccess<'a>(&'a TableOptions);

impl<'a> ColumnAccess<'a> {
    /// Wraps the owner's options.
    pub fn new(keys: &'a TableOptions) -> Self {
        Self(keys)
    }

    /// Returns whether `exclude`, `key` or `person` names a column.
    pub fn excludes(self, column: &str) -> bool {
        let is_key = self.0.key.as_ref().is_some_and(|key| normalise_name(key) == normalise_name(column));
        is_key || self.0.leaves_out(column) || self.0.is_person(column)
    }

    /// Returns whether a column is not excluded, and is in `use` if that is set.
    pub fn allows(self, column: &str) -> bool {
        !self.excludes(column) && self.0.uses(column)
    }

    /// Returns the column that `columns` maps a name to, if any.
    pub fn alias(self, name: &str) -> Option<&'a str> {
        self.0.alias_target(name)
    }

    /// Checks that each excluded column is among the `columns` of the file `path`.
    ///
    /// # Errors
    /// Fails for a misspelt name, which would leave the intended column unprotected.
    pub fn check_exclusions(self, path: &Path, columns: &[String]) -> Result<(), DataError> {
        let header = TableHeader(columns);
        crate::table::access::check_left_out_exist(header, self.0)
            .and_then(|()| self.0.key.iter().try_for_each(|key| header.require("key", key).map(drop)))
            .map_err(DataError::table(path))
    }
}
