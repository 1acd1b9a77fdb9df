//! Converts a Parquet table to text for the text table reader, as `book` does for spreadsheets. List, struct
//! and interval columns are skipped.

use super::{
    TableOptions, TableReadError, label,
    layout::too_wide,
    workbook::{LARGEST, SheetTextWriter},
};
use crate::{
    blank::ReadTolerance,
    gzip::exceeds_decompression_limit,
    image_decoding::catch_decoder_panic,
    parquet_file::{ValidatedParquetFile, decoder_panic_error},
};
use bytes::Bytes;
use calamine::Data;
use parquet::{
    basic::{ConvertedType, LogicalType, Repetition, TimeUnit},
    errors::ParquetError,
    record::{Field, reader::TreeBuilder},
    schema::types::{SchemaDescPtr, SchemaDescriptor, Type, TypePtr},
};
use spec::schema::COLUMNS_MAX;
use std::sync::Arc;

/// Prefix of the column name under which pandas stores its row index.
const INDEX: &str = "__index_level_";

/// The unsupported column types, for messages.
const UNREAD: &str = "lists, structures or intervals";
/// Maximum scale and maximum byte length of a decimal. Arrow's decimals have at most 76 digits.
const DIGITS_MAX: usize = 255;

/// Returns whether `bytes` start like a Parquet file. The fifth byte is checked too, because a text could
/// start with `PAR1`.
pub(super) fn is_parquet(bytes: &[u8]) -> bool {
    bytes.starts_with(b"PAR1\x15")
}

/// The Parquet files that make up one table, in order.
#[derive(Default)]
pub(super) struct TableShards {
    files: Vec<ValidatedParquetFile>,
    /// Total size of the files in bytes. `size` is a lower bound on their decoded size.
    packed: u64,
    size: u64,
}

impl TableShards {
    /// Adds the content of a file.
    pub(super) fn add(&mut self, bytes: Vec<u8>) -> Result<(), TableReadError> {
        self.packed += bytes.len() as u64;
        let opened = catch_decoder_panic(|| ValidatedParquetFile::open(Bytes::from(bytes)));
        let file = opened.unwrap_or_else(decoder_panic_error).map_err(broken)?;
        let width = file.metadata().file_metadata().schema_descr().num_columns();
        if width > COLUMNS_MAX {
            return Err(too_wide(width));
        }
        if self.files.first().is_some_and(|first| !names(first).eq(names(&file))) {
            return Err(TableReadError::new(
                "header",
                "has different columns from the first file of its split",
            ));
        }
        let groups = file.metadata().row_groups().iter();
        let stored = groups.map(|group| group.total_byte_size().unsigned_abs()).fold(0, u64::saturating_add);
        // A cell takes two bytes at least.
        let cells = file.rows().saturating_mul(2 * width.max(1) as u64);
        self.size = self.size.saturating_add(stored.max(cells));
        check(self.packed, self.size)?;
        self.files.push(file);
        Ok(())
    }

    /// Converts the table to tab-separated text with a header line.
    pub(super) fn text(
        &self,
        keys: &TableOptions,
        tolerance: ReadTolerance,
    ) -> Result<String, TableReadError> {
        let is_asked_for = |name: &&str| match &keys.label {
            Some(label) => label == name,
            None => label::NAMES.contains(&name.to_lowercase().as_str()),
        };
        if let Some(name) = self.unread().find(is_asked_for) {
            let message = format!("column {name} cannot be predicted, since it holds {UNREAD}: set `label`");
            return Err(TableReadError::new("label", message));
        }
        let read = |lines| {
            catch_decoder_panic(|| self.rows(lines, tolerance))
                .unwrap_or_else(|| decoder_panic_error().map_err(broken))
        };
        SheetTextWriter::read(keys, tolerance, read)?.text()
    }

    /// Note on the columns that are not read, if there are any.
    pub(super) fn note(&self) -> Option<String> {
        let names: Vec<&str> = self.unread().collect();
        (!names.is_empty()).then(|| format!("not read: {} ({UNREAD})", names.join(", ")))
    }

    fn unread(&self) -> impl Iterator<Item = &str> {
        let columns = self.files.iter().take(1).flat_map(columns);
        columns.filter(|column| !is_plain(column)).map(|column| column.name())
    }

    fn rows(
        &self,
        mut lines: SheetTextWriter,
        tolerance: ReadTolerance,
    ) -> Result<SheetTextWriter, TableReadError> {
        for (at, column) in (0..).zip(self.files.iter().take(1).flat_map(read_columns)) {
            lines.put(0, at, &Data::String(column.name().to_owned()));
        }
        let mut numbers = 1..;
        for file in &self.files {
            let plain: Vec<TypePtr> = read_columns(file).cloned().collect();
            let schema = schema_of(plain.clone())?;
            for group in file.groups() {
                let rows = TreeBuilder::new().as_iter(Arc::clone(&schema), &group).map_err(broken)?;
                for (row, number) in rows.zip(&mut numbers) {
                    for ((at, column), (_, field)) in
                        (0..).zip(&plain).zip(row.map_err(broken)?.into_columns())
                    {
                        let cell = match check_digits(&field) {
                            Ok(()) => cell(field, column),
                            Err(_) if tolerance == ReadTolerance::Tolerant => {
                                Data::String("too long".to_owned())
                            }
                            Err(refusal) => return Err(refusal),
                        };
                        lines.put(number, at, &cell);
                    }
                    check(self.packed, lines.bytes())?;
                }
            }
        }
        lines.end();
        Ok(lines)
    }
}

fn columns(file: &ValidatedParquetFile) -> &[TypePtr] {
    file.metadata().file_metadata().schema().get_fields()
}

/// Returns whether a column has at most one scalar value per row.
fn is_plain(column: &Type) -> bool {
    let info = column.get_basic_info();
    column.is_primitive()
        && info.repetition() != Repetition::REPEATED
        && info.converted_type() != ConvertedType::INTERVAL
}

/// Iterates over the scalar columns, except pandas' row index.
fn read_columns(file: &ValidatedParquetFile) -> impl Iterator<Item = &TypePtr> {
    columns(file).iter().filter(|column| is_plain(column) && !column.name().starts_with(INDEX))
}

/// Builds a Parquet schema that selects only these columns.
fn schema_of(columns: Vec<TypePtr>) -> Result<SchemaDescPtr, TableReadError> {
    let root = Type::group_type_builder("schema").with_fields(columns).build().map_err(broken)?;
    Ok(Arc::new(SchemaDescriptor::new(Arc::new(root))))
}

fn names(file: &ValidatedParquetFile) -> impl Iterator<Item = &str> {
    read_columns(file).map(|column| column.name())
}

fn broken(error: ParquetError) -> TableReadError {
    let problem = if let ParquetError::General(problem) = error { problem } else { error.to_string() };
    TableReadError::new("damaged", format!("is not a readable Parquet file: {problem}"))
}

fn check(packed: u64, size: u64) -> Result<(), TableReadError> {
    if size <= LARGEST && !exceeds_decompression_limit(packed, size) {
        return Ok(());
    }
    Err(TableReadError::new("size", "becomes too large when unpacked: save the table as CSV"))
}

/// Rejects a decimal so long that formatting it would be slow.
fn check_digits(field: &Field) -> Result<(), TableReadError> {
    match field {
        Field::Decimal(number) if number.data().len().max(number.scale() as usize) > DIGITS_MAX => {
            Err(TableReadError::new(
                "size",
                format!("has a decimal of more than {DIGITS_MAX} digits: save it as a float"),
            ))
        }
        _ => Ok(()),
    }
}

fn cell(field: Field, column: &TypePtr) -> Data {
    match field {
        Field::Null | Field::Group(_) | Field::ListInternal(_) | Field::MapInternal(_) => Data::Empty,
        Field::Str(text) => Data::String(text),
        Field::Bytes(bytes) => Data::String(text_of(bytes.data())),
        Field::Double(x) => Data::Float(x),
        // Convert through the shortest decimal representation, so that the value matches the same table saved
        // as text.
        Field::Float(x) => Data::Float(x.to_string().parse().unwrap_or(f64::NAN)),
        Field::Decimal(_) | Field::Float16(_) => Data::Float(field.to_string().parse().unwrap_or(f64::NAN)),
        // The `parquet` row reader does not support the nanosecond timestamps that pandas writes.
        Field::Long(time) if has_nanoseconds(column) => cell(Field::TimestampMicros(time / 1_000), column),
        other => Data::DateTimeIso(other.to_string()),
    }
}

/// Converts a binary value to text if it is UTF-8. Any other value is represented by its hash.
fn text_of(bytes: &[u8]) -> String {
    let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains(char::is_control));
    text.map_or_else(|| format!("bytes-{}", &blake3::hash(bytes).to_hex()[..16]), str::to_owned)
}

fn has_nanoseconds(column: &TypePtr) -> bool {
    let kind = column.get_basic_info().logical_type_ref();
    matches!(kind, Some(LogicalType::Timestamp(time)) if time.unit == TimeUnit::NANOS)
}
