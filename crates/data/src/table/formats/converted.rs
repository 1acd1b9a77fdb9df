//! Converts the named, typed columns of Parquet, JSON and NumPy files to text for the text table reader.
//!
//! A list of numbers with the same length in every row becomes the columns `NAME[0]`, `NAME[1]` and so on. Any
//! column that is not read is named in a note.

use super::workbook::{LARGEST, SheetTextWriter};
use crate::{
    gzip::exceeds_decompression_limit,
    table::{
        TableReadError, discovery::partitioned::TablePart, parsing::layout::too_wide, request::ReadRequest,
        typing::label,
    },
};
use calamine::Data;
use causes::{Code, Message, Note, Severity};
use spec::schema::{COLUMNS_MAX, normalise_name};
use std::collections::BTreeMap;

/// Why a list column is not read, for messages.
pub(super) const IRREGULAR_LISTS: &str = "lists of different lengths";

/// A table from a typed format as tab-separated text with decimal points.
#[derive(Debug, Default)]
pub(in crate::table) struct ConvertedTable {
    pub(in crate::table) text: String,
    /// Whether the first line is known to be the header and every other line to be a row. A workbook may have
    /// titles and footnotes instead.
    pub(in crate::table) is_exact: bool,
    /// Notes for the data owner.
    pub(in crate::table) notes: Vec<Note>,
    /// Indices of the columns that hold durations in seconds.
    pub(in crate::table) durations: Vec<usize>,
    /// Indices of the columns that are stored as text.
    pub(in crate::table) texts: Vec<usize>,
    /// For each column of a workbook, the number of formulas without a stored value.
    pub(in crate::table) uncomputed: BTreeMap<usize, usize>,
    /// The files of a table that was written in parts.
    pub(in crate::table) parts: Vec<TablePart>,
    /// The columns that come from the names of partition folders.
    pub(in crate::table) partition_columns: Vec<String>,
}

/// The limit on the unpacked size of a table.
#[derive(Debug, Clone, Copy)]
pub(in crate::table) struct SizeLimit {
    /// Size of the table's files, in bytes.
    pub(in crate::table) packed: u64,
    pub(in crate::table) largest: u64,
}

impl SizeLimit {
    pub(in crate::table) fn new(packed: u64) -> Self {
        Self { packed, largest: LARGEST }
    }

    pub(in crate::table) fn check(self, size: u64) -> Result<(), TableReadError> {
        if size <= self.largest && !exceeds_decompression_limit(self.packed, size) {
            return Ok(());
        }
        Err(TableReadError::new("size", "becomes too large when unpacked: save the table as plain CSV"))
    }
}

/// What each row holds in a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::table) enum ColumnShape {
    Scalar,
    /// A list of this many numbers.
    List(usize),
    /// A list that `exclude` names. It becomes one empty column, so that no run can reach its elements.
    ExcludedList,
    /// Values that are not read, with their description.
    Unread(&'static str),
}

impl ColumnShape {
    /// Number of values that are read from each row.
    pub(in crate::table) fn cells(self) -> usize {
        match self {
            Self::Scalar => 1,
            Self::List(length) => length,
            Self::ExcludedList | Self::Unread(_) => 0,
        }
    }
}

/// Splits a column name such as `embedding[3]` into the name of its list and its index.
pub(super) fn list_element(name: &str) -> Option<(&str, usize)> {
    let (list, index) = name.strip_suffix(']')?.rsplit_once('[')?;
    Some((list, index.parse().ok()?))
}

/// Returns whether `column` is an element of the list `list`.
pub(in crate::table) fn is_element_of(column: &str, list: &str) -> bool {
    list_element(column).is_some_and(|(name, _)| normalise_name(name) == normalise_name(list))
}

/// Decides how to read a list column. `measure` inspects the rows.
///
/// With a schema, a list is read only if it is referred to. A tolerant reader takes the length from the schema,
/// so that no row affects how another is read.
pub(super) fn list_shape(
    name: &str,
    request: ReadRequest<'_>,
    measure: impl FnOnce() -> Result<ColumnShape, TableReadError>,
) -> Result<ColumnShape, TableReadError> {
    if request.keys.leaves_out(name) {
        return Ok(ColumnShape::ExcludedList);
    }
    let folded = normalise_name(name);
    let length = |other: &str| {
        let (list, index) = list_element(other).unwrap_or((other, 0));
        (normalise_name(list) == folded).then_some(index.saturating_add(1))
    };
    match request.referenced_names().iter().map(String::as_str).filter_map(length).max() {
        Some(length) if request.is_tolerant() => Ok(ColumnShape::List(length)),
        None if request.is_tolerant() || request.schema.is_some() => {
            Ok(ColumnShape::Unread("lists that the schema does not use"))
        }
        _ => measure(),
    }
}

/// The position of each source column in the converted table.
pub(in crate::table) struct ColumnPlan {
    columns: Vec<(String, ColumnShape)>,
    /// Index of each source column's first cell in a converted row.
    starts: Vec<usize>,
    names: Vec<String>,
}

impl ColumnPlan {
    /// Lays out the columns. The last scalar column stays last, because it is the default label.
    pub(in crate::table) fn new(
        mut columns: Vec<(String, ColumnShape)>,
        request: ReadRequest<'_>,
    ) -> Result<Self, TableReadError> {
        let mut width = columns.iter().filter(|(_, shape)| *shape == ColumnShape::Scalar).count();
        if width > COLUMNS_MAX {
            return Err(too_wide(width));
        }
        for (name, shape) in &mut columns {
            check_label(name, *shape, request)?;
            match *shape {
                ColumnShape::List(length) if length <= COLUMNS_MAX - width => width += length,
                ColumnShape::List(_) => {
                    *shape = ColumnShape::Unread("lists that exceed the limit on columns");
                }
                _ => {}
            }
        }
        let last = columns.iter().rposition(|(_, shape)| *shape == ColumnShape::Scalar);
        let mut starts = vec![0; columns.len()];
        let mut names = Vec::new();
        for index in (0..columns.len()).filter(|index| Some(*index) != last).chain(last) {
            starts[index] = names.len();
            match &columns[index] {
                (name, ColumnShape::Scalar | ColumnShape::ExcludedList) => names.push(name.clone()),
                (name, ColumnShape::List(length)) => {
                    names.extend((0..*length).map(|at| format!("{name}[{at}]")));
                }
                (_, ColumnShape::Unread(_)) => {}
            }
        }
        if request.is_prose && names.len() == 1 {
            names.push(crate::table::loading::raw::PADDING_COLUMN.to_owned());
        }
        let plan = Self { columns, starts, names };
        if plan.names.len() < 2 {
            let found = plan
                .names
                .first()
                .map_or("no column that can be read".to_owned(), |name| format!("only the column {name}"));
            let unread = plan.note().map_or_else(String::new, |note| format!("; {note}"));
            let message = format!("has {found}, but a table needs two columns of single values{unread}");
            return Err(TableReadError::new("columns", message));
        }
        Ok(plan)
    }

    pub(in crate::table) fn shape(&self, column: usize) -> ColumnShape {
        self.columns[column].1
    }

    /// Index of a source column in the converted table.
    pub(in crate::table) fn position(&self, column: usize) -> usize {
        self.starts[column]
    }

    /// Returns the note on the columns that are not read, if there are any.
    fn note(&self) -> Option<Note> {
        let unread = self.columns.iter().filter_map(|(name, shape)| match shape {
            ColumnShape::Unread(content) => Some((name, format!("{name} ({content})"))),
            _ => None,
        });
        let (names, each): (Vec<_>, Vec<String>) = unread.unzip();
        let text = Message::new(Code::NotRead).local("names", each.join(", ")).local_text();
        (!names.is_empty()).then(|| Note::new(Code::NotRead, Severity::Note, text).in_columns(names))
    }

    /// Writes the table. `write_rows` adds all rows, and may be called twice.
    pub(in crate::table) fn convert(
        &self,
        request: ReadRequest<'_>,
        limit: SizeLimit,
        mut write_rows: impl FnMut(&mut RowWriter<'_>) -> Result<(), TableReadError>,
    ) -> Result<ConvertedTable, TableReadError> {
        let write = |mut lines: SheetTextWriter| {
            lines.set_header(&self.names);
            let keeps_blank_rows = request.keys.run.keeps_blank_rows;
            let mut writer = RowWriter { plan: self, lines, limit, keeps_blank_rows };
            write_rows(&mut writer)?;
            Ok(writer.lines)
        };
        let text = SheetTextWriter::read(request.keys, request.tolerance, write)?.text()?;
        let notes = self.note().into_iter().collect();
        Ok(ConvertedTable { text, is_exact: true, notes, ..ConvertedTable::default() })
    }
}

/// Rejects a column that is meant as the label but has no single value per row.
fn check_label(name: &str, shape: ColumnShape, request: ReadRequest<'_>) -> Result<(), TableReadError> {
    let (content, advice) = match shape {
        ColumnShape::Scalar | ColumnShape::ExcludedList => return Ok(()),
        ColumnShape::List(_) => ("lists", "if they are one-hot vectors, save their `argmax(axis=1)` instead"),
        ColumnShape::Unread(content) => {
            (content, "convert it to one number or word per row and save the file again")
        }
    };
    let is_label = match &request.keys.label {
        Some(label) => label == name,
        None => request.schema.is_none() && label::NAMES.contains(&name.to_lowercase().as_str()),
    };
    if !is_label {
        return Ok(());
    }
    let message = format!("column {name} cannot be predicted, since it holds {content}: {advice}");
    let is_guess = request.keys.label.is_none();
    let message = if is_guess { format!("{message}; if it is not the label, set `label`") } else { message };
    Err(TableReadError::new("label", message))
}

/// Writes rows according to a [`ColumnPlan`].
pub(in crate::table) struct RowWriter<'a> {
    plan: &'a ColumnPlan,
    lines: SheetTextWriter,
    limit: SizeLimit,
    keeps_blank_rows: bool,
}

impl RowWriter<'_> {
    /// Sets a cell of the current row. `element` is 0 for a scalar. Anything outside the plan is ignored.
    pub(in crate::table) fn put(&mut self, column: usize, element: usize, cell: Data) {
        if element < self.plan.shape(column).cells() {
            self.lines.set(self.plan.position(column) + element, cell);
        }
    }

    pub(super) fn end_row(&mut self) -> Result<(), TableReadError> {
        self.lines.end_record(self.keeps_blank_rows);
        self.limit.check(self.lines.bytes())
    }

    /// Number of rows written so far.
    pub(in crate::table) fn rows(&self) -> usize {
        self.lines.records()
    }
}

/// Returns a cell whose text is already in its final form, such as a number with a decimal point.
pub(super) fn verbatim(text: String) -> Data {
    Data::DateTimeIso(text)
}
