//! Reads the cells of tables as text, without inferring types.
//!
//! It uses the record parser of private runs, so a cell never affects how another row is read. The parser for
//! numeric tables would also drop rows of prose that look like footnotes, and normalise digits.

use crate::{
    DataError,
    table::{
        TableOptions, TableReadError,
        discovery::listing::TableFiles,
        formats::decoding,
        parsing::{cell, records::RecordTable},
        request::ReadRequest,
        typing::label,
    },
};
use std::path::{Path, PathBuf};

/// Conventional names of a column of prose, in order of preference.
pub const TEXT_COLUMNS: [&str; 8] =
    ["text", "sentence", "content", "review", "document", "body", "message", "comment"];
/// Conventional names of the label column.
pub const LABEL_COLUMNS: &[&str] = &label::NAMES;
/// An empty column that is added while a typed table with one column is parsed, because the parser needs two.
pub(in crate::table) const PADDING_COLUMN: &str = "(padding)";

/// Normalises a label for comparison. A column with missing values often has `1.0` for the class `1`.
pub fn label_key(label: &str) -> String {
    let label = spec::schema::normalise_value(label);
    let whole = label.strip_suffix(".0").filter(|digits| digits.parse::<i64>().is_ok());
    whole.unwrap_or(&label).to_owned()
}

/// Returns whether a label is a conventional mark of a missing value, such as `NA` or `?`.
pub fn is_missing_label(label: &str) -> bool {
    cell::is_missing(label.trim()) || cell::is_missing(&label_key(label))
}

/// A table whose cells are text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawTable {
    /// The file, or a pattern for its shards.
    pub path: PathBuf,
    /// Names of the columns.
    pub names: Vec<String>,
    /// The rows below the header.
    pub rows: Vec<RawRow>,
    /// The cell separator of a text file. `None` for a workbook or Parquet file.
    pub separator: Option<u8>,
    /// Notes for the data owner.
    pub notes: Vec<String>,
}

/// A row of a [`RawTable`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawRow {
    /// The one-based line on which the row starts.
    pub line: usize,
    /// The trimmed text of each column.
    pub cells: Vec<String>,
    /// Whether the row has more values than the header has columns.
    pub has_extra_cells: bool,
}

/// Returns a table, and the number of cells that each row had before it was padded.
pub(in crate::table) fn read_table(
    found: TableFiles,
    keys: &TableOptions,
    held_out: bool,
) -> Result<(RawTable, Vec<usize>), DataError> {
    let request = ReadRequest { held_out, is_prose: true, ..ReadRequest::tolerant(keys, None) };
    let table = RecordTable::open(&found, request)?;
    let names: Vec<String> = table.names.iter().filter(|name| *name != PADDING_COLUMN).cloned().collect();
    let width = names.len();
    let mut widths = Vec::new();
    let rows = table.records().map(|mut record| {
        if width == 1 && !table.is_typed {
            // A single column has no separator.
            record.cells = vec![record.cells.join(&char::from(table.separator).to_string()).into()];
        }
        widths.push(if table.is_typed { width } else { record.cells.len() });
        RawRow {
            line: record.line,
            cells: (0..width)
                .map(|index| {
                    record.cell(index).trim_start_matches(crate::table::computed::COMPUTED_NUMBER).to_owned()
                })
                .collect(),
            has_extra_cells: record.exceeds(width),
        }
    });
    let cells = RawTable {
        path: found.path,
        names,
        rows: rows.collect(),
        separator: (!table.is_typed).then_some(table.separator),
        notes: causes::Note::render_all(&found.notes),
    };
    Ok((cells, widths))
}

pub(in crate::table) fn is_text_column(name: &str) -> bool {
    TEXT_COLUMNS
        .iter()
        .chain(&["prompt", "instruction", "messages", "conversations"])
        .any(|conventional| name.eq_ignore_ascii_case(conventional))
}

pub(crate) fn read_decompressed(path: &Path) -> Result<Vec<u8>, DataError> {
    decoding::decompress(decoding::read_whole(path)?).map_err(DataError::table(path))
}

pub(crate) fn decode_lossy(bytes: &[u8], encoding: Option<&str>) -> Result<String, TableReadError> {
    let encoding = encoding.map_or(Ok(encoding_rs::UTF_8), decoding::encoding_named)?;
    Ok(encoding.decode(bytes).0.into_owned())
}
