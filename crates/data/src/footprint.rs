//! Estimates the memory that a source needs for a run, without loading it.
//!
//! A run file can make data much larger than its files, because categories are one-hot encoded and images can
//! be scaled to any size. Counts and file sizes are rounded up, so that a decision based on the estimate
//! reveals only the approximate size of the data. If the worker adds differential privacy noise, the estimate
//! does not otherwise depend on the content of any cell or image.

use crate::{
    DataError, DataInfo, DataSource, FileInventory, TableOptions, folder,
    gzip::LimitedGzipReader,
    image_decoding::{self, DecodeFormat, EncodedImages},
    inventory::has_extension,
    parquet_file::ValidatedParquetFile,
    size_limits,
    table::TableFormat,
};
use parquet::file::metadata::RowGroupMetaData;
use spec::{
    DataSpec, ImageFit, RunSpec,
    schema::{Schema, SchemaContent},
};
use std::{
    borrow::Cow,
    collections::BTreeSet,
    fs::File,
    io::{BufRead, BufReader, Read},
    path::{Path, PathBuf},
};

/// Number of significant bits kept when a count is rounded up. Rounding adds at most an eighth.
const PRECISION: u32 = 4;
/// Bytes per record in addition to its inputs: label, client and index in a partition.
const RECORD: u64 = 32;
/// Additional bytes per record with a `person` column: its hash, and the lists that group the rows by person.
const PERSON: u64 = 96;
/// Bytes per row in addition to its text, while a table is parsed.
const PARSED_ROW: u64 = 24;
/// Bytes per distinct non-numeric cell, such as an identifier, while a table is parsed.
const PARSED_WORD: u64 = 160;
/// Bytes of text that each thread buffers while a table is parsed.
const TEXT_IN_FLIGHT: u64 = 8 << 20;
/// Bytes of an image's path and other bookkeeping while a folder is read.
const LISTED_IMAGE: u64 = 256;
/// Bytes of a Parquet cell once it is written as text.
const PARQUET_CELL: u64 = 12;
/// Ratio by which a workbook is assumed to be compressed.
const WORKBOOK_RATIO: u64 = 8;
/// Images of a folder whose size is read.
const SAMPLED_IMAGES: usize = 8;
/// Channels, height and width of the images in CelebA, the only LEAF data set with image files.
const CELEBA: [u64; 3] = [3, 218, 178];
/// Channels, height and width assumed for images whose actual size is not read.
const TYPICAL_IMAGE: [u64; 3] = [3, 1_536, 2_048];
/// Bytes of a file that are read at a time.
const BLOCK: usize = 1 << 16;
/// Length of the table prefix whose last block is used to estimate the fraction of non-numeric cells. The
/// first block is not used alone, because it may hold only the header.
const SAMPLED_TEXT: u64 = 4 * BLOCK as u64;
const GZIP: &[u8] = b"\x1f\x8b";

/// Estimated memory of both splits of a source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryFootprint {
    /// Upper bound on the number of records; 0 if the format does not reveal it before it is loaded.
    pub records: u64,
    /// Bytes that the loaded data occupy.
    pub stored: u64,
    /// Additional bytes that are needed while the data are loaded.
    pub loading: u64,
}

impl MemoryFootprint {
    /// Estimates the memory that `source` needs for the run `spec`. `inventory` lists its files. An
    /// unreadable file counts as empty, because loading reports that error later.
    pub fn new(source: &DataSource, inventory: &FileInventory, spec: &RunSpec) -> Self {
        let run = &spec.data;
        let files = inventory.files.as_slice();
        match source {
            DataSource::Table(table) => tables(source, files, &table.keys, spec),
            DataSource::Csv { .. } => tables(source, files, &TableOptions::default(), spec),
            DataSource::Text { .. } => {
                let bytes = total_size(files);
                let records = bytes / run.sequence.max(1) as u64;
                Self { records, stored: 2 * bytes + records * RECORD, loading: 4 * bytes }
            }
            DataSource::Folder { size, .. } => {
                let paths = files.iter().map(|(path, _)| path.as_path());
                let paths: Vec<&Path> = paths.filter(|path| has_extension(path, &folder::ENDINGS)).collect();
                let run = DataSpec { size: run.size.or(*size), ..run.clone() };
                let is_sampled = !spec.charges_workers() || requested_shape(&run).is_none();
                images(
                    paths.len() as u64,
                    if is_sampled { sampled_shape(&paths) } else { TYPICAL_IMAGE },
                    &run,
                )
            }
            DataSource::Parquet(_) => parquet_images(source, files, run),
            DataSource::Leaf { .. } => leaf(files, run),
            DataSource::Digits { train, test, .. } => {
                let records = (*train as u64).saturating_add(*test as u64);
                Self { records, stored: records.saturating_mul(28 * 28 + RECORD), loading: 0 }
            }
            // Formats that store raw pixels, which a run file cannot enlarge.
            _ => {
                let bytes = round_up(files.iter().map(|(path, size)| unpacked_size(path, *size)).sum());
                Self { records: 0, stored: bytes, loading: bytes }
            }
        }
    }
}

/// Rounds up to [`PRECISION`] significant bits.
fn round_up(count: u64) -> u64 {
    let dropped = count.bit_width().saturating_sub(PRECISION);
    count.div_ceil(1 << dropped).saturating_mul(1 << dropped)
}

fn total_size(files: &[(PathBuf, u64)]) -> u64 {
    round_up(files.iter().map(|(_, size)| size).sum())
}

/// Opens a file, decompressing it if it is gzipped. The returned flag is true for a gzip file.
fn open(path: &Path) -> Option<(Box<dyn BufRead>, bool)> {
    // Reading a pipe would consume it.
    let mut file = BufReader::with_capacity(BLOCK, File::open(path.is_file().then_some(path)?).ok()?);
    if file.fill_buf().ok()?.starts_with(GZIP) {
        return Some((Box::new(BufReader::with_capacity(BLOCK, LimitedGzipReader::streaming(file))), true));
    }
    Some((Box::new(file), false))
}

fn unpacked_size(path: &Path, size: u64) -> u64 {
    match open(path) {
        Some((mut content, true)) => std::io::copy(&mut content, &mut std::io::sink()).unwrap_or(size),
        _ => size,
    }
}

/// Rows and cells of a Parquet file, from its footer. Each element of a list is a cell.
fn parquet_shape(path: &Path) -> Option<(u64, u64)> {
    let file = File::open(path).ok()?;
    let file = image_decoding::catch_decoder_panic(|| ValidatedParquetFile::open(file))?.ok()?;
    let chunks = file.metadata().row_groups().iter().flat_map(RowGroupMetaData::columns);
    Some((file.rows(), chunks.map(|chunk| chunk.num_values().unsigned_abs()).fold(0, u64::saturating_add)))
}

/// Size of one file of a table.
#[derive(Debug, Default)]
struct TableSize {
    /// Upper bound on the number of rows.
    rows: u64,
    /// Bytes of the table as text.
    text: u64,
    /// Distinct cells that are not numbers.
    words: u64,
    /// Whether all of the text is held in memory while it is parsed.
    is_read_whole: bool,
}

impl TableSize {
    fn read(path: &Path, size: u64, keys: &TableOptions) -> Option<Self> {
        let (mut content, is_compressed) = open(path)?;
        let format = TableFormat::from_head(content.fill_buf().ok()?);
        if format == TableFormat::Parquet && !is_compressed {
            let (rows, cells) = parquet_shape(path)?;
            let text = cells.saturating_mul(PARQUET_CELL).max(size);
            return Some(Self { rows, text, words: rows, is_read_whole: true });
        }
        if !matches!(format, TableFormat::Text | TableFormat::Json | TableFormat::Snapshot) {
            let (rows, text) = crate::table::measure_converted(path, keys)?;
            return Some(Self {
                rows,
                text: text.max(size * WORKBOOK_RATIO),
                words: rows,
                is_read_whole: true,
            });
        }
        let is_json = format == TableFormat::Json;
        let mut table = Self { is_read_whole: is_json, ..Self::default() };
        let mut line_ends = [0; 2];
        let mut words_per_byte = 0.0;
        while let Some(block) = content.fill_buf().ok().filter(|block| !block.is_empty()) {
            for (count, end) in line_ends.iter_mut().zip(if is_json { *b"\n{" } else { *b"\n\r" }) {
                *count += memchr::memchr_iter(end, block).count() as u64;
            }
            if table.text < SAMPLED_TEXT && (table.text == 0 || block.len() >= BLOCK / 2) {
                words_per_byte = count_words(block) as f64 / block.len() as f64;
            }
            table.is_read_whole |= !is_utf8(block);
            let length = block.len();
            table.text += length as u64;
            content.consume(length);
        }
        table.rows = line_ends[0].max(line_ends[1]) + 1;
        table.words = (words_per_byte * table.text as f64) as u64;
        Some(table)
    }
}

/// Counts the distinct non-numeric cells in a block of a table. The first line is skipped, because it is a
/// header or incomplete.
fn count_words(block: &[u8]) -> usize {
    let rows = &block[memchr::memchr(b'\n', block).unwrap_or(0)..];
    let cells = rows.split(|byte| b",;\t|\r\n\"".contains(byte));
    cells
        .filter(|cell| fast_float2::parse::<f64, _>(cell.trim_ascii()).is_err())
        .collect::<BTreeSet<_>>()
        .len()
}

/// Returns whether a block is valid UTF-8, ignoring characters cut off at either end.
fn is_utf8(block: &[u8]) -> bool {
    let cut = block.iter().take(3).take_while(|byte| **byte & 0xc0 == 0x80).count();
    std::str::from_utf8(&block[cut..]).err().is_none_or(|error| error.error_len().is_none())
}

fn tables(
    source: &DataSource,
    files: &[(PathBuf, u64)],
    keys: &TableOptions,
    spec: &RunSpec,
) -> MemoryFootprint {
    let is_tolerant = spec.charges_workers();
    let sizes: Vec<TableSize> =
        files.iter().filter_map(|(path, size)| TableSize::read(path, *size, keys)).collect();
    let total =
        |part: &dyn Fn(&TableSize) -> u64| round_up(sizes.iter().map(part).fold(0, u64::saturating_add));
    let records = total(&|size| size.rows);
    let text = total(&|size| size.text);
    let cells = total(&|size| {
        // The tolerant reader holds the whole text, possibly in two encodings, but does not intern cell
        // values.
        if is_tolerant {
            return size.text.saturating_mul(3);
        }
        let copies = if size.is_read_whole { 3 } else { 1 };
        size.text.saturating_mul(copies).saturating_add(size.words.saturating_mul(PARSED_WORD))
    });
    // Cells are held as 64-bit numbers until they are compressed.
    let parsed = cells.saturating_add(4 * text.min(TEXT_IN_FLIGHT * rayon::current_num_threads() as u64));
    let inputs = match (spec.data.schema.as_ref().map(Schema::content), source) {
        (Some(SchemaContent::Table(schema)), _) => records.saturating_mul(4 * schema.dimension() as u64),
        // A cell has at least two characters and becomes four bytes.
        (None, DataSource::Csv { .. }) => text.saturating_mul(2),
        // Without a schema, a table is only described.
        _ => 0,
    };
    // The inputs of several parts, or tolerantly read rows, are appended to a vector that grows by doubling.
    let appended = if is_tolerant || source.paths().iter().any(|path| path.is_dir()) { inputs } else { 0 };
    let record = RECORD + keys.person_column().map_or(0, |_| PERSON);
    MemoryFootprint {
        records,
        stored: inputs.saturating_add(records.saturating_mul(record)),
        loading: parsed.saturating_add(records.saturating_mul(PARSED_ROW)).saturating_add(appended),
    }
}

/// One image file, for reading its size.
struct ImageFile<'a>(&'a Path);

impl EncodedImages for ImageFile<'_> {
    fn len(&self) -> usize {
        1
    }

    fn bytes(&self, _index: usize) -> Result<Cow<'_, [u8]>, DataError> {
        size_limits::read_whole(self.0, size_limits::IMAGE).map(Cow::Owned)
    }

    fn error_at(&self, _index: usize, problem: String, expected: String) -> DataError {
        DataError::malformed(self.0, problem, expected)
    }
}

/// Returns the maximum channels, height and width over a small sample of the images.
fn sampled_shape(paths: &[&Path]) -> [u64; 3] {
    let sampled = paths.iter().step_by(paths.len().div_ceil(SAMPLED_IMAGES).max(1));
    let frames = sampled.filter_map(|path| {
        DecodeFormat::from_images(&ImageFile(path), None, ImageFit::default(), Some(8)).ok()
    });
    frames.fold([1; 3], |most, frame| {
        let shape = [frame.shape.channels, frame.shape.height, frame.shape.width];
        std::array::from_fn(|axis| most[axis].max(shape[axis] as u64))
    })
}

/// Returns the channels, height, width and resize mode that a run requests, or `None` if images keep their
/// size.
fn requested_shape(run: &DataSpec) -> Option<([u64; 3], ImageFit)> {
    if let Some(SchemaContent::Images(schema)) = run.schema.as_ref().map(Schema::content) {
        return Some((
            [schema.channels, schema.height, schema.width].map(|extent| extent as u64),
            schema.fit,
        ));
    }
    let (height, width) = run.size?.rows_and_columns();
    // Assume colour, because a single colour image converts the whole set to colour.
    Some(([3, height as u64, width as u64], run.fit.unwrap_or_default()))
}

/// Estimates the memory for `count` encoded images whose channels, height and width are `original`.
fn images(count: u64, original: [u64; 3], run: &DataSpec) -> MemoryFootprint {
    let records = round_up(count);
    let (shape, fit) = requested_shape(run).unwrap_or((original, ImageFit::default()));
    let [_, height, width] = shape.map(|extent| extent as f64);
    let [_, original_height, original_width] = original.map(|extent| round_up(extent) as f64);
    // Cropping first scales an image to cover the target. For a narrow target, the scaled image is far larger
    // than the result.
    let (scaled_height, scaled_width) = if fit == ImageFit::Crop {
        let scale = (height / original_height).max(width / original_width) * 1.125;
        (original_height * scale, original_width * scale)
    } else {
        (height, width)
    };
    // The decoded image, the rows that are resampled as four floats a pixel, the scaled image, and copies of the result.
    let decoding = 8.0 * original_height * original_width
        + 16.0 * scaled_height * original_width
        + 6.0 * scaled_height * scaled_width
        + 12.0 * height * width;
    let at_once = records.min(rayon::current_num_threads() as u64);
    MemoryFootprint {
        records,
        stored: records.saturating_mul(
            shape.iter().fold(1, |all, extent| extent.saturating_mul(all)).saturating_add(RECORD),
        ),
        loading: (decoding as u64)
            .saturating_mul(at_once)
            .saturating_add(records.saturating_mul(LISTED_IMAGE)),
    }
}

fn parquet_images(source: &DataSource, files: &[(PathBuf, u64)], run: &DataSpec) -> MemoryFootprint {
    let rows = files.iter().filter_map(|(path, _)| parquet_shape(path)).map(|(rows, _)| rows);
    let own_shape = || match source.info(run.sequence) {
        Ok(DataInfo::Images { channels, height, width, .. }) => {
            [channels, height, width].map(|extent| extent as u64)
        }
        _ => [1; 3],
    };
    let original = if requested_shape(run).is_some() { TYPICAL_IMAGE } else { own_shape() };
    let decoded = images(rows.fold(0, u64::saturating_add), original, run);
    // The encoded images are held while they are decoded, and a split may be copied out of all decoded ones.
    let loading = decoded.loading.saturating_add(total_size(files)).saturating_add(decoded.stored);
    MemoryFootprint { loading, ..decoded }
}

fn leaf(files: &[(PathBuf, u64)], run: &DataSpec) -> MemoryFootprint {
    let json: Vec<_> =
        files.iter().filter(|(path, _)| !has_extension(path, &folder::ENDINGS)).cloned().collect();
    let bytes = total_size(&json);
    let pictures = images(json.iter().filter_map(|(path, _)| count_image_names(path)).sum(), CELEBA, run);
    // A greyscale pixel takes at least four characters in JSON and one byte in memory. Other values take at
    // most their JSON length.
    let is_images = matches!(run.schema.as_ref().map(Schema::content), Some(SchemaContent::Images(_)));
    let inline = if is_images { bytes / 4 } else { bytes };
    MemoryFootprint {
        records: pictures.records,
        stored: pictures.stored.saturating_add(inline),
        loading: pictures.loading.saturating_add(2 * inline),
    }
}

/// Counts the image file names in a JSON file. Returns 0 if there are none in the first 16 MiB.
fn count_image_names(path: &Path) -> Option<u64> {
    const SEARCHED: u64 = 16 << 20;
    let count = |most: u64| {
        let strings = open(path)?.0.take(most).split(b'"').map_while(Result::ok);
        let is_name = |text: &Vec<u8>| {
            str::from_utf8(text).is_ok_and(|name| has_extension(name.as_ref(), &folder::ENDINGS))
        };
        Some(strings.filter(is_name).count() as u64)
    };
    if count(SEARCHED)? == 0 { Some(0) } else { count(u64::MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_rounded_up_by_at_most_an_eighth() {
        assert_eq!([0, 15, 16, 17, 70_001, 73_728].map(round_up), [0, 15, 16, 18, 73_728, 73_728]);
        assert_eq!(round_up(u64::MAX), u64::MAX);
    }
}
