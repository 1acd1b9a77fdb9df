//! Reads a table for inference, and writes it back with the predictions as extra columns.

use super::{
    load::table_schema,
    schema_mapping::{column_values, map_to_schema},
};
use crate::{
    DataError, DataInfo,
    augment::Augmentation,
    dataset::{Dataset, DatasetParts, InputStore, Normalisation},
    table::{
        ParsedTable, TableColumns, TableOptions,
        diagnostics::{prediction_inputs, schema_fit::check_magnitudes, summary::LoadReport},
        discovery::partitioned,
        parsing::{cell::escape_formula, layout},
        request::ReadRequest,
    },
};
use causes::Note;
use spec::schema::{Schema, TableSchema};
use std::{
    borrow::Cow,
    path::{Path, PathBuf},
};

/// A table of rows to run inference on. It needs no label column.
#[derive(Debug)]
pub struct InferenceTable {
    rows: RawTable,
    inputs: Dataset,
}

/// A table whose columns can be read on their original scale, and which can be written back with predictions.
#[derive(Debug)]
pub struct RawTable {
    path: PathBuf,
    keys: TableOptions,
    schema: TableSchema,
    sheet: ParsedTable,
    /// The file's own column names, without mapped and derived variables.
    header: Vec<String>,
}

/// A prediction to write in an output cell.
#[derive(Debug, Clone, PartialEq)]
pub enum PredictionCell {
    /// The name of a class.
    Class(String),
    /// A probability.
    Number(f64),
}

impl PredictionCell {
    /// Formats the prediction with the given decimal mark.
    pub(crate) fn format(&self, decimal: char) -> String {
        match self {
            Self::Class(name) => escape_formula(name).into_owned(),
            Self::Number(x) if x.abs() < 5e-7 && *x != 0.0 => {
                format!("{x:.5e}").replace('.', &decimal.to_string())
            }
            Self::Number(x) => format!("{x:.6}").replace('.', &decimal.to_string()),
        }
    }
}

impl InferenceTable {
    /// Reads a table using a model's schema.
    ///
    /// # Errors
    /// If the file is not a table, or lacks one of the model's columns.
    pub fn read(path: &Path, keys: &TableOptions, schema: &Schema) -> Result<Self, DataError> {
        Self::from_table(RawTable::read(path, keys, table_schema(schema)?)?, schema)
    }

    /// Encodes a table that was read for `schema`.
    ///
    /// # Errors
    /// If the table lacks one of the model's columns.
    pub fn from_table(rows: RawTable, schema: &Schema) -> Result<Self, DataError> {
        let RawTable { path, keys, schema: table, sheet, .. } = &rows;
        let all: Vec<u32> = (0..sheet.len() as u32).collect();
        let values =
            map_to_schema(sheet, table, keys, false).map_err(DataError::table(path))?.values(sheet, &all);
        check_magnitudes(table, &values).map_err(DataError::table(path))?;
        let dimension = table.dimension();
        let notes = rows.check_inputs(&rows.inputs()?)?;
        let load_report = LoadReport { rows: sheet.len(), notes, ..LoadReport::default() };
        let inputs = Dataset::new(DatasetParts {
            info: DataInfo::from_schema(schema),
            store: InputStore::Features { dimension, values },
            labels: vec![0; sheet.len()],
            keys: None,
            normalisation: Normalisation { mean: vec![0.0; dimension], std: vec![1.0; dimension] },
            augment: Augmentation::NONE,
        });
        Ok(Self { inputs: inputs.with_summary(load_report.summary(table)), rows })
    }

    /// Returns the rows as model inputs. Their labels are placeholders.
    pub fn inputs(&self) -> &Dataset {
        &self.inputs
    }

    /// Writes the original table as CSV with extra columns. `names` are their headers, and `cells` returns
    /// their values for a row. Text that a spreadsheet would run as a formula is escaped.
    pub fn with_columns(&self, names: &[String], cells: &dyn Fn(usize) -> Vec<PredictionCell>) -> Vec<u8> {
        self.rows.with_columns(names, cells)
    }
}

impl RawTable {
    /// Returns whether a row is held out by the rule in the table's options.
    pub fn is_held_out(&self, row: usize) -> bool {
        self.sheet.computed.folds.as_ref().is_some_and(|folds| folds[row] == analyses::columns::HELD_OUT_FOLD)
    }

    /// Returns the notes on how the table was read, and warns about `inputs` that do not fit the model.
    ///
    /// # Errors
    /// The same as for [`Self::inputs`].
    pub fn check_inputs(&self, inputs: &TableColumns) -> Result<Vec<Note>, DataError> {
        let Self { path, keys, schema, sheet, .. } = self;
        let cells = map_to_schema(sheet, schema, keys, false).map_err(DataError::table(path))?.counts;
        // Without a number of rows, unknown categories are only counted. The check below judges them.
        let counts = LoadReport { cells, ..LoadReport::default() }.cell_notes();
        let declarations = &keys.run.declarations;
        let place = crate::table::stem(path);
        let misfits = prediction_inputs::check(sheet, schema, declarations, &inputs.values, &place);
        Ok([counts, sheet.notes.clone(), misfits].concat())
    }

    /// Reads a table for a model with this schema.
    ///
    /// # Errors
    /// If the file is not a table.
    pub fn read(path: &Path, keys: &TableOptions, schema: &TableSchema) -> Result<Self, DataError> {
        Self::from_source(path, None, keys, schema)
    }

    /// Like [`Self::read`]. If `contents` are given, `path` only names them in messages.
    ///
    /// # Errors
    /// If the contents are not a table.
    pub fn from_source(
        path: &Path,
        contents: Option<Vec<u8>>,
        keys: &TableOptions,
        schema: &TableSchema,
    ) -> Result<Self, DataError> {
        let mut resolved = keys.clone();
        // A table that is divided must have the rows that the fit has read.
        let is_new = resolved.run.split.is_none();
        resolved.run.keeps_blank_rows = is_new;
        let request = ReadRequest { held_out: is_new, ..ReadRequest::strict(&resolved, Some(schema)) };
        let mut sheet = if let Some(bytes) = contents {
            ParsedTable::from_bytes(bytes, request).map_err(DataError::table(path))?
        } else if path.is_dir()
            && let Some(parts) = partitioned::find(path)?
        {
            ParsedTable::open_files(&parts, request)?
        } else if path.is_dir() {
            return Err(DataError::table(path)(crate::table::TableReadError::new(
                "path",
                "is a folder; give one of its tables",
            )));
        } else {
            ParsedTable::from_bytes(request.read_table(path)?, request).map_err(DataError::table(path))?
        };
        let header = sheet.names().to_vec();
        crate::table::computed::apply(&mut sheet, &resolved, &crate::table::stem(path))
            .map_err(DataError::table(path))?;
        Ok(Self { path: path.to_owned(), keys: keys.clone(), schema: schema.clone(), sheet, header })
    }

    /// Returns the values of the schema's input columns in every row.
    ///
    /// # Errors
    /// If a column is absent, or a cell does not match its column's type.
    pub fn inputs(&self) -> Result<TableColumns, DataError> {
        let Self { path, keys, schema, sheet, .. } = self;
        let indices = sheet.header().locate(&schema.columns, keys).map_err(DataError::table(path))?;
        let mut read = TableColumns::default();
        for (column, index) in schema.columns.iter().zip(indices) {
            let mut values = Vec::new();
            let unknown = column_values(sheet, keys, column, index, false, &mut values);
            read.count_unmatched(column, unknown.map_err(DataError::table(path))?);
            read.values.push(values);
        }
        Ok(read)
    }

    /// Returns each row's target or class index, or NaN if it is missing.
    ///
    /// # Errors
    /// If the label column is absent, or a cell does not match its type or its classes.
    pub fn labels(&self) -> Result<Vec<f64>, DataError> {
        let Self { path, keys, schema, sheet, .. } = self;
        let index = sheet.header().locate_label(&schema.label, keys).map_err(DataError::table(path))?;
        let mut values = Vec::new();
        column_values(sheet, keys, &schema.label, index, true, &mut values)
            .map_err(DataError::table(path))?;
        Ok(values)
    }

    /// Writes the table with extra columns, like [`InferenceTable::with_columns`].
    pub fn with_columns(&self, names: &[String], cells: &dyn Fn(usize) -> Vec<PredictionCell>) -> Vec<u8> {
        let layout = &self.sheet.layout;
        // A workbook was converted to tab-separated text internally, but users expect commas in a `.csv`
        // file.
        let separator = if self.sheet.is_book { b',' } else { layout.separator };
        let mut out = if self.sheet.marked { "\u{feff}".as_bytes().to_vec() } else { Vec::new() };
        {
            let mut writer = csv::WriterBuilder::new().delimiter(separator).from_writer(&mut out);
            let mut write = |cells: Vec<Cow<'_, str>>| {
                let bytes = cells.iter().map(|cell| cell.as_bytes());
                writer.write_record(bytes).expect("all rows have the same length");
            };
            let own = self.header.iter().map(|name| escape_formula(name));
            let new = names.iter().map(|name| Cow::Owned(self.free_name(name)));
            write(own.chain(new).collect());
            let decimal = self.sheet.decimal;
            let text = self.sheet.text.as_bytes();
            let ends = memchr::memchr_iter(b'\n', text).map(|end| end + 1);
            let lines: Vec<usize> = std::iter::once(0).chain(ends).collect();
            for row in 0..self.sheet.len() {
                let record = self.record(row, &lines);
                let own = (0..layout.width).map(|at| escape_formula(record.get(at).unwrap_or("")));
                let new = cells(row).into_iter().map(|cell| Cow::Owned(cell.format(decimal)));
                write(own.chain(new).collect());
            }
        }
        out
    }

    /// Returns the original cells of a row. `lines` holds the byte offset of each line.
    fn record(&self, row: usize, lines: &[usize]) -> csv::StringRecord {
        let text = self.sheet.text.as_bytes();
        let start = |row: usize| self.sheet.rows.lines.get(row).map(|line| lines[*line as usize - 1]);
        // Start at the preceding line feed, because the reader drops a byte order mark at the start of its input.
        let bytes = &text[start(row).map_or(text.len(), |start| start.saturating_sub(1))
            ..start(row + 1).unwrap_or(text.len())];
        let mut record = csv::StringRecord::new();
        // This cannot fail, because the same reader has already parsed the text.
        let read = layout::reader(bytes, self.sheet.layout.separator).read_record(&mut record);
        debug_assert!(read.is_ok_and(|found| found), "a row is one record");
        record
    }

    /// Returns `name`, with a numeric suffix if the table already has such a column.
    fn free_name(&self, name: &str) -> String {
        let taken = |name: &String| self.header.contains(name);
        let numbered = (2..).map(|number| format!("{name}_{number}"));
        std::iter::once(name.to_owned()).chain(numbered).find(|name| !taken(name)).unwrap_or_default()
    }
}
