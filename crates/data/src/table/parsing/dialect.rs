//! Rewrites two dialects of delimited text as standard CSV: columns aligned with runs of blanks, and cells in
//! single quotes. Each line stays one line, so messages have the line numbers of the file.

use super::{chunks::TextSource, layout};
use crate::table::{TableReadError, request::ReadRequest};
use std::io::{self, BufRead, BufReader, Read};

/// Number of leading lines inspected.
const LINES: usize = 400;
/// Maximum length of a line that is rewritten, in bytes. The chunker rejects a longer one.
const LINE_MAX: u64 = 128 << 20;

/// How a text departs from standard CSV.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::table) struct TextDialect {
    pub(in crate::table) separator: u8,
    /// Whether any run of spaces and tabs separates two cells.
    pub(in crate::table) is_aligned: bool,
    has_single_quotes: bool,
}

fn is_blank(byte: u8) -> bool {
    byte == b' ' || byte == b'\t'
}

/// Parses a single-quoted cell at the start of `rest`, with any spaces around it. Returns the text between the
/// quotes and the length of the cell. The cell must end on its line, and a quote inside it is doubled or follows a
/// backslash.
pub(super) fn single_quoted_cell(rest: &[u8], is_separator: impl Fn(u8) -> bool) -> Option<(&[u8], usize)> {
    let skip_spaces = |from: usize| {
        from + rest[from..].iter().take_while(|byte| **byte == b' ' && !is_separator(b' ')).count()
    };
    let open = skip_spaces(0);
    (rest.get(open) == Some(&b'\'')).then_some(())?;
    let mut at = open + 1;
    loop {
        match rest.get(at..)? {
            [b'\\' | b'\'', b'\'', ..] => at += 2,
            [b'\'', ..] => break,
            [] | [b'\r' | b'\n', ..] => return None,
            _ => at += 1,
        }
    }
    let end = skip_spaces(at + 1);
    rest.get(end)
        .is_none_or(|next| b"\r\n".contains(next) || is_separator(*next))
        .then(|| (&rest[open + 1..at], end))
}

/// Removes the escapes from the text between single quotes.
pub(super) fn unescape_single_quotes(cell: &str) -> String {
    cell.replace("''", "'").replace("\\'", "'")
}

impl TextDialect {
    /// Detects the dialect from the start of a text. Returns `None` for standard CSV.
    pub(in crate::table) fn detect(
        head: &str,
        separator: Option<u8>,
        request: ReadRequest<'_>,
    ) -> Option<Self> {
        let lines: Vec<&str> =
            layout::head(head).lines().filter(|line| !line.trim().is_empty()).take(LINES).collect();
        let quotes = !request.keeps_single_quotes() && lines.iter().any(|line| line.contains('\''));
        let aligned = Self { separator: b' ', is_aligned: true, has_single_quotes: quotes };
        if separator.is_none_or(|separator| separator == b' ') && aligned.fits_aligned(&lines, request) {
            return Some(aligned);
        }
        let candidates =
            b" |\t;,".iter().filter(|other| quotes && separator.is_none_or(|given| given == **other));
        let dialects =
            candidates.map(|&separator| Self { separator, is_aligned: false, has_single_quotes: true });
        let (dialect, quoted) = dialects
            .map(|dialect| (dialect, dialect.quoted_cells(&lines)))
            .max_by_key(|(_, quoted)| *quoted)?;
        (quoted > 0).then_some(dialect)
    }

    fn is_separator(self, byte: u8) -> bool {
        byte == self.separator || self.is_aligned && is_blank(byte)
    }

    /// Rewrites lines and splits them into cells.
    fn rows(self, lines: &[&str]) -> Vec<csv::StringRecord> {
        let mut text = Vec::new();
        let mut in_quotes = false;
        for line in lines {
            self.rewrite(line.as_bytes(), &mut in_quotes, &mut text);
            text.push(b'\n');
        }
        layout::reader(&text, self.separator).into_records().map_while(Result::ok).collect()
    }

    /// Returns the most common number of cells in a row, and the number of rows that have it.
    fn regular_rows(self, lines: &[&str]) -> (usize, usize) {
        layout::most_common(self.rows(lines).iter().map(csv::StringRecord::len))
    }

    /// Counts the single-quoted cells. Returns 0 if removing the quotes does not give a regular table.
    fn quoted_cells(self, lines: &[&str]) -> usize {
        let opens_cell = |line: &&str| {
            let before =
                |(at, _)| line[..at].trim_end_matches(|c| c == ' ' && self.separator != b' ').bytes().last();
            line.match_indices('\'').map(before).any(|byte| byte.is_none_or(|byte| byte == self.separator))
        };
        if !lines.iter().any(opens_cell) {
            return 0;
        }
        let plain = Self { has_single_quotes: false, ..self };
        let count = |dialect: Self| {
            let rows = dialect.rows(lines);
            rows.iter().flatten().filter(|cell| cell.trim_start().starts_with('\'')).count()
        };
        let unclosed = count(self);
        let quoted = count(plain).saturating_sub(unclosed);
        let (width, regular) = self.regular_rows(lines);
        let is_regular =
            width > 1 && 3 * regular >= 2 * lines.len() && regular >= plain.regular_rows(lines).1;
        if is_regular && quoted >= 10 * unclosed { quoted } else { 0 }
    }

    /// Returns whether runs of blanks give a regular table, and a single space or tab does not explain it better.
    fn fits_aligned(self, lines: &[&str], request: ReadRequest<'_>) -> bool {
        let has_run = |line: &&str| {
            line.starts_with([' ', '\t'])
                || line.as_bytes().windows(2).any(|pair| pair.iter().all(|byte| is_blank(*byte)))
        };
        if !lines.iter().any(has_run) {
            return false;
        }
        let rows = self.rows(lines);
        let (width, regular) = layout::most_common(rows.iter().map(csv::StringRecord::len));
        // A header may lack the cell above the row names.
        if width < 2 || 10 * (regular + 1) < 9 * rows.len() {
            return false;
        }
        let is_cut = |cell: &&str| cell.contains([',', ';', '|']) && !layout::is_number(cell);
        let cut_rows = rows.iter().filter(|row| row.iter().any(|cell| is_cut(&cell))).count();
        let single = |separator| Self { separator, is_aligned: false, ..self }.regular_rows(lines);
        let (tab_width, by_tabs) = single(b'\t');
        let (space_width, by_spaces) = single(b' ');
        2 * cut_rows < rows.len()
            && (tab_width < 2 || by_tabs < regular)
            && (space_width < 2
                || by_spaces < regular
                || by_spaces == regular && !request.numbers_columns_beyond(width))
    }

    /// Appends a line in standard CSV to `out`. `in_quotes` tracks a double-quoted cell across lines.
    fn rewrite(self, line: &[u8], in_quotes: &mut bool, out: &mut Vec<u8>) {
        let length = line.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1);
        let (mut rest, line_end) = line.split_at(length);
        if self.is_aligned && !*in_quotes {
            rest = rest.trim_ascii_start();
        }
        loop {
            rest = self.rewrite_cell(rest, in_quotes, out);
            if rest.is_empty() || self.is_aligned && rest.trim_ascii_start().is_empty() {
                break;
            }
            out.push(self.separator);
            rest = if self.is_aligned { rest.trim_ascii_start() } else { &rest[1..] };
        }
        out.extend_from_slice(line_end);
    }

    /// Appends the cell at the start of `rest` to `out`. Returns the rest from the next separator on.
    fn rewrite_cell<'a>(self, rest: &'a [u8], in_quotes: &mut bool, out: &mut Vec<u8>) -> &'a [u8] {
        if self.has_single_quotes
            && !*in_quotes
            && let Some((cell, end)) = single_quoted_cell(rest, |byte| self.is_separator(byte))
        {
            let needs_quotes = cell.is_empty() || cell.iter().any(|byte| b"\"',;\t| ".contains(byte));
            match str::from_utf8(cell) {
                Ok(cell) if needs_quotes => {
                    out.extend(format!("\"{}\"", unescape_single_quotes(cell).replace('"', "\"\"")).bytes());
                }
                _ => out.extend_from_slice(cell),
            }
            return &rest[end..];
        }
        let is_quoted = *in_quotes || rest.starts_with(b"\"");
        let ends_cell = |byte: &u8| {
            *in_quotes ^= is_quoted && *byte == b'"';
            !*in_quotes && self.is_separator(*byte)
        };
        let (cell, rest) = rest.split_at(rest.iter().position(ends_cell).unwrap_or(rest.len()));
        out.extend_from_slice(cell);
        rest
    }
}

/// A text that is rewritten as standard CSV while it is read.
pub(in crate::table) struct RewrittenText<'a> {
    pub(in crate::table) source: &'a dyn TextSource,
    pub(in crate::table) dialect: TextDialect,
}

impl TextSource for RewrittenText<'_> {
    fn open(&self) -> Result<Box<dyn Read + Send + '_>, TableReadError> {
        Ok(Box::new(RewritingReader {
            source: BufReader::with_capacity(1 << 16, self.source.open()?),
            dialect: self.dialect,
            in_quotes: false,
            line: Vec::new(),
            rewritten: io::Cursor::default(),
        }))
    }
}

struct RewritingReader<R> {
    source: R,
    dialect: TextDialect,
    in_quotes: bool,
    line: Vec<u8>,
    rewritten: io::Cursor<Vec<u8>>,
}

impl<R: BufRead> Read for RewritingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rewritten.fill_buf()?.is_empty() {
            self.line.clear();
            if self.source.by_ref().take(LINE_MAX).read_until(b'\n', &mut self.line)? == 0 {
                return Ok(0);
            }
            self.rewritten.set_position(0);
            self.rewritten.get_mut().clear();
            self.dialect.rewrite(&self.line, &mut self.in_quotes, self.rewritten.get_mut());
        }
        self.rewritten.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::TableOptions;

    fn rewritten(text: &str) -> Option<String> {
        let dialect = TextDialect::detect(text, None, ReadRequest::strict(&TableOptions::default(), None))?;
        Some(io::read_to_string(RewrittenText { source: &text, dialect }.open().unwrap()).unwrap())
    }

    #[test]
    fn dialects_become_standard_csv() {
        for (text, expected) in [
            ("  1.5   2 a\r\n 10.5 \t3 b  \r\n\n  7  8  \"c  d\"", "1.5 2 a\r\n10.5 3 b\r\n\n7 8 \"c  d\""),
            (" 1,5  2\n10,5 33\n", "1,5 2\n10,5 33\n"),
            ("1\t\t2\t3\n4\t5\t6\n7\t8\t\t\t9\n", "1 2 3\n4 5 6\n7 8 9\n"),
            (
                "1,'-1' \n2, 'a, \"b\"'\n3,'it''s'\n4,'it\\'s'\n",
                "1,-1\n2,\"a, \"\"b\"\"\"\n3,\"it's\"\n4,\"it's\"\n",
            ),
            ("'a';\"x\n'y';z\"\n'b';2\n'c';3\n'd';4\n", "a;\"x\n'y';z\"\nb;2\nc;3\nd;4\n"),
        ] {
            assert_eq!(rewritten(text).as_deref(), Some(expected), "{text}");
        }
    }

    #[test]
    fn standard_csv_is_left_alone() {
        for text in [
            "a,  b,  c\n1,  2,  3\n4,  5,  6\n",
            "a b c\n1  3\n4 5 6\n",
            "a\tb\tc\n1\t\t3\n4\t5\t6\n",
            "era,size,owner\n'90s,5,the boys'\n'80s,6,it's\n'70s,7,x\n",
            "a,b\n'=1+1,'-x\n'@a,2\n",
            "note,b\nsaid 'no' twice,1\nfine,2\n",
        ] {
            assert_eq!(rewritten(text), None, "{text}");
        }
    }
}
