//! Reads the pages of a Parquet column. Pages are decompressed within a budget, and checked against their
//! declared sizes and checksums.

use std::{
    io::Read,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use flate2::{Crc, bufread::MultiGzDecoder};
use parquet::{
    basic::{Compression, Encoding},
    column::page::{Page, PageMetadata, PageReader},
    data_type::ByteArray,
    errors::{ParquetError, Result},
    file::metadata::ColumnChunkMetaData,
};

use super::{
    delta::sum_lengths,
    header::{PageHeader, read_header},
    lz4, refusal,
};
use crate::gzip::{max_decompressed_size, too_large};

/// The decoder's maximum overhead per value, in bytes.
pub(super) const VALUE_BYTES: u64 = size_of::<ByteArray>() as u64;
/// Bytes that are charged for each element of a list: its two levels and its value.
const LIST_ELEMENT_BYTES: u64 = 12;
/// Maximum Snappy compression ratio: three bytes can encode 64.
const SNAPPY_RATIO: usize = 22;

/// Increasing read sizes to try when parsing a page header, in bytes. Headers can be large, because some
/// writers include the page's minimum and maximum value.
const HEADER_BYTES: [u64; 3] = [1 << 10, 1 << 17, 1 << 26];

/// Reads a byte range of a file, given its offset and length.
pub(super) type ReadAt = Arc<dyn Fn(u64, usize) -> Result<Bytes> + Send + Sync>;

/// The number of bytes that a file's remaining pages may decompress to.
pub(super) struct DecompressionBudget(AtomicU64);

impl DecompressionBudget {
    /// Creates the budget for a file of `size` bytes.
    pub(super) fn for_file_size(size: u64) -> Self {
        Self(AtomicU64::new(max_decompressed_size(size)))
    }

    fn left(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn spend(&self, bytes: u64) -> Result<()> {
        let spent = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(bytes));
        spent.map(drop).map_err(|_| refusal(too_large()))
    }
}

/// Returns the offset and length of a column chunk. A negative number becomes one beyond any file.
pub(super) fn byte_range(chunk: &ColumnChunkMetaData) -> (u64, u64) {
    // Some writers give the offset 0 for a dictionary that does not exist.
    let start =
        chunk.dictionary_page_offset().filter(|offset| *offset != 0).unwrap_or(chunk.data_page_offset());
    (start as u64, chunk.compressed_size() as u64)
}

/// A validating reader for the pages of one column chunk.
pub(super) struct ValidatingPageReader {
    read: ReadAt,
    /// Byte range of the unread pages.
    unread: Range<u64>,
    compression: Compression,
    /// Largest definition level; 0 if no value may be missing.
    level_max: i16,
    /// Largest repetition level; 0 unless the column holds lists.
    repetition_max: i16,
    /// Number of values not yet covered by a page.
    values_left: u64,
    name: String,
    budget: Arc<DecompressionBudget>,
}

impl ValidatingPageReader {
    /// Starts reading a column chunk that has `rows` rows.
    pub(super) fn new(
        read: ReadAt,
        chunk: &ColumnChunkMetaData,
        rows: u64,
        budget: Arc<DecompressionBudget>,
    ) -> Self {
        let level_max = chunk.column_descr().max_def_level();
        let repetition_max = chunk.column_descr().max_rep_level();
        let (start, length) = byte_range(chunk);
        Self {
            read,
            unread: start..start + length,
            compression: chunk.compression(),
            level_max,
            repetition_max,
            values_left: if repetition_max == 0 { rows } else { chunk.num_values().unsigned_abs() },
            name: chunk.column_path().string(),
            budget,
        }
    }

    fn header(&self) -> Result<PageHeader> {
        for most in HEADER_BYTES {
            let length = most.min(self.unread.end - self.unread.start);
            if let Some(header) = read_header(&(self.read)(self.unread.start, length as usize)?) {
                return Ok(header);
            }
        }
        Err(refusal("the header of a page is damaged"))
    }

    fn read_page(&mut self) -> Result<Page> {
        let PageHeader { mut page, content, unpacked_size, checksum } = self.header()?;
        let start = self.unread.start;
        if start + content.end as u64 > self.unread.end {
            return Err(cut_off());
        }
        self.unread.start += content.end as u64;
        let stored = (self.read)(start + content.start as u64, content.len())?;
        if checksum.is_some_and(|expected| expected != crc32(&stored)) {
            return Err(refusal(format!(
                "a page of column {} fails its checksum: copy or export the file again",
                self.name
            )));
        }
        match &mut page {
            Page::DictionaryPage { buf, num_values, .. } => {
                *buf = self.unpack(stored, 0, unpacked_size)?;
                if *num_values as usize / 8 > buf.len() {
                    return Err(refusal(format!(
                        "a dictionary of {num_values} values in {} bytes",
                        buf.len()
                    )));
                }
                self.budget.spend(u64::from(*num_values) * VALUE_BYTES)?;
            }
            Page::DataPage { buf, num_values, encoding, def_level_encoding, rep_level_encoding, .. } => {
                *buf = self.unpack(stored, 0, unpacked_size)?;
                let repetitions = level_bytes(buf, self.repetition_max, *num_values, *rep_level_encoding);
                let rest = buf.get(repetitions..).ok_or_else(cut_off)?;
                let levels =
                    repetitions + level_bytes(rest, self.level_max, *num_values, *def_level_encoding);
                self.check_values(buf.get(levels..), *num_values, *encoding)?;
            }
            Page::DataPageV2 {
                buf,
                num_values,
                encoding,
                def_levels_byte_len,
                rep_levels_byte_len,
                is_compressed,
                ..
            } => {
                let levels = *def_levels_byte_len as usize + *rep_levels_byte_len as usize;
                *buf = if *is_compressed { self.unpack(stored, levels, unpacked_size)? } else { stored };
                self.check_values(buf.get(levels..), *num_values, *encoding)?;
            }
        }
        Ok(page)
    }

    /// Decompresses a page, copying its first `plain` bytes unchanged. `size` is its declared size afterwards.
    fn unpack(&self, page: Bytes, plain: usize, size: usize) -> Result<Bytes> {
        let (head, packed) = page.split_at_checked(plain).ok_or_else(cut_off)?;
        let mut unpacked = head.to_vec();
        let most = self.budget.left() + 1;
        let length = match self.compression {
            Compression::UNCOMPRESSED => return Ok(page),
            // A page of nulls has only definition levels.
            _ if packed.is_empty() => 0,
            Compression::SNAPPY => {
                let length = snap::raw::decompress_len(packed).map_err(std::io::Error::from)?;
                if length / SNAPPY_RATIO > packed.len() {
                    return Err(cut_off());
                }
                unpacked.resize(plain + length, 0);
                let done = snap::raw::Decoder::new().decompress(packed, &mut unpacked[plain..]);
                done.map_err(std::io::Error::from)?
            }
            Compression::GZIP(_) => MultiGzDecoder::new(packed).take(most).read_to_end(&mut unpacked)?,
            Compression::ZSTD(_) => {
                zstd::Decoder::with_buffer(packed)?.take(most).read_to_end(&mut unpacked)?
            }
            Compression::LZ4 | Compression::LZ4_RAW => {
                let length = size.checked_sub(plain).filter(|length| length / lz4::RATIO <= packed.len());
                let length = length.ok_or_else(cut_off)?;
                unpacked.resize(size, 0);
                lz4::decompress(packed, &mut unpacked[plain..], self.compression == Compression::LZ4)
                    .ok_or_else(|| refusal("an LZ4 page is damaged"))?;
                length
            }
            Compression::LZO | Compression::BROTLI(_) => {
                return Err(refusal(
                    "it is compressed with Brotli or LZO: save it with Snappy, Zstandard, LZ4 or gzip",
                ));
            }
        };
        self.budget.spend(length as u64)?;
        Ok(unpacked.into())
    }

    fn check_values(&mut self, bytes: Option<&[u8]>, values: u32, encoding: Encoding) -> Result<()> {
        let mut bytes = bytes.ok_or_else(cut_off)?;
        let left = self.values_left.checked_sub(values.into());
        self.values_left = left.ok_or_else(|| refusal("a column has more values than the file has rows"))?;
        if self.repetition_max > 0 {
            // One row may hold any number of values, and the decoder reads a row at once.
            self.budget.spend(u64::from(values) * LIST_ELEMENT_BYTES)?;
        }
        if !matches!(encoding, Encoding::DELTA_BYTE_ARRAY | Encoding::DELTA_LENGTH_BYTE_ARRAY) {
            return Ok(());
        }
        self.budget.spend(u64::from(values) * 2 * size_of::<u32>() as u64)?;
        let mut lengths =
            || sum_lengths(&mut bytes, values).ok_or_else(|| refusal("lengths of strings are damaged"));
        if encoding == Encoding::DELTA_BYTE_ARRAY {
            // Charge the prefixes that strings copy from their predecessors.
            self.budget.spend(lengths()?)?;
        }
        lengths().map(drop)
    }
}

/// Returns the size of the levels at the start of `page`, in a version 1 data page. `most` is the largest level.
fn level_bytes(page: &[u8], most: i16, values: u32, encoding: Encoding) -> usize {
    match encoding {
        _ if most == 0 => 0,
        Encoding::RLE => page.first_chunk().map_or(0, |length| u32::from_le_bytes(*length)) as usize + 4,
        _ => (values as usize * (most.ilog2() as usize + 1)).div_ceil(8),
    }
}

fn crc32(bytes: &[u8]) -> u32 {
    let mut crc = Crc::new();
    crc.update(bytes);
    crc.sum()
}

fn cut_off() -> ParquetError {
    refusal("a page is shorter than it claims")
}

impl PageReader for ValidatingPageReader {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        (!self.unread.is_empty()).then(|| self.read_page()).transpose()
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        Err(refusal("pages cannot be skipped"))
    }

    fn at_record_boundary(&mut self) -> Result<bool> {
        // Before the last page, the decoder finds the end of a row from the repetition level of the next value.
        Ok(self.unread.is_empty() || self.values_left == 0)
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.get_next_page().map(drop)
    }
}

impl Iterator for ValidatingPageReader {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parquet::schema::{parser::parse_message_type, types::SchemaDescriptor};

    #[test]
    fn a_chunk_starts_at_its_dictionary_if_it_has_one() {
        let schema =
            SchemaDescriptor::new(Arc::new(parse_message_type("message m { required int32 a; }").unwrap()));
        let start = |dictionary: Option<i64>| {
            let chunk = ColumnChunkMetaData::builder(schema.column(0)).set_data_page_offset(40);
            byte_range(&chunk.set_dictionary_page_offset(dictionary).build().unwrap()).0
        };
        assert_eq!([None, Some(0), Some(4), Some(-1)].map(start), [40, 40, 4, u64::MAX]);
    }
}
