//! Recognises a table's format by its first bytes, and passes the file to the reader of that format.

use super::{archive, converted::ConvertedTable, decoding, json, numpy, parquet, workbook};
use crate::{
    database::snapshot_head,
    foreign_formats::ForeignFormat,
    table::{TableOptions, TableReadError, request::ReadRequest},
};
use std::path::Path;

/// The format of a file, after gzip is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TableFormat {
    /// Delimited text, or anything that is not recognised.
    Text,
    Json,
    Parquet,
    /// A workbook, a NumPy `.npz` file or a zipped table.
    Zip,
    /// A workbook in an OLE container (`.xls`).
    Ole,
    /// A single NumPy array (`.npy`).
    Array,
    /// The stored result of a database query.
    Snapshot,
    Foreign(&'static ForeignFormat),
}

impl TableFormat {
    /// Recognises the format from the start of a file.
    pub(crate) fn from_head(head: &[u8]) -> Self {
        match head {
            // The fifth byte is checked too, because a text could start with `PAR1`.
            [b'P', b'A', b'R', b'1', 0x15, ..] => Self::Parquet,
            [b'P', b'K', 3, 4, ..] => Self::Zip,
            [0xd0, 0xcf, 0x11, 0xe0, ..] => Self::Ole,
            _ if head.starts_with(numpy::MAGIC) => Self::Array,
            _ if snapshot_head(head).is_some() => Self::Snapshot,
            _ if json::is_json(head) => Self::Json,
            _ => ForeignFormat::from_content(head).map_or(Self::Text, Self::Foreign),
        }
    }
}

/// Returns an upper bound on the rows of a file that must be unpacked or converted, and the size of its text in
/// bytes. Both splits of a `.npz` file count.
pub(crate) fn measure_converted(path: &Path, keys: &TableOptions) -> Option<(u64, u64)> {
    // Reading the table reports damaged options, as it does a damaged file.
    let measure = |held_out: bool| {
        let request = ReadRequest { held_out, ..ReadRequest::strict(keys, None) };
        let text = match TableContent::read(decoding::read_whole(path).ok()?, request).ok()? {
            TableContent::Text(bytes) => bytes,
            TableContent::Converted(table) => table.text.into_bytes(),
        };
        let [feeds, returns] = b"\n\r".map(|end| memchr::memchr_iter(end, &text).count());
        Some((feeds.max(returns) as u64, text.len() as u64))
    };
    let (rows, text) = measure(false)?;
    let (test_rows, test_text) = if numpy::has_test_arrays(path) { measure(true)? } else { (0, 0) };
    Some((rows + test_rows, text + test_text))
}

/// The content of a table file.
pub(in crate::table) enum TableContent {
    /// Delimited text that is not yet decoded.
    Text(Vec<u8>),
    Converted(ConvertedTable),
}

impl TableContent {
    /// Unpacks a file, and converts it to text if it has another format.
    pub(in crate::table) fn read(bytes: Vec<u8>, request: ReadRequest<'_>) -> Result<Self, TableReadError> {
        let packed = bytes.len() as u64;
        let mut bytes = decoding::decompress(bytes)?;
        if TableFormat::from_head(&bytes) == TableFormat::Zip
            && let Some(member) = archive::extract_table(&bytes, packed, request.keys)?
        {
            bytes = member;
        }
        let converted = match TableFormat::from_head(&bytes) {
            TableFormat::Text => return Ok(Self::Text(bytes)),
            TableFormat::Snapshot => {
                let (length, texts) = snapshot_head(&bytes).unwrap_or_default();
                bytes.drain(..length);
                let text = String::from_utf8(bytes)
                    .map_err(|error| TableReadError::new("damaged", error.to_string()))?;
                Ok(ConvertedTable { text, texts, is_exact: true, ..ConvertedTable::default() })
            }
            TableFormat::Json => json::convert(bytes, packed, request),
            TableFormat::Parquet => parquet::convert(bytes, request),
            TableFormat::Array => numpy::convert_array(bytes, packed, request),
            TableFormat::Zip if archive::holds_arrays(&bytes) => {
                numpy::convert_archive(&bytes, packed, request)
            }
            TableFormat::Zip | TableFormat::Ole => workbook::convert(&bytes, request),
            TableFormat::Foreign(format) => Err(TableReadError::unsupported_format(format.refusal())),
        };
        converted.map(Self::Converted)
    }
}
