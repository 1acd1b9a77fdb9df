//! Reads untrusted Parquet files.
//!
//! [`ValidatedParquetFile`] checks the sizes that a file declares against its length, and a decoder panic becomes an
//! error. [`ParquetFile`] reads single columns, for image data sets. The low-level readers of `parquet` are
//! enough for images and tables, which avoids the large `arrow` dependency.

mod checked;
mod delta;
mod footer;
mod header;
mod lz4;
mod pages;
mod thrift;

pub(crate) use checked::ValidatedParquetFile;

use std::fs::File;
use std::path::{Path, PathBuf};

use parquet::basic::{ConvertedType, Type};
use parquet::column::reader::{ColumnReader, ColumnReaderImpl};
use parquet::data_type::{ByteArray, DataType};
use parquet::errors::ParquetError;
use parquet::file::reader::RowGroupReader;
use parquet::schema::types::ColumnDescPtr;

use crate::blank::ReadTolerance;
use crate::gzip::{exceeds_decompression_limit, too_large};
use crate::images::MAX_CLASSES;
use crate::{DataError, image_decoding};
use pages::VALUE_BYTES;

/// Number of records requested per call to the column reader.
const CHUNK: usize = 1024;

fn refusal(problem: impl Into<String>) -> ParquetError {
    ParquetError::General(problem.into())
}

/// Returns the error that replaces a decoder panic.
pub(crate) fn decoder_panic_error<T>() -> Result<T, ParquetError> {
    Err(refusal("the Parquet decoder failed unexpectedly"))
}

/// An open Parquet file from which image and label columns are read.
pub(crate) struct ParquetFile {
    path: PathBuf,
    reader: ValidatedParquetFile,
    tolerance: ReadTolerance,
}

impl ParquetFile {
    pub(crate) fn open(path: &Path) -> Result<Self, DataError> {
        let file = File::open(path).map_err(DataError::read(path))?;
        let opened = image_decoding::catch_decoder_panic(|| ValidatedParquetFile::open(file))
            .unwrap_or_else(decoder_panic_error);
        let reader = opened.map_err(|e| DataError::malformed(path, e.to_string(), "a Parquet file"))?;
        Ok(Self { path: path.to_owned(), reader, tolerance: ReadTolerance::Strict })
    }

    fn broken(&self, error: &ParquetError) -> DataError {
        DataError::malformed(&self.path, error.to_string(), "a valid Parquet file")
    }

    /// Checks the decoded size against the decompression limit. A few bytes in the file can encode any number
    /// of equal values.
    fn check_decoded_size(&self, bytes: u64) -> Result<(), DataError> {
        if exceeds_decompression_limit(self.reader.size(), bytes) {
            Err(self.broken(&refusal(too_large())))
        } else {
            Ok(())
        }
    }

    /// Checks that a fully read column has as many values as the footer declares.
    fn check_count(&self, found: usize) -> Result<(), DataError> {
        let declared = self.reader.metadata().file_metadata().num_rows();
        if i64::try_from(found) == Ok(declared) {
            return Ok(());
        }
        Err(DataError::malformed(
            &self.path,
            format!("a column of {found} values"),
            format!("{declared} rows"),
        ))
    }

    /// Finds the index of the leaf column that has one of `paths` and one of `types`.
    pub(crate) fn column(&self, paths: &[String], types: &[Type]) -> Result<usize, DataError> {
        let columns = self.reader.metadata().file_metadata().schema_descr().columns();
        let suits = |path: &String| {
            columns.iter().position(|column| {
                let typed = types.contains(&column.physical_type()) && column.max_rep_level() == 0;
                typed && column.path().string() == *path
            })
        };
        paths.iter().find_map(suits).ok_or_else(|| {
            let found: Vec<String> =
                columns.iter().map(|c| format!("{} ({})", c.path().string(), c.physical_type())).collect();
            let types: Vec<String> = types.iter().map(Type::to_string).collect();
            let expected = format!("a column {} of type {}", paths.join(" or "), types.join(" or "));
            DataError::malformed(&self.path, format!("columns {}", found.join(", ")), expected)
        })
    }

    /// Returns whether any column holds binary data that is not text, as an image column does.
    pub(crate) fn has_binary_column(&self) -> bool {
        let columns = self.reader.metadata().file_metadata().schema_descr().columns();
        let is_bytes = |column: &ColumnDescPtr| {
            column.physical_type() == Type::BYTE_ARRAY && column.converted_type() == ConvertedType::NONE
        };
        columns.iter().any(is_bytes)
    }

    /// Returns the class names of a label column from the Hugging Face metadata.
    pub(crate) fn class_names(&self, column: usize) -> Option<Vec<String>> {
        let column = self.reader.metadata().file_metadata().schema_descr().column(column);
        self.reader.class_names().into_iter().find(|(name, _)| name == column.name()).map(|(_, names)| names)
    }

    /// Sets how nulls and invalid labels are read. If tolerant, they become empty images and blank labels.
    pub(crate) fn with_tolerance(self, tolerance: ReadTolerance) -> Self {
        Self { tolerance, ..self }
    }

    /// Reads up to `most` values of a binary column.
    pub(crate) fn bytes(&self, column: usize, most: usize) -> Result<Vec<ByteArray>, DataError> {
        let mut values = Vec::new();
        for group in self.reader.groups() {
            if values.len() < most
                && let ColumnReader::ByteArrayColumnReader(reader) = self.chunk(&group, column)?
            {
                self.drain(reader, most, &ByteArray::from(Vec::new()), &mut values)?;
            }
        }
        self.check_decoded_size(values.iter().map(|value| value.len() as u64).sum())?;
        if most == usize::MAX {
            self.check_count(values.len())?;
        }
        Ok(values)
    }

    pub(crate) fn labels(&self, column: usize) -> Result<Vec<u32>, DataError> {
        let mut labels: Vec<i64> = Vec::new();
        for group in self.reader.groups() {
            match self.chunk(&group, column)? {
                ColumnReader::Int64ColumnReader(reader) => {
                    self.drain(reader, usize::MAX, &-1, &mut labels)?;
                }
                ColumnReader::Int32ColumnReader(reader) => {
                    let mut narrow = Vec::new();
                    self.drain(reader, usize::MAX, &-1, &mut narrow)?;
                    labels.extend(narrow.into_iter().map(i64::from));
                }
                _ => {}
            }
        }
        self.check_count(labels.len())?;
        let check = |(row, label): (usize, i64)| {
            let valid = u32::try_from(label).ok().filter(|&l| (l as usize) < MAX_CLASSES);
            self.tolerance.class(valid, || {
                let expected = format!("a label from 0 to {}", MAX_CLASSES - 1);
                DataError::malformed(&self.path, format!("row {row}: label {label}"), expected)
            })
        };
        labels.into_iter().enumerate().map(check).collect()
    }

    fn chunk(&self, group: &dyn RowGroupReader, column: usize) -> Result<ColumnReader, DataError> {
        self.check_decoded_size(self.reader.rows().saturating_mul(VALUE_BYTES))?;
        let open = || group.get_column_reader(column);
        image_decoding::catch_decoder_panic(open)
            .unwrap_or_else(decoder_panic_error)
            .map_err(|e| self.broken(&e))
    }

    /// Appends the values of one column chunk until `values` has `most` entries. A null is an error in strict
    /// mode, and becomes `null` in tolerant mode.
    fn drain<T: DataType>(
        &self,
        mut reader: ColumnReaderImpl<T>,
        most: usize,
        null: &T::T,
        values: &mut Vec<T::T>,
    ) -> Result<(), DataError> {
        while values.len() < most {
            let wanted = CHUNK.min(most - values.len());
            let mut levels = Vec::new();
            let read = || reader.read_records(wanted, Some(&mut levels), None, values);
            let outcome = image_decoding::catch_decoder_panic(read).unwrap_or_else(decoder_panic_error);
            let (records, present, _) = outcome.map_err(|e| self.broken(&e))?;
            if records == 0 {
                break;
            }
            if present != records && self.tolerance == ReadTolerance::Tolerant {
                let mut read = values.split_off(values.len() - present).into_iter();
                // Rows with a value have the highest definition level.
                let defined = levels.iter().max().filter(|_| present > 0);
                let value = |level| if Some(level) == defined { read.next() } else { None };
                values.extend(levels.iter().map(value).map(|value| value.unwrap_or_else(|| null.clone())));
            } else if present != records {
                let problem = format!("a null among the {records} rows before value {}", values.len());
                return Err(DataError::malformed(&self.path, problem, "an image and a label in each row"));
            }
        }
        Ok(())
    }
}
