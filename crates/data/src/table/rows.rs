//! Parses text into columns in parallel, with a single-pass fast path for chunks without quotes.
//!
//! The text arrives in chunks that end at record boundaries. The result does not depend on the number of
//! chunks, and only a few are in memory at once.

use super::{
    Refusal, cell,
    cell::Mark,
    layout::Layout,
    packed::{Cells, GAP, TENS, of_word, word_of},
    parts::{RecordReader, TextPart, TextParts},
};
use rayon::prelude::*;
use std::collections::BTreeMap;

/// Number of chunks read at a time per thread.
const PARTS: usize = 4;
/// Marker for an unknown number of decimal places.
const UNKNOWN: u8 = u8::MAX;
/// Number of slots in the cache of recently seen short words.
const RECENT: usize = 16;

/// The parsed cells of a column, before type inference.
#[derive(Debug, Default)]
pub(super) struct RawColumn {
    /// The cells, each a number or a word id (see [`word_of`]).
    pub(super) cells: Cells,
    /// The distinct non-numeric values, in order of first appearance.
    pub(super) words: Vec<String>,
    /// Number of cells with each word id. Entry 0 counts empty cells.
    pub(super) counts: Vec<usize>,
    index: BTreeMap<Box<[u8]>, u32>,
}

/// The first cell that gave a particular kind of evidence about the decimal mark.
#[derive(Debug, Clone)]
pub(super) struct Clue {
    /// The line on which the cell's row starts.
    pub(super) line: usize,
    pub(super) column: usize,
    pub(super) cell: String,
}

/// The first cell seen for each kind of decimal mark evidence.
#[derive(Debug, Default)]
pub(super) struct Evidence(BTreeMap<u8, Clue>);

impl Evidence {
    fn see(&mut self, mark: Mark, line: usize, column: usize, text: &str) {
        if mark != Mark::None {
            self.0.entry(mark as u8).or_insert_with(|| Clue { line, column, cell: text.to_owned() });
        }
    }

    pub(super) fn of(&self, mark: Mark) -> Option<&Clue> {
        self.0.get(&(mark as u8))
    }
}

impl RawColumn {
    /// Iterates over the words that still occur in a cell, with their ids. Removing rows can leave unused
    /// words.
    pub(super) fn used_words(&self) -> impl Iterator<Item = (usize, &str)> {
        let all = (1..).zip(&self.words).zip(self.counts.iter().skip(1));
        all.filter(|(_, count)| **count > 0).map(|((number, word), _)| (number, word.as_str()))
    }

    /// Counts the numeric cells.
    pub(super) fn numbers(&self) -> usize {
        self.cells.len() - self.counts.iter().sum::<usize>()
    }

    /// Keeps the first rows.
    pub(super) fn truncate(&mut self, rows: usize) {
        let mut rest = Vec::new();
        self.cells.append_to(&mut rest, rows..self.cells.len());
        rest.into_iter().filter_map(word_of).for_each(|word| self.counts[word] -= 1);
        self.cells.truncate(rows);
    }

    fn number_of(&mut self, word: String) -> u32 {
        if let Some(&known) = self.index.get(word.as_bytes()) {
            return known;
        }
        let number = self.words.len() as u32 + 1;
        self.index.insert(word.as_bytes().into(), number);
        self.words.push(word);
        number
    }

    /// Appends the cells of the next chunk, translating its word ids to this column's.
    fn append(&mut self, part: PartColumn) {
        let PartColumn { mut cells, decimals, words, has_words, .. } = part;
        if has_words {
            let places: Vec<u32> =
                std::iter::once(0).chain(words.into_iter().map(|word| self.number_of(word))).collect();
            self.counts.resize(self.words.len() + 1, 0);
            for cell in &mut cells {
                if let Some(word) = word_of(*cell) {
                    let place = places[word];
                    self.counts[place as usize] += 1;
                    *cell = of_word(place);
                }
            }
        }
        self.cells.push(cells, decimals);
    }
}

/// The cells of one column within one chunk.
#[derive(Debug)]
struct PartColumn {
    cells: Vec<f64>,
    /// Maximum number of decimal places.
    decimals: u8,
    has_words: bool,
    words: Vec<String>,
    index: BTreeMap<Box<[u8]>, u32>,
    /// A direct-mapped cache from recent short words to their ids.
    recent: [(u128, u32); RECENT],
}

impl PartColumn {
    fn new(rows: usize) -> Self {
        let cells = Vec::with_capacity(rows);
        let recent = [(0, 0); RECENT];
        Self { cells, decimals: 0, has_words: false, words: Vec::new(), index: BTreeMap::new(), recent }
    }

    fn gap(&mut self) {
        self.has_words = true;
        self.cells.push(GAP);
    }

    /// Appends a non-numeric cell. Returns the word if this is its first occurrence.
    fn word(&mut self, cell: &[u8]) -> Option<&str> {
        self.has_words = true;
        let known = self.words.len();
        let number = match short(cell) {
            Some(key) => {
                let place = (key.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835) >> 124) as usize;
                if self.recent[place].0 != key {
                    self.recent[place] = (key, self.number_of(cell));
                }
                self.recent[place].1
            }
            None => self.number_of(cell),
        };
        self.cells.push(of_word(number));
        self.words.get(known).map(String::as_str)
    }

    fn number_of(&mut self, cell: &[u8]) -> u32 {
        if let Some(&known) = self.index.get(cell) {
            return known;
        }
        self.words.push(String::from_utf8_lossy(cell).into_owned());
        let number = self.words.len() as u32;
        self.index.insert(cell.into(), number);
        number
    }
}

/// Packs a word of up to 15 bytes, and its length, into one integer.
fn short(word: &[u8]) -> Option<u128> {
    let mut bytes = [0; 16];
    bytes[..15].get_mut(..word.len())?.copy_from_slice(word);
    bytes[15] = word.len() as u8;
    Some(u128::from_le_bytes(bytes))
}

/// A parsed number and details of its notation.
#[derive(Clone, Copy)]
struct Digits {
    x: f64,
    mark: Mark,
    /// Number of decimal places.
    decimals: u8,
}

/// Parses a number without a unit or thousands separators, and notes whether its decimal mark is ambiguous.
fn plain(cell: &[u8], decimal: u8) -> Option<Digits> {
    let digits = cell.strip_prefix(b"-").unwrap_or(cell);
    if !(1..=40).contains(&digits.len())
        || digits.len() > 1 && digits[0] == b'0' && digits[1].is_ascii_digit()
    {
        return None;
    }
    let mut at: Option<usize> = None;
    for (index, &byte) in digits.iter().enumerate() {
        match byte {
            b'0'..=b'9' => {}
            _ if byte == decimal && at.is_none() => at = Some(index),
            b'e' | b'E' | b'-' | b'+' if index > 0 => {}
            _ => return None,
        }
    }
    let x: f64 = if decimal == b',' && at.is_some() {
        let mut copy = [0; 41];
        copy[..cell.len()].copy_from_slice(cell);
        let place: usize = at?;
        copy[place + cell.len() - digits.len()] = b'.';
        fast_float2::parse(&copy[..cell.len()]).ok()?
    } else {
        fast_float2::parse(cell).ok()?
    };
    let either = at.is_some_and(|at| {
        digits.len() == at + 4
            && (1..=3).contains(&at)
            && digits[0] != b'0'
            && digits[at + 1..].iter().all(u8::is_ascii_digit)
    });
    let mark = match (at, either, decimal) {
        (None, ..) => Mark::None,
        (_, false, b'.') => Mark::Point,
        (_, false, _) => Mark::Comma,
        (_, true, b'.') => Mark::EitherPoint,
        _ => Mark::EitherComma,
    };
    let is_plain = !digits.iter().any(|byte| b"eE+-".contains(byte));
    let decimals = at.map_or(0, |at| (digits.len() - at - 1) as u8);
    x.is_finite().then_some(Digits { x, mark, decimals: if is_plain { decimals } else { UNKNOWN } })
}

/// Reads a cell of digits without a unit or thousands separators, and reports its evidence for the decimal mark.
pub(super) fn plain_number(cell: &str, decimal: u8) -> Option<(f64, Mark)> {
    plain(cell.as_bytes(), decimal).map(|digits| (digits.x, digits.mark))
}

/// Trims whitespace around a cell, including Unicode whitespace.
fn trimmed(cell: &[u8]) -> &[u8] {
    match (cell.first(), cell.last()) {
        (Some(b'!'..=b'~'), Some(b'!'..=b'~')) => cell,
        _ => std::str::from_utf8(cell).map_or(cell, |text| text.trim().as_bytes()),
    }
}

/// Scans the cell that starts at `from` in a single pass. Returns its end offset and, if it is a simple
/// number, its value.
fn scan(line: &[u8], from: usize, separator: u8, decimal: u8) -> (usize, Option<Digits>) {
    let negative = line.get(from) == Some(&b'-');
    let first = from + usize::from(negative);
    let mut at = first;
    let mut digits = 0_u64;
    let mut dot = None;
    while let Some(&byte) = line.get(at) {
        let digit = byte.wrapping_sub(b'0');
        if digit < 10 {
            digits = digits.wrapping_mul(10).wrapping_add(u64::from(digit));
        } else if byte == separator {
            break;
        } else if byte == decimal && dot.is_none() {
            dot = Some(at);
        } else {
            return (memchr::memchr(separator, &line[at..]).map_or(line.len(), |next| at + next), None);
        }
        at += 1;
    }
    let count = at - first - usize::from(dot.is_some());
    let behind = dot.map_or(0, |dot| at - dot - 1);
    if !(1..=15).contains(&count) || count > 1 && line[first] == b'0' && line[first + 1].is_ascii_digit() {
        return (at, None);
    }
    // Both operands are exact, so the quotient is correctly rounded.
    let x = digits as f64 / TENS[behind];
    let either =
        behind == 3 && dot.is_some_and(|dot| (1..=3).contains(&(dot - first))) && line[first] != b'0';
    let mark = match (dot, either, decimal) {
        (None, ..) => Mark::None,
        (_, false, b'.') => Mark::Point,
        (_, false, _) => Mark::Comma,
        (_, true, b'.') => Mark::EitherPoint,
        _ => Mark::EitherComma,
    };
    (at, Some(Digits { x: if negative { -x } else { x }, mark, decimals: behind as u8 }))
}

/// Returns whether the file looks truncated: its last row is short and has no line end. A short line after an
/// empty line is a note instead.
fn is_cut(text: &[u8], cells: usize, width: usize) -> bool {
    let before = memchr::memrchr(b'\n', text).map_or(&b""[..], |end| &text[..end]);
    let before = before.strip_suffix(b"\r").unwrap_or(before);
    cells < width && !text.ends_with(b"\n") && !before.ends_with(b"\n")
}

/// The parsed contents of a table.
#[derive(Debug, Default)]
pub(super) struct Rows {
    pub(super) columns: Vec<RawColumn>,
    pub(super) len: usize,
    /// The line on which each row starts.
    pub(super) lines: Vec<u32>,
    /// Number of note lines below the table.
    pub(super) below: usize,
    pub(super) evidence: Evidence,
}

/// Parses all chunks in parallel batches and joins them in order. Returns `None` if the text is not UTF-8.
pub(super) fn read(mut parts: TextParts<'_>, layout: &Layout, decimal: u8) -> Result<Option<Rows>, Refusal> {
    let columns = (0..layout.width).map(|_| RawColumn::default()).collect();
    let mut whole = Rows { columns, ..Rows::default() };
    let at_once = PARTS * rayon::current_num_threads();
    let mut these = parts.some(at_once)?;
    while !these.is_empty() {
        let all = || these.par_iter().map(|part| PartRows::read(part, layout, decimal)).collect::<Vec<_>>();
        let (next, read) = rayon::join(|| parts.some(at_once), all);
        let read: Option<Vec<PartRows<'_>>> = read.into_iter().collect::<Result<_, Refusal>>()?;
        let Some(read) = read else { return Ok(None) };
        whole.append(read);
        these = next?;
    }
    // The word indices are only needed while parsing.
    whole.columns.iter_mut().for_each(|column| column.index.clear());
    Ok(Some(whole))
}

impl Rows {
    fn append(&mut self, parts: Vec<PartRows<'_>>) {
        let mut columns: Vec<Vec<PartColumn>> = self.columns.iter().map(|_| Vec::new()).collect();
        for part in parts {
            for (mark, clue) in part.evidence.0 {
                self.evidence.0.entry(mark).or_insert(clue);
            }
            self.len += part.lines.len();
            self.lines.extend(part.lines);
            self.below = part.sparse.len();
            columns.iter_mut().zip(part.columns).for_each(|(all, column)| all.push(column));
        }
        let both = self.columns.par_iter_mut().zip(columns);
        both.for_each(|(whole, parts)| parts.into_iter().for_each(|part| whole.append(part)));
    }
}

/// The parsed rows of one chunk.
struct PartRows<'a> {
    layout: &'a Layout,
    decimal: u8,
    /// Number of title, header and unit records still to skip.
    skip: usize,
    columns: Vec<PartColumn>,
    lines: Vec<u32>,
    evidence: Evidence,
    /// Bit set of the kinds of decimal mark evidence seen so far.
    seen: u8,
    last_cells: usize,
    /// Pending rows with a single value. They are footnotes unless a regular row follows.
    sparse: Vec<(usize, csv::ByteRecord)>,
}

impl<'a> PartRows<'a> {
    /// Parses a chunk. Returns `None` if it is not UTF-8.
    fn read(part: &TextPart, layout: &'a Layout, decimal: u8) -> Result<Option<Self>, Refusal> {
        let bytes = &part.bytes[..];
        if std::str::from_utf8(bytes).is_err() {
            return Ok(None);
        }
        // Preallocate for all rows, estimating their number from the start of the chunk.
        let head = &bytes[..bytes.len().min(64 << 10)];
        let expected = bytes.len() / head.len().max(1) * (memchr::memchr_iter(b'\n', head).count() + 1);
        // A cell takes at least one byte, so this cap limits the allocation to eight times the chunk's size.
        let expected = expected.min(bytes.len() / layout.width + 1);
        let above = layout.above + usize::from(layout.header) + usize::from(layout.units);
        let mut rows = Self {
            layout,
            decimal,
            skip: if part.is_first { above } else { 0 },
            columns: (0..layout.width).map(|_| PartColumn::new(expected + expected / 32)).collect(),
            lines: Vec::new(),
            evidence: Evidence::default(),
            seen: 0,
            last_cells: layout.width,
            sparse: Vec::new(),
        };
        if memchr::memchr(b'"', bytes).is_none() {
            rows.unquoted(bytes, part.line)?;
        } else {
            let mut records = RecordReader::new(bytes, layout.separator, part.line);
            while let Some((line, record)) = records.next_record() {
                rows.record(record, line)?;
            }
        }
        if !part.is_last {
            rows.flush()?;
        } else if is_cut(bytes, if rows.sparse.is_empty() { rows.last_cells } else { 1 }, layout.width) {
            return Err(Refusal::new("damaged", "the last line ends early: is the file cut off?"));
        }
        Ok(Some(rows))
    }

    fn cell(&mut self, at: usize, cell: &[u8], line: usize) {
        let cell = match trimmed(cell) {
            // Removes the apostrophe that `predict` added.
            guarded @ [b'\'', ..] => {
                std::str::from_utf8(guarded).map_or(guarded, |text| cell::unguard(text).as_bytes())
            }
            cell => cell,
        };
        if cell.is_empty() {
            self.columns[at].gap();
        } else if let Some(digits) = plain(cell, self.decimal) {
            self.number(at, digits, cell, line);
        } else if let Some(word) = self.columns[at].word(cell)
            && !cell::is_date(word)
            && let Some(bare) = cell::bare(word)
        {
            self.evidence.see(cell::mark(&bare.text), line, at, word);
        }
    }

    fn number(&mut self, at: usize, digits: Digits, cell: &[u8], line: usize) {
        let Digits { x, mark, decimals } = digits;
        let column = &mut self.columns[at];
        column.cells.push(x);
        column.decimals = column.decimals.max(decimals);
        if mark != Mark::None && self.seen & 1 << mark as u8 == 0 {
            self.seen |= 1 << mark as u8;
            self.evidence.see(mark, line, at, &String::from_utf8_lossy(cell));
        }
    }

    fn row(&mut self, record: &csv::ByteRecord, line: usize) -> Result<(), Refusal> {
        let width = self.layout.width;
        if record.iter().skip(width).any(|cell| !cell.trim_ascii().is_empty()) {
            let said = format!("line {line} has {} cells, expected {width}", record.len());
            return Err(Refusal::new("separator", said));
        }
        (0..width).for_each(|at| self.cell(at, record.get(at).unwrap_or(b""), line));
        self.close(record.len(), line);
        Ok(())
    }

    fn close(&mut self, cells: usize, line: usize) {
        self.last_cells = cells;
        self.lines.push(line as u32);
    }

    fn flush(&mut self) -> Result<(), Refusal> {
        let sparse = std::mem::take(&mut self.sparse);
        sparse.iter().try_for_each(|(line, record)| self.row(record, *line))
    }

    fn record(&mut self, record: &csv::ByteRecord, line: usize) -> Result<(), Refusal> {
        let filled = record.iter().filter(|cell| !cell.trim_ascii().is_empty()).take(2).count();
        if filled == 0 {
            return Ok(());
        }
        if self.skip > 0 {
            self.skip -= 1;
            return Ok(());
        }
        if filled == 1 && self.layout.width > 2 {
            self.sparse.push((line, record.clone()));
            return Ok(());
        }
        self.flush()?;
        self.row(record, line)
    }

    fn unquoted(&mut self, bytes: &[u8], first_line: usize) -> Result<(), Refusal> {
        let separator = self.layout.separator;
        let width = self.layout.width;
        let mut from = 0;
        let mut number = first_line;
        while from < bytes.len() {
            let end = memchr::memchr(b'\n', &bytes[from..]).map_or(bytes.len(), |next| from + next);
            let line = bytes[from..end].strip_suffix(b"\r").unwrap_or(&bytes[from..end]);
            let place = number;
            (from, number) = (end + 1, number + 1);
            let mut at = 0;
            let mut next = 0;
            let mut filled = 0;
            // Fast path for a regular row. Anything else falls back to `record` below.
            while self.skip == 0 && self.sparse.is_empty() && at < width {
                let (end, digits) = scan(line, next, separator, self.decimal);
                filled += usize::from(end > next);
                match digits {
                    Some(digits) => self.number(at, digits, &line[next..end], place),
                    None => self.cell(at, &line[next..end], place),
                }
                (at, next) = (at + 1, end + 1);
                if end == line.len() {
                    break;
                }
            }
            if at == width && next == line.len() + 1 && filled > 1 {
                self.close(width, place);
                continue;
            }
            let rows = self.lines.len();
            self.columns[..at].iter_mut().for_each(|column| column.cells.truncate(rows));
            let record: csv::ByteRecord = line.split(|&byte| byte == separator).collect();
            self.record(&record, place)?;
        }
        Ok(())
    }
}
