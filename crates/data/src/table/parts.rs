//! A text in parts that end where a record does, so that all cores read it and little of it is in memory.

use super::Refusal;
use std::io::Read;

/// Length of a part: its cells fit into a processor's cache.
const PART: usize = 1 << 20;
/// Length of the first part, in which the table's form is looked for.
const FIRST: usize = 4 << 20;
/// Least that is left for the last part, which ends with the notes below a table.
const REST: usize = 64 << 10;
/// Longest record that is read.
const LONGEST: usize = 64 << 20;

/// A text that can be read from its beginning as often as is needed.
pub(super) trait TextSource {
    /// Opens it.
    fn open(&self) -> Result<Box<dyn Read + Send + '_>, Refusal>;
}

impl TextSource for &str {
    fn open(&self) -> Result<Box<dyn Read + Send + '_>, Refusal> {
        Ok(Box::new(self.as_bytes()))
    }
}

/// A part of the text.
#[derive(Debug, Default)]
pub(super) struct TextPart {
    pub(super) bytes: Vec<u8>,
    /// Number of its first line, from 1.
    pub(super) line: usize,
    pub(super) is_first: bool,
    pub(super) is_last: bool,
}

/// The parts of a text, one after the other.
pub(super) struct TextParts<'a> {
    source: Box<dyn Read + Send + 'a>,
    /// Separator of the cells; without one, parts end where any line does.
    separator: Option<u8>,
    /// Beginning of the next part.
    rest: Vec<u8>,
    line: usize,
    has_ended: bool,
}

impl<'a> TextParts<'a> {
    pub(super) fn new(source: Box<dyn Read + Send + 'a>, separator: Option<u8>) -> Self {
        Self { source, separator, rest: Vec::new(), line: 1, has_ended: false }
    }

    /// Up to `count` parts.
    pub(super) fn some(&mut self, count: usize) -> Result<Vec<TextPart>, Refusal> {
        let mut parts = Vec::new();
        while parts.len() < count && !self.has_ended {
            parts.push(self.next_part()?);
        }
        Ok(parts)
    }

    fn next_part(&mut self) -> Result<TextPart, Refusal> {
        let line = self.line;
        let is_first = self.line == 1;
        let mut aim = REST + if is_first { FIRST } else { PART };
        let mut bytes = Vec::with_capacity(if is_first { PART } else { aim });
        bytes.append(&mut self.rest);
        loop {
            let missing = aim.saturating_sub(bytes.len());
            let read = self.source.by_ref().take(missing as u64).read_to_end(&mut bytes);
            self.has_ended = read.map_err(|error| Refusal::new("damaged", error.to_string()))? < missing;
            let end = if self.has_ended { bytes.len() } else { self.cut(&bytes[..bytes.len() - REST]) };
            if 2 * end >= bytes.len() {
                self.rest = bytes.split_off(end);
                self.line += memchr::memchr_iter(b'\n', &bytes).count();
                return Ok(TextPart { bytes, line, is_first, is_last: self.has_ended });
            }
            if bytes.len() - REST - end > LONGEST {
                let line = line + memchr::memchr_iter(b'\n', &bytes[..end]).count();
                let said = format!(
                    "the row in line {line} has more than {} MB: is this a table, and is every quote closed?",
                    LONGEST >> 20
                );
                return Err(Refusal::new("size", said.clone()).at(said));
            }
            aim *= 2;
        }
    }

    /// End of the last record, 0 if none ends: behind a line feed outside of quoted cells. Only a quote at the start of
    /// a cell opens one, and a doubled quote does not close it.
    fn cut(&self, bytes: &[u8]) -> usize {
        let line_end = |from: usize, to: usize| Some(from + memchr::memrchr(b'\n', &bytes[from..to])? + 1);
        let Some(separator) = self.separator else { return line_end(0, bytes.len()).unwrap_or(0) };
        // `closed` is behind the last quoted cell.
        let mut end = 0;
        let mut closed = 0;
        let mut is_open = false;
        for at in memchr::memchr_iter(b'"', bytes) {
            if is_open {
                (closed, is_open) = (at + 1, false);
            } else if at == closed || [separator, b'\n', b'\r'].contains(&bytes[at - 1]) {
                (end, is_open) = (line_end(closed, at).unwrap_or(end), true);
            }
        }
        if is_open { end } else { line_end(closed, bytes.len()).unwrap_or(end) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::layout;

    #[test]
    fn parts_end_where_records_do() {
        let row = "1,\"a\nb\",2\n";
        let text = row.repeat(2_000_000);
        let text = text.as_str();
        let parts = TextParts::new(text.open().unwrap(), Some(b',')).some(100).unwrap();
        assert!(parts.len() > 5 && parts.iter().all(|part| part.bytes.len() % row.len() == 0));
        let before: usize = parts[..3].iter().map(|part| part.bytes.len()).sum();
        assert_eq!(parts[3].line, 1 + 2 * (before / row.len()));
        let all: Vec<u8> = parts.into_iter().flat_map(|part| part.bytes).collect();
        assert!(all == text.as_bytes(), "another text");
    }

    #[test]
    fn parts_have_the_rows_of_the_whole_whatever_quotes_are_in_cells() {
        let cells = ["thin\" pipe", "\"a \"\"b\"\"\nc\"", "\"\"", "5\"", "\"x\" \"y", "\"\n\"\"\"", "1"];
        let row = |i: usize| format!("{};{};{}\n", cells[i % 7], cells[i / 7 % 7], cells[i / 49 % 7]);
        let text = (0..500_000).map(row).collect::<Vec<_>>().concat();
        let text = text.as_str();
        let records = |bytes: &[u8]| -> Vec<csv::ByteRecord> {
            layout::reader(bytes, b';').into_byte_records().map(Result::unwrap).collect()
        };
        let parts = TextParts::new(text.open().unwrap(), Some(b';')).some(100).unwrap();
        let read: Vec<csv::ByteRecord> = parts.iter().flat_map(|part| records(&part.bytes)).collect();
        assert!(parts.len() > 3 && read.len() == 500_000 && read == records(text.as_bytes()));
    }

    #[test]
    fn a_line_without_end_is_refused() {
        let endless = Box::new((&b"a,b\n1,"[..]).chain(std::io::repeat(b'7')));
        let refusal = TextParts::new(endless, Some(b',')).some(2).unwrap_err();
        assert!(refusal.text.contains("line 2 has more than 64 MB"), "{refusal}");
        let open = Box::new((&b"a,b\n1,\""[..]).chain(std::io::repeat(b'\n')));
        let refusal = TextParts::new(open, Some(b',')).some(2).unwrap_err();
        assert!(refusal.text.contains("line 2 has more than 64 MB"), "{refusal}");
    }
}
