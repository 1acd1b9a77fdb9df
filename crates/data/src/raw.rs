//! Reads text and images without a schema, for models that have their own tokenizer or image preprocessing.

use crate::{DataError, table};
use std::path::Path;

pub use crate::folder::raw::{ImageFiles, ImageSelection, find_images};
pub use crate::image_decoding::raw::ResizeFilter;
pub use crate::table::discovery::record_listing::{detect_records, holds_json, is_table_file};
pub use crate::table::loading::raw::{LABEL_COLUMNS, RawRow, RawTable, TEXT_COLUMNS};
pub use crate::table::loading::record_file::{
    ColumnAccess, RawRecord, RecordFault, RecordFile, RecordPosition, RecordVisitor,
};

/// Reads a file, and decompresses it if it is gzipped.
///
/// # Errors
/// Fails if the file cannot be read, is damaged, or is larger than 4 GiB.
pub fn read_bytes(path: &Path) -> Result<Vec<u8>, DataError> {
    table::loading::raw::read_decompressed(path)
}

/// Decodes the contents of the text file `path`, detecting the encoding unless it is named. Also returns a note if
/// the encoding was guessed.
///
/// # Errors
/// Fails if the bytes are not text in that encoding.
pub fn decode_text(
    path: &Path,
    bytes: Vec<u8>,
    encoding: Option<&str>,
) -> Result<(String, Option<String>), DataError> {
    table::decode(bytes, encoding).map_err(DataError::table(path))
}

/// Decodes text like [`decode_text`], but replaces invalid bytes and guesses nothing from the contents. Text without a
/// named encoding or a byte order mark is read as UTF-8.
///
/// # Errors
/// Fails if the encoding is unknown.
pub fn decode_text_lossy(path: &Path, bytes: &[u8], encoding: Option<&str>) -> Result<String, DataError> {
    table::loading::raw::decode_lossy(bytes, encoding).map_err(DataError::table(path))
}
