//! Validates a Parquet file's footer and pages before the `parquet` crate decodes them.
//!
//! That crate allocates whatever sizes a file declares, so a few kilobytes could cost gigabytes of memory.
//! Here, one pass over a file has the same decompression limit as a gzip file of equal size.

use std::sync::Arc;

use parquet::{
    bloom_filter::Sbbf,
    column::page::PageReader,
    errors::Result,
    file::{
        metadata::{ParquetMetaData, ParquetMetaDataReader, RowGroupMetaData},
        reader::{ChunkReader, RowGroupReader},
    },
    record::reader::RowIter,
    schema::types::Type,
};

use super::{
    footer,
    pages::{DecompressionBudget, ReadAt, ValidatingPageReader, byte_range},
    refusal,
};

/// Number of bytes after the footer: its length and the magic `PAR1`.
const TAIL: u64 = 8;

/// A Parquet file whose footer has been validated.
pub(crate) struct ValidatedParquetFile {
    read: ReadAt,
    size: u64,
    metadata: ParquetMetaData,
}

impl ValidatedParquetFile {
    /// Reads the footer.
    pub(crate) fn open(source: impl ChunkReader + 'static) -> Result<Self> {
        let size = source.len();
        let read: ReadAt = Arc::new(move |start, length| source.get_bytes(start, length));
        let metadata = read_footer(&read, size)?;
        check_extents(&metadata, size)?;
        Ok(Self { read, size, metadata })
    }

    pub(crate) fn metadata(&self) -> &ParquetMetaData {
        &self.metadata
    }

    /// Returns each column that Hugging Face's metadata declares as a `ClassLabel` or a list of them, with its classes.
    pub(crate) fn class_names(&self) -> Vec<(String, Vec<String>)> {
        let mut pairs = self.metadata.file_metadata().key_value_metadata().into_iter().flatten();
        let text = pairs.find(|pair| pair.key == "huggingface").and_then(|pair| pair.value.as_deref());
        let embedded: serde_json::Value =
            text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let classes = |(column, feature): (&String, &serde_json::Value)| {
            let names =
                ["/names", "/feature/names", "/0/names"].iter().find_map(|path| feature.pointer(path))?;
            Some((column.clone(), serde_json::from_value(names.clone()).ok()?))
        };
        embedded["info"]["features"].as_object().into_iter().flatten().filter_map(classes).collect()
    }

    /// Returns the file size in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Returns the total number of rows that the row groups declare.
    pub(crate) fn rows(&self) -> u64 {
        self.metadata.row_groups().iter().map(|group| group.num_rows() as u64).fold(0, u64::saturating_add)
    }

    /// Iterates over the row groups, which share one decompression budget.
    pub(crate) fn groups(&self) -> impl Iterator<Item = ValidatedRowGroup<'_>> {
        let budget = Arc::new(DecompressionBudget::for_file_size(self.size));
        self.metadata.row_groups().iter().map(move |metadata| ValidatedRowGroup {
            read: &self.read,
            metadata,
            budget: Arc::clone(&budget),
        })
    }
}

fn read_footer(read: &ReadAt, size: u64) -> Result<ParquetMetaData> {
    let missing = || refusal("the footer is missing or cut off");
    let end = size.checked_sub(TAIL).ok_or_else(missing)?;
    let length = match read(end, TAIL as usize)?[..] {
        [a, b, c, d, b'P', b'A', b'R', b'1'] => u32::from_le_bytes([a, b, c, d]),
        [.., b'P', b'A', b'R', b'E'] => return Err(refusal("it is encrypted")),
        _ => return Err(missing()),
    };
    let bytes = read(end.checked_sub(length.into()).ok_or_else(missing)?, length as usize)?;
    footer::check(&bytes).ok_or_else(|| refusal("the footer is damaged"))?;
    ParquetMetaDataReader::decode_metadata(&bytes)
}

/// Checks that each column chunk lies inside the file, and that their total size does not exceed it.
fn check_extents(metadata: &ParquetMetaData, size: u64) -> Result<()> {
    let mut stored = 0;
    for group in metadata.row_groups() {
        if group.num_rows() < 0 {
            return Err(refusal(format!("a group of {} rows", group.num_rows())));
        }
        for chunk in group.columns() {
            let (start, length) = byte_range(chunk);
            stored = length.saturating_add(stored);
            if start.saturating_add(length).max(stored) > size {
                return Err(refusal(format!(
                    "column {} lies outside the file",
                    chunk.column_path().string()
                )));
            }
        }
    }
    Ok(())
}

/// A row group whose pages are read through [`ValidatingPageReader`].
pub(crate) struct ValidatedRowGroup<'a> {
    read: &'a ReadAt,
    metadata: &'a RowGroupMetaData,
    budget: Arc<DecompressionBudget>,
}

impl ValidatedRowGroup<'_> {
    /// Returns the number of rows that the group declares.
    pub(crate) fn rows(&self) -> u64 {
        self.metadata.num_rows() as u64
    }
}

impl RowGroupReader for ValidatedRowGroup<'_> {
    fn metadata(&self) -> &RowGroupMetaData {
        self.metadata
    }

    fn num_columns(&self) -> usize {
        self.metadata.num_columns()
    }

    fn get_column_page_reader(&self, column: usize) -> Result<Box<dyn PageReader>> {
        let chunk = self.metadata.column(column);
        let rows = self.metadata.num_rows() as u64;
        Ok(Box::new(ValidatingPageReader::new(Arc::clone(self.read), chunk, rows, Arc::clone(&self.budget))))
    }

    fn get_column_bloom_filter(&self, _column: usize) -> Option<&Sbbf> {
        None
    }

    fn get_row_iter(&self, projection: Option<Type>) -> Result<RowIter<'_>> {
        RowIter::from_row_group(projection, self)
    }
}
