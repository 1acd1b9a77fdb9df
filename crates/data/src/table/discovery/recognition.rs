//! Decides from a file's content whether it is a table, whatever its extension.
//!
//! A `.txt` file is assumed to be prose, so separators alone are not enough. Files of sentence pairs have tabs too,
//! and sometimes a leading number.

use crate::{
    gzip::LimitedGzipReader,
    table::{
        TableOptions,
        formats::{
            content::TableFormat,
            decoding::{GZIP, decode},
        },
        parsing::{
            chunks::TextSource,
            dialect::{RewrittenText, TextDialect},
            layout,
            rows::plain_number,
        },
        request::ReadRequest,
    },
};
use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::Path,
};

/// Number of leading bytes inspected.
const HEAD: u64 = 64 << 10;
/// Size in bytes of the largest file that is recognised as a site's summary.
const SUMMARY: u64 = 4 << 20;
/// Minimum number of rows in a table, including the header.
const ROWS: usize = 3;
/// Minimum number of numeric columns in a table that could also be prose.
const NUMBERS: usize = 2;
/// Keys of a LEAF file, one of which comes first.
const LEAF_KEYS: [&str; 4] = ["\"users\"", "\"user_data\"", "\"num_samples\"", "\"hierarchies\""];

/// Reads up to `length` leading bytes of a file, after removing gzip.
pub(crate) fn read_head(path: &Path, length: u64) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    // Reading a pipe would consume it.
    if !path.is_file() {
        return Ok(head);
    }
    let mut file = BufReader::new(File::open(path)?);
    if file.fill_buf()?.starts_with(&GZIP) {
        // A damaged stream is reported when the file is loaded.
        let _ = LimitedGzipReader::streaming(file).take(length).read_to_end(&mut head);
    } else {
        file.take(length).read_to_end(&mut head)?;
    }
    Ok(head)
}

/// Returns whether a file holds a list of JSON objects or one object per line, as opposed to a single JSON value
/// such as a site's summary. An unreadable file does not.
pub fn holds_json_records(path: &Path) -> bool {
    FileHead::read(path).is_ok_and(|head| head.has_json_records())
}

/// Returns whether a file was written by `starling schema --summary`.
pub(super) fn is_site_summary(path: &Path) -> bool {
    read_head(path, SUMMARY)
        .is_ok_and(|json| serde_json::from_slice::<spec::schema::SiteDescription>(&json).is_ok())
}

/// The start of a file.
pub(crate) struct FileHead(Vec<u8>);

impl FileHead {
    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        read_head(path, HEAD).map(Self)
    }

    pub(crate) fn format(&self) -> TableFormat {
        TableFormat::from_head(&self.0)
    }

    /// Returns whether the file starts with several JSON records.
    pub(crate) fn has_json_records(&self) -> bool {
        let Some(text) = self.text().filter(|_| self.format() == TableFormat::Json) else { return false };
        let starts_record = |line: &&str| line.starts_with('{');
        text.trim_start().strip_prefix('[').is_some_and(|rest| rest.trim_start().starts_with('{'))
            || text.lines().filter(starts_record).count() > 1
    }

    /// Returns whether the file is one JSON object without lists or inner objects, which cannot hold a table. Nested
    /// JSON always can: a description of columns has the same shape as a table with row labels.
    pub(crate) fn is_flat_json_object(&self) -> bool {
        let Some(text) = self.text() else { return false };
        text.trim_start().strip_prefix('{').is_some_and(|rest| !rest.contains(['{', '[']))
    }

    /// Returns whether a `.json` file is meant as a table and not as a LEAF data set.
    pub(crate) fn is_json_table(&self) -> bool {
        let has_key = |key: &&str| memchr::memmem::find(&self.0, key.as_bytes()).is_some();
        self.has_json_records() || !LEAF_KEYS.iter().any(has_key)
    }

    /// Returns whether text is a table and not prose: all rows have the same width, and several columns are numeric.
    pub(crate) fn has_numeric_columns(&self) -> bool {
        self.any_split(|rows, separator| {
            let width = rows[0].len();
            let is_number = |cell: &str| match separator {
                b'\t' => layout::is_number(cell),
                _ => b".,".iter().any(|mark| plain_number(cell.trim(), *mark).is_some()),
            };
            let is_numeric = |column: &usize| {
                let cells = rows[1..].iter().map(|row| &row[*column]);
                let mut cells =
                    cells.filter(|cell| !crate::table::parsing::cell::is_missing(cell.trim())).peekable();
                cells.peek().is_some() && cells.all(is_number)
            };
            rows.iter().all(|row| row.len() == width) && (0..width).filter(is_numeric).count() >= NUMBERS
        })
    }

    /// Returns whether nine in ten rows have the same number of cells.
    pub(crate) fn has_regular_rows(&self) -> bool {
        self.any_split(|rows, _| {
            let (width, regular) = layout::most_common(rows.iter().map(csv::StringRecord::len));
            width > 1 && 10 * regular >= 9 * rows.len()
        })
    }

    /// Decodes the complete lines.
    fn text(&self) -> Option<String> {
        let mut head = self.0.clone();
        if head.len() as u64 == HEAD {
            // Drop the last line, which may end in the middle of a character. For UTF-16, keep an even number of
            // bytes.
            let end = memchr::memrchr(b'\n', &head)
                .unwrap_or_else(|| head.iter().rposition(u8::is_ascii).unwrap_or(0));
            let is_wide = head.starts_with(&[0xff, 0xfe]) || head.starts_with(&[0xfe, 0xff]);
            head.truncate(if is_wide { end & !1 } else { end });
        }
        decode(head, None).ok().map(|(text, _)| text)
    }

    /// Returns whether `accept` holds for the rows that some separator gives.
    fn any_split(&self, accept: impl Fn(&[csv::StringRecord], u8) -> bool) -> bool {
        let Some(text) = self.text() else { return false };
        let splits = |text: &str, separator: u8| {
            let rows: Result<Vec<_>, _> = layout::reader(text.as_bytes(), separator).into_records().collect();
            rows.is_ok_and(|rows| rows.len() >= ROWS && accept(&rows, separator))
        };
        let rewritten = || {
            let dialect =
                TextDialect::detect(&text, None, ReadRequest::strict(&TableOptions::default(), None))?;
            let rewritten =
                io::read_to_string(RewrittenText { source: &text.as_str(), dialect }.open().ok()?).ok()?;
            Some(splits(&rewritten, dialect.separator))
        };
        crate::table::formats::decoding::SEPARATORS.bytes().any(|separator| splits(&text, separator))
            || rewritten() == Some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_distinguished_from_texts_with_tabs() {
        let row = |at: usize| format!("{at}\t{},5\t\"{}\"\r\n", at * 7 % 50, ["böse", "gut"][at % 2]);
        let table = |rows: usize| format!("Nr\tCRP\tBefund\r\n{}", (0..rows).map(row).collect::<String>());
        let wide = |text: &str, number: fn(u16) -> [u8; 2]| -> Vec<u8> {
            "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(number).collect()
        };
        let pairs = "1\tGo.\tVa !\n2\tHi.\tSalut !\n3\tRun!\tCours !\n";
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.txt");
        for (bytes, expected) in [
            (table(20).into_bytes(), true),
            (wide(&table(20), u16::to_le_bytes), true),
            (wide(&table(20), u16::to_be_bytes), true),
            (table(9_000).into_bytes(), true),
            (wide(&table(9_000), u16::to_le_bytes), true),
            (wide(&table(9_000), u16::to_be_bytes), true),
            (pairs.into(), false),
            (format!("{}and so on\n", table(20)).into_bytes(), false),
            (b"To be, or not to be\n1\t2\n1\t2\n".to_vec(), false),
            (Vec::new(), false),
        ] {
            std::fs::write(&path, &bytes).unwrap();
            let start = String::from_utf8_lossy(&bytes[..bytes.len().min(40)]).into_owned();
            assert_eq!(FileHead::read(&path).unwrap().has_numeric_columns(), expected, "{start}");
        }
    }
}
