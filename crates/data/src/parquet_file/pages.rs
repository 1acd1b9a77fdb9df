//! Reads the pages of a non-repeated Parquet column. Pages are decompressed within a budget and checked
//! against their declared sizes.

use std::{
    io::Read,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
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
    refusal,
};
use crate::gzip::{max_decompressed_size, too_large};

/// The decoder's maximum overhead per value, in bytes.
pub(super) const VALUE_BYTES: u64 = size_of::<ByteArray>() as u64;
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
        let spent = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(bytes));
        spent.map(drop).map_err(|_| refusal(too_large()))
    }
}

/// A validating reader for the pages of one column chunk.
pub(super) struct ValidatingPageReader {
    read: ReadAt,
    /// Byte range of the unread pages.
    unread: Range<u64>,
    compression: Compression,
    /// Largest definition level; 0 if no value may be missing.
    level_max: i16,
    /// Number of rows not yet covered by a page.
    rows_left: u64,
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
        let (start, length) = chunk.byte_range();
        Self {
            read,
            unread: start..start + length,
            compression: chunk.compression(),
            level_max,
            rows_left: rows,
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
        let PageHeader { mut page, content } = self.header()?;
        let start = self.unread.start;
        if start + content.end as u64 > self.unread.end {
            return Err(cut_off());
        }
        self.unread.start += content.end as u64;
        let stored = (self.read)(start + content.start as u64, content.len())?;
        match &mut page {
            Page::DictionaryPage { buf, num_values, .. } => {
                *buf = self.unpack(stored, 0)?;
                if *num_values as usize / 8 > buf.len() {
                    return Err(refusal(format!(
                        "a dictionary of {num_values} values in {} bytes",
                        buf.len()
                    )));
                }
                self.budget.spend(u64::from(*num_values) * VALUE_BYTES)?;
            }
            Page::DataPage { buf, num_values, encoding, def_level_encoding, .. } => {
                *buf = self.unpack(stored, 0)?;
                let levels = self.level_bytes(buf, *num_values, *def_level_encoding);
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
                *buf = if *is_compressed { self.unpack(stored, levels)? } else { stored };
                self.check_values(buf.get(levels..), *num_values, *encoding)?;
            }
        }
        Ok(page)
    }

    /// Decompresses a page, copying its first `plain` bytes unchanged.
    fn unpack(&self, page: Bytes, plain: usize) -> Result<Bytes> {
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
            Compression::LZO | Compression::BROTLI(_) | Compression::LZ4 | Compression::LZ4_RAW => {
                return Err(refusal(
                    "it is compressed with LZ4, Brotli or LZO: save it with Snappy, Zstandard or gzip",
                ));
            }
        };
        self.budget.spend(length as u64)?;
        Ok(unpacked.into())
    }

    /// Returns the size of the definition levels that precede the values in a version 1 data page.
    fn level_bytes(&self, page: &[u8], values: u32, encoding: Encoding) -> usize {
        match encoding {
            _ if self.level_max == 0 => 0,
            Encoding::RLE => page.first_chunk().map_or(0, |length| u32::from_le_bytes(*length)) as usize + 4,
            _ => (values as usize * (self.level_max.ilog2() as usize + 1)).div_ceil(8),
        }
    }

    fn check_values(&mut self, bytes: Option<&[u8]>, values: u32, encoding: Encoding) -> Result<()> {
        let mut bytes = bytes.ok_or_else(cut_off)?;
        let left = self.rows_left.checked_sub(values.into());
        self.rows_left = left.ok_or_else(|| refusal("a column has more values than the file has rows"))?;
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

fn cut_off() -> ParquetError {
    refusal("a page is shorter than it claims")
}

impl PageReader for ValidatingPageReader {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        (!self.unread.is_empty()).then(|| self.read_page()).transpose()
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        Err(refusal("columns of lists are not read"))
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
