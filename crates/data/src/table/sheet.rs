//! A parsed table, before its column types are inferred.

use super::{
    Refusal, TableKeys, book, cell,
    cell::Mark,
    header::Header,
    layout::{self, Layout},
    packed::word_of,
    parquet::{self, TableShards},
    parts::{TextParts, TextSource},
    rows::{self, Clue, Evidence, RawColumn, Rows},
    text::{self, TextFile},
};
use crate::{DataError, blank::Tolerance};
use std::path::{Path, PathBuf};

/// Maximum number of trailing rows that are dropped as totals or notes.
const FOOTER_MAX: usize = 20;

/// The cells of a table by column, with the layout and decimal mark used to parse them.
#[derive(Debug)]
pub struct Sheet {
    /// The table's text if the file was read whole. Empty if it was streamed in chunks.
    pub(super) text: String,
    pub(super) layout: Layout,
    pub(super) rows: Rows,
    pub(super) decimal: char,
    /// Whether the table comes from a workbook or Parquet file, whose cells are typed.
    pub(super) is_book: bool,
    /// Whether the file starts with a byte order mark, which spreadsheets use to detect the encoding.
    pub(super) marked: bool,
    /// Notes for the data owner on how the table was read.
    pub(super) notes: Vec<String>,
}

impl Sheet {
    /// Reads a table file. UTF-8 text is streamed in chunks, and anything else is read whole.
    pub(crate) fn open(path: &Path, keys: &TableKeys) -> Result<Self, DataError> {
        if let Some(file) = TextFile::find(path, keys).map_err(DataError::read(path))?
            && let Some(sheet) = Self::of(&file, keys, false).map_err(DataError::table(path))?
        {
            return Ok(sheet);
        }
        Self::read(text::whole(path)?, keys).map_err(DataError::table(path))
    }

    /// Reads Parquet shards as one table. `name` identifies it in errors.
    pub(super) fn open_shards(files: &[PathBuf], name: &Path, keys: &TableKeys) -> Result<Self, DataError> {
        let mut shards = TableShards::default();
        for path in files {
            shards.add(text::whole(path)?).map_err(DataError::table(path))?;
        }
        Self::of_shards(&shards, keys).map_err(DataError::table(name))
    }

    fn of_shards(shards: &TableShards, keys: &TableKeys) -> Result<Self, Refusal> {
        // Parquet files always have column names.
        let keys = &TableKeys { header: Some(true), ..keys.clone() };
        let text = shards.text(keys, Tolerance::Strict)?;
        let mut sheet = Self::of(&text.as_str(), keys, true)?.expect("text is UTF-8");
        sheet.notes.extend(shards.note());
        Ok(Self { text, ..sheet })
    }

    /// Parses a table from the contents of a file.
    ///
    /// # Errors
    /// If the file is not a table, or is ambiguous. The error names the key that would resolve an ambiguity.
    pub fn read(bytes: Vec<u8>, keys: &TableKeys) -> Result<Self, Refusal> {
        let bytes = text::unpack(bytes)?;
        if parquet::is_parquet(&bytes) {
            let mut shards = TableShards::default();
            shards.add(bytes)?;
            return Self::of_shards(&shards, keys);
        }
        let is_book = book::is_book(&bytes);
        let marked = text::is_marked(&bytes);
        let (text, note) = if is_book {
            book::text(&bytes, keys, Tolerance::Strict)?
        } else {
            text::decode(bytes, keys.encoding.as_deref())?
        };
        // Old Macs end lines with CR alone.
        let text = if text.contains('\n') || !text.contains('\r') { text } else { text.replace('\r', "\n") };
        let mut sheet = Self::of(&text.as_str(), keys, is_book)?.expect("text is UTF-8");
        if let Some(note) = note {
            sheet.notes.insert(0, note);
        }
        Ok(Self { text, marked, ..sheet })
    }

    /// Parses delimited text. Returns `None` if it is not UTF-8.
    fn of(text: &dyn TextSource, keys: &TableKeys, is_book: bool) -> Result<Option<Self>, Refusal> {
        let separator = text::mark("separator", keys.separator, text::SEPARATORS)?;
        let told = text::mark("decimal", keys.decimal, text::DECIMALS)?;
        let first = TextParts::new(text.open()?, None).some(1)?.pop().unwrap_or_default();
        let Ok(head) = std::str::from_utf8(&first.bytes) else { return Ok(None) };
        if first.is_last && head.trim().is_empty() {
            return Err(Refusal::new("damaged", "is empty"));
        }
        let layout = layout::find(head, if is_book { Some(b'\t') } else { separator }, keys)?;
        let mut decimal = match told {
            // Workbook numbers were converted to text with a decimal point.
            _ if is_book => b'.',
            Some(told) => told,
            None if first.is_last => b'.',
            // Guess the decimal mark from the first chunk, which usually avoids parsing a long file twice.
            None => {
                let parts = TextParts::new(Box::new(&first.bytes[..]), Some(layout.separator));
                let read = rows::read(parts, &layout, b'.');
                let rows = read.ok().flatten();
                rows.and_then(|rows| decide(&rows.evidence, &layout).ok()).unwrap_or(b'.')
            }
        };
        drop(first);
        let read =
            |decimal| rows::read(TextParts::new(text.open()?, Some(layout.separator)), &layout, decimal);
        let Some(mut rows) = read(decimal)? else { return Ok(None) };
        if told.is_none() && !is_book {
            let found = decide(&rows.evidence, &layout)?;
            if found != decimal {
                decimal = found;
                drop(rows);
                let Some(again) = read(decimal)? else { return Ok(None) };
                rows = again;
                decide(&rows.evidence, &layout)?;
            }
        }
        let text = String::new();
        let decimal = decimal as char;
        let mut sheet = Self { text, layout, rows, decimal, is_book, marked: false, notes: Vec::new() };
        sheet.drop_footer();
        if sheet.is_empty() {
            return Err(Refusal::new("header", "has no row below the header"));
        }
        Ok(Some(sheet))
    }

    /// Frees all rows except the first `rows`, along with the line numbers.
    pub(super) fn release(&mut self, rows: usize) {
        self.rows.lines = Vec::new();
        self.rows.columns.iter_mut().for_each(|column| column.cells.truncate(rows));
    }

    /// Returns whether a trailing row is a totals row or a note such as `Source:` followed by text.
    fn is_footer(&self, row: usize) -> bool {
        let columns = &self.rows.columns;
        let filled = columns.iter().filter(|column| word_of(column.cells.at(row)) != Some(0)).take(3).count();
        let caption = columns.first().and_then(|column| {
            let word = word_of(column.cells.at(row)).filter(|&word| word > 0 && column.counts[word] == 1)?;
            Some(&column.words[word - 1])
        });
        caption
            .is_some_and(|word| cell::is_total(word) || word.ends_with(':') && filled < columns.len().min(3))
    }

    /// Removes trailing totals and notes.
    fn drop_footer(&mut self) {
        let rows = (2..self.rows.len).rev().take(FOOTER_MAX);
        if let Some(first) = rows.take_while(|row| self.is_footer(*row)).last() {
            self.rows.columns.iter_mut().for_each(|column| column.truncate(first));
            self.rows.lines.truncate(first);
            self.rows.below += self.rows.len - first;
            self.rows.len = first;
        }
        match self.rows.below {
            0 => {}
            1 => self.notes.push("a line below the table left out".to_owned()),
            more => self.notes.push(format!("{more} lines below the table left out")),
        }
        if !self.layout.header {
            self.notes.push("warning: no header, columns are numbered from 0".to_owned());
        }
    }

    /// Number of rows.
    pub fn len(&self) -> usize {
        self.rows.len
    }

    /// Whether there is no row.
    pub fn is_empty(&self) -> bool {
        self.rows.len == 0
    }

    /// Names of the columns, in their order.
    pub fn names(&self) -> &[String] {
        &self.layout.names
    }

    pub(super) fn column(&self, at: usize) -> &RawColumn {
        &self.rows.columns[at]
    }

    pub(super) fn header(&self) -> Header<'_> {
        Header(self.names())
    }

    /// Finds a column by name, ignoring differences in spelling such as case.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.header().find(name)
    }

    /// Finds the column that the configuration key `key` refers to, or returns an error.
    pub(super) fn require(&self, key: &'static str, name: &str) -> Result<usize, Refusal> {
        self.header().require(key, name)
    }

    /// Returns a column's unit from the units row below the header, if there is one.
    pub(super) fn unit(&self, at: usize) -> Option<String> {
        let unit = self.layout.unit_of.get(at)?.trim_matches(['(', ')', '[', ']']);
        (!cell::is_gap(unit)).then(|| unit.to_owned())
    }

    /// Returns the text of a cell, or `None` if it is empty.
    pub(super) fn shown(&self, column: usize, row: usize) -> Option<String> {
        let column = self.column(column);
        let cell = column.cells.at(row);
        match word_of(cell) {
            None => Some(cell.to_string()),
            Some(0) => None,
            Some(word) => Some(column.words[word - 1].clone()),
        }
    }

    /// Formats the line and column of the first cell that matches `is_there`, without revealing its content.
    pub(super) fn place(&self, column: usize, is_there: impl Fn(f64) -> bool) -> String {
        let row = self.column(column).cells.iter().position(is_there).unwrap_or(0);
        format!("line {}, column {}", self.rows.lines[row], self.names()[column])
    }
}

/// Determines the decimal mark from the evidence of all cells. The error names the cells that are ambiguous
/// or conflict.
fn decide(evidence: &Evidence, layout: &Layout) -> Result<u8, Refusal> {
    let place = |clue: &Clue| format!("line {}, column {}", clue.line, layout.names[clue.column]);
    let shown = |clue: &Clue| format!("`{}` ({})", clue.cell, place(clue));
    let unclear = |clue: &Clue| {
        let digits: String = clue.cell.chars().filter(char::is_ascii_digit).collect();
        let said = format!("{} can be {digits} or a fraction: set `decimal`", shown(clue));
        Refusal::new("decimal", said).at(format!("{}: the decimal mark is not clear", place(clue)))
    };
    let comma = evidence.of(Mark::Comma);
    let point = evidence.of(Mark::Point);
    let maybe_comma = evidence.of(Mark::EitherComma);
    let maybe_point = evidence.of(Mark::EitherPoint);
    match (comma, point, maybe_comma, maybe_point) {
        (Some(a), Some(b), ..) => {
            let said = format!("decimal comma in {}, decimal point in {}", shown(a), shown(b));
            Err(Refusal::new("decimal", said).at(format!("{} and {}: two decimal marks", place(a), place(b))))
        }
        (Some(sure), None, _, Some(maybe)) if !sure.cell.contains('.') => Err(unclear(maybe)),
        (Some(_), ..) => Ok(b','),
        (None, None, Some(either), _) => Err(unclear(either)),
        (None, None, None, Some(either)) if layout.separator != b',' => Err(unclear(either)),
        _ => Ok(b'.'),
    }
}
