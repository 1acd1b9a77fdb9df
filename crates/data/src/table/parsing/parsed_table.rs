//! A parsed table, before its column types are inferred.

use super::{
    cell::{self, DecimalMarkHint},
    chunks::{TextChunk, TextChunker, TextSource},
    dialect::{RewrittenText, TextDialect},
    exact_text::{self, Exactness},
    header::TableHeader,
    layout::{self, TableLayout, TextOrigin},
    packed::word_id,
    rows::{self, DecimalMarkClue, DecimalMarkEvidence, ParsedRows, RawColumn},
};
use crate::{
    DataError,
    table::{
        TableOptions, TableReadError,
        computed::{self, ComputedColumns},
        discovery::{listing::TableFiles, partitioned::TablePart},
        formats::{
            content::TableContent,
            converted::ConvertedTable,
            decoding::{self, TextFile},
            json, parquet,
            workbook_values::report_uncomputed,
        },
        request::{ReadRequest, SECONDS},
    },
};
use causes::{Code, Note};
use std::path::Path;

/// Maximum number of trailing rows that are dropped as totals or notes.
const FOOTER_MAX: usize = 20;

/// The cells of a table by column, with the layout and decimal mark used to parse them.
#[derive(Debug)]
pub struct ParsedTable {
    /// The table's text if the file was read whole. Empty if it was streamed in chunks.
    pub(in crate::table) text: String,
    pub(in crate::table) layout: TableLayout,
    pub(in crate::table) rows: ParsedRows,
    pub(in crate::table) decimal: char,
    /// Whether the table comes from a workbook or Parquet file, whose cells are typed.
    pub(in crate::table) is_book: bool,
    /// Whether a copy in UTF-8 needs a byte order mark, which spreadsheets use to detect the encoding. It does if the file
    /// has one, or has another encoding.
    pub(in crate::table) marked: bool,
    /// Notes for the data owner on how the table was read.
    pub(in crate::table) notes: Vec<Note>,
    /// The files of a table that was written in parts. Empty for any other table.
    pub(in crate::table) parts: Vec<TablePart>,
    /// The columns that come from the names of partition folders.
    pub(in crate::table) partition_columns: Vec<String>,
    pub(in crate::table) computed: ComputedColumns,
}

impl ParsedTable {
    /// Reads a table file. UTF-8 text is streamed in chunks, and anything else is read whole.
    fn open_file(path: &Path, request: ReadRequest<'_>) -> Result<Self, DataError> {
        if let Some(file) = TextFile::find(path, request.keys).map_err(DataError::read(path))?
            && let Some((sheet, _)) = Self::from_delimited(&file, request).map_err(DataError::table(path))?
        {
            return Ok(sheet);
        }
        Self::from_bytes(request.read_table(path)?, request).map_err(DataError::table(path))
    }

    /// Reads one file, or several Parquet files as one table.
    pub(in crate::table) fn open_files(
        table: &TableFiles,
        request: ReadRequest<'_>,
    ) -> Result<Self, DataError> {
        let mut sheet = match table.single_file() {
            Some(file) => Self::open_file(file, request)?,
            None => Self::from_converted(parquet::convert_files(table, request)?, request)
                .map_err(DataError::table(&table.path))?,
        };
        sheet.notes.extend(table.notes.iter().cloned());
        Ok(sheet)
    }

    /// Parses a table from the contents of a file.
    ///
    /// # Errors
    /// If the file is not a table, or is ambiguous. The error names the key that would resolve an ambiguity.
    pub fn read(bytes: Vec<u8>, keys: &TableOptions) -> Result<Self, TableReadError> {
        let mut sheet = Self::from_bytes(bytes, ReadRequest::strict(keys, None))?;
        computed::apply(&mut sheet, keys, "")?;
        Ok(sheet)
    }

    /// Parses the contents of a file, and keeps its text.
    pub(in crate::table) fn from_bytes(
        bytes: Vec<u8>,
        request: ReadRequest<'_>,
    ) -> Result<Self, TableReadError> {
        let bytes = match TableContent::read(bytes, request)? {
            TableContent::Converted(table) => return Self::from_converted(table, request),
            TableContent::Text(bytes) => bytes,
        };
        let marked = decoding::has_bom(&bytes) || str::from_utf8(&bytes).is_err();
        let (text, note) = decoding::decode(bytes, request.keys.encoding.as_deref())?;
        // Old Macs end lines with CR alone.
        let mut text =
            if text.contains('\n') || !text.contains('\r') { text } else { text.replace('\r', "\n") };
        let (mut sheet, dialect) = Self::from_delimited(&text.as_str(), request)?.expect("text is UTF-8");
        if let Some(dialect) = dialect {
            let rewritten =
                std::io::read_to_string(RewrittenText { source: &text.as_str(), dialect }.open()?);
            text = rewritten.map_err(|error| TableReadError::new("damaged", error.to_string()))?;
        }
        sheet.notes.splice(..0, note.map(Note::remark));
        Ok(Self { text, marked, ..sheet })
    }

    fn from_converted(table: ConvertedTable, request: ReadRequest<'_>) -> Result<Self, TableReadError> {
        let ConvertedTable { text, is_exact, notes, durations, uncomputed, parts, partition_columns, texts } =
            table;
        let keys = &request.keys.with_header(is_exact.then_some(true).or(request.keys.header));
        let origin = if is_exact { TextOrigin::Records } else { TextOrigin::Workbook };
        let source = text.as_str();
        let mut sheet = Self::from_text(
            &source,
            first_chunk(&source)?,
            Some(b'\t'),
            origin,
            &texts,
            ReadRequest { keys, ..request },
        )?
        .expect("text is UTF-8");
        let TableLayout { unit_of, width, .. } = &mut sheet.layout;
        for column in durations.into_iter().filter(|column| column < width) {
            unit_of.resize(unit_of.len().max(*width), String::new());
            SECONDS.clone_into(&mut unit_of[column]);
        }
        sheet.notes.splice(..0, notes);
        let warning = report_uncomputed(&uncomputed, &sheet, request)?;
        sheet.notes.extend(warning);
        Ok(Self { text, parts, partition_columns, ..sheet })
    }

    /// Parses a text file, and returns its dialect unless that is standard CSV. Returns `None` if it is not UTF-8.
    fn from_delimited(
        text: &dyn TextSource,
        request: ReadRequest<'_>,
    ) -> Result<Option<(Self, Option<TextDialect>)>, TableReadError> {
        let keys = request.keys;
        let separator = decoding::validate_character("separator", keys.separator, decoding::SEPARATORS)?;
        let first = first_chunk(text)?;
        if let Some(types) = text.snapshot_types() {
            let keys = &keys.with_header(Some(true));
            return Ok(Self::from_text(
                text,
                first,
                Some(b'\t'),
                TextOrigin::Records,
                &types,
                ReadRequest { keys, ..request },
            )?
            .map(|sheet| (sheet, None)));
        }
        let Ok(head) = std::str::from_utf8(&first.bytes) else { return Ok(None) };
        let dialect = TextDialect::detect(head, separator, request);
        let sheet = if let Some(dialect) = dialect {
            let text = RewrittenText { source: text, dialect };
            let origin = if dialect.is_aligned { TextOrigin::Aligned } else { TextOrigin::Delimited };
            Self::from_text(&text, first_chunk(&text)?, Some(dialect.separator), origin, &[], request)?
        } else {
            let start = first.bytes[..first.bytes.len().min(1 << 10)].to_vec();
            Self::from_text(text, first, separator, TextOrigin::Delimited, &[], request)
                .map_err(|error| json::explain_stray_lines(error, &start))?
        };
        Ok(sheet.map(|sheet| (sheet, dialect)))
    }

    /// Parses standard CSV that starts with the chunk `first`. `texts` lists the columns that were stored as text.
    /// Returns `None` if it is not UTF-8.
    fn from_text(
        text: &dyn TextSource,
        first: TextChunk,
        separator: Option<u8>,
        origin: TextOrigin,
        texts: &[usize],
        ReadRequest { keys, schema, .. }: ReadRequest<'_>,
    ) -> Result<Option<Self>, TableReadError> {
        let is_book = matches!(origin, TextOrigin::Workbook | TextOrigin::Records);
        let configured = decoding::validate_character("decimal", keys.decimal, decoding::DECIMALS)?;
        let Ok(head) = std::str::from_utf8(&first.bytes) else { return Ok(None) };
        if first.is_last && head.trim().is_empty() {
            return Err(TableReadError::new("damaged", "is empty"));
        }
        let mut layout = layout::find(head, separator, origin, keys)?;
        layout.keeps_blank_rows = keys.run.keeps_blank_rows;
        layout.texts = texts.iter().filter_map(|column| layout.names.get(*column).cloned()).collect();
        layout.local_strata =
            keys.run.nominal.local_strata.iter().map(|name| keys.local_name(name).to_owned()).collect();
        layout.shared.clone_from(&keys.run.nominal.shared);
        layout.is_for_older_model = keys.run.is_for_older_model;
        layout.exactness = exact_text::from_header(&layout, keys, schema);
        let mut decimal = match configured {
            // Workbook numbers were converted to text with a decimal point.
            _ if is_book => b'.',
            Some(configured) => configured,
            None if first.is_last => b'.',
            // Guess the decimal mark from the first rows, which usually avoids parsing a long file twice.
            None => {
                let parts = TextChunker::new(Box::new(layout::head(head).as_bytes()), Some(layout.separator));
                let read = rows::read(parts, &layout, b'.', &[]);
                let rows = read.ok().flatten();
                rows.and_then(|rows| detect_decimal_mark(&rows.evidence, &layout, keys).ok()).unwrap_or(b'.')
            }
        };
        drop(first);
        let missing = keys.missing_numbers();
        let read = |layout: &TableLayout, decimal| {
            rows::read(TextChunker::new(text.open()?, Some(layout.separator)), layout, decimal, &missing)
        };
        let Some(mut rows) = read(&layout, decimal)? else { return Ok(None) };
        let mut has_lost_codes = false;
        for (column, exactness) in rows.columns.iter().zip(&mut layout.exactness) {
            if *exactness < Exactness::Spelling
                && keys.run.keeps_codes
                && !layout.is_for_older_model
                && column.has_lost_codes()
            {
                (*exactness, has_lost_codes) = (Exactness::Code, true);
            }
        }
        if has_lost_codes {
            drop(rows);
            let Some(again) = read(&layout, decimal)? else { return Ok(None) };
            rows = again;
        }
        if configured.is_none() && !is_book {
            let found = detect_decimal_mark(&rows.evidence, &layout, keys)?;
            if found != decimal {
                decimal = found;
                drop(rows);
                let Some(again) = read(&layout, decimal)? else { return Ok(None) };
                rows = again;
                detect_decimal_mark(&rows.evidence, &layout, keys)?;
            }
        }
        let decimal = decimal as char;
        let mut sheet = Self {
            text: String::new(),
            layout,
            rows,
            decimal,
            is_book,
            marked: false,
            notes: Vec::new(),
            parts: Vec::new(),
            partition_columns: Vec::new(),
            computed: ComputedColumns::default(),
        };
        sheet.drop_footer();
        sheet.notes.extend(exact_text::marker_warnings(&sheet, keys));
        if sheet.is_empty() {
            return Err(TableReadError::new("header", "has no row below the header"));
        }

        sheet.notes.extend(crate::table::diagnostics::code_spellings::warnings(&sheet, text, keys)?);
        Ok(Some(sheet))
    }

    /// Frees all rows except the first `rows`, along with the line numbers.
    pub(in crate::table) fn release(&mut self, rows: usize) {
        self.rows.lines = Vec::new();
        self.rows.columns.iter_mut().for_each(|column| column.cells.truncate(rows));
    }

    /// Returns whether a trailing row is a totals row or a note such as `Source:` followed by text.
    fn is_footer(&self, row: usize) -> bool {
        let columns = &self.rows.columns;
        let filled = columns.iter().filter(|column| word_id(column.cells.at(row)) != Some(0)).take(3).count();
        let caption = columns.first().and_then(|column| {
            let word = word_id(column.cells.at(row)).filter(|&word| word > 0 && column.counts[word] == 1)?;
            Some(&column.words[word - 1])
        });
        caption
            .is_some_and(|word| cell::is_total(word) || word.ends_with(':') && filled < columns.len().min(3))
    }

    /// Removes trailing totals and notes.
    fn drop_footer(&mut self) {
        let rows = (2..self.rows.len).rev().take(if self.layout.origin == TextOrigin::Records {
            0
        } else {
            FOOTER_MAX
        });
        if let Some(first) = rows.take_while(|row| self.is_footer(*row)).last() {
            self.rows.columns.iter_mut().for_each(|column| column.truncate(first));
            self.rows.lines.truncate(first);
            self.rows.below += self.rows.len - first;
            self.rows.len = first;
        }
        let skipped =
            |count: usize, text: &str| Note::remark(text).with(crate::notes::SKIPPED_LINES, [count]);
        match self.rows.below {
            0 => {}
            1 => self.notes.push(skipped(1, "a line below the table left out")),
            more => self.notes.push(skipped(more, &format!("{more} lines below the table left out"))),
        }
        let [empty, short] = self.rows.irregular;
        let lines = |number| crate::table::diagnostics::summary::count(number, "line", "lines");
        if self.layout.above > 0 {
            let text = format!("{} above the table left out", lines(self.layout.above));
            self.notes.push(if self.layout.header {
                skipped(self.layout.above, &text)
            } else {
                Note::warning(Code::NoHeader, text)
            });
        }
        if self.layout.units {
            self.notes.push(skipped(1, "a row of units at the top of the table left out"));
        }
        if empty > 0 {
            self.notes
                .push(skipped(empty, &format!("{} without any value in the table left out", lines(empty))));
        }
        if short > 0 {
            let text = format!(
                "fewer cells than columns in {}: check that no value is in another column",
                lines(short)
            );
            self.notes.push(Note::warning(Code::ShortRows, text));
        }
        if !self.layout.header {
            self.notes.push(Note::warning(Code::NoHeader, "no header, columns are numbered from 0"));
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

    pub(in crate::table) fn column(&self, at: usize) -> &RawColumn {
        &self.rows.columns[at]
    }

    pub(in crate::table) fn header(&self) -> TableHeader<'_> {
        TableHeader(self.names())
    }

    /// Finds a column by name, ignoring differences in spelling such as case.
    pub(in crate::table) fn find(&self, name: &str) -> Option<usize> {
        self.header().find(name)
    }

    /// Finds the column that the configuration key `key` refers to, or returns an error.
    pub(in crate::table) fn require(&self, key: &'static str, name: &str) -> Result<usize, TableReadError> {
        self.header().require(key, name)
    }

    /// Returns a column's unit from the units row below the header, if there is one.
    pub(in crate::table) fn unit(&self, at: usize) -> Option<String> {
        let unit = self.layout.unit_of.get(at)?.trim_matches(['(', ')', '[', ']']);
        (!cell::is_missing(unit)).then(|| unit.to_owned())
    }

    /// Returns the text of a cell, or `None` if it is empty.
    pub(in crate::table) fn cell_text(&self, column: usize, row: usize) -> Option<String> {
        let column = self.column(column);
        let cell = column.cells.at(row);
        match word_id(cell) {
            None => Some(cell.to_string()),
            Some(0) => None,
            Some(word) => Some(column.words[word - 1].clone()),
        }
    }

    /// Formats the line and column of the first cell that matches `is_leaf_dataset`, without revealing its content.
    pub(in crate::table) fn cell_location(&self, column: usize, is_there: impl Fn(f64) -> bool) -> String {
        let row = self.column(column).cells.iter().position(is_there).unwrap_or(0);
        format!("line {}, column {}", self.rows.lines[row], self.names()[column])
    }
}

fn first_chunk(text: &dyn TextSource) -> Result<TextChunk, TableReadError> {
    Ok(TextChunker::new(text.open()?, None).next_chunks(1)?.pop().unwrap_or_default())
}

/// Determines the decimal mark from the evidence of all columns or, if that is unclear, of those that are read.
fn detect_decimal_mark(
    evidence: &DecimalMarkEvidence,
    layout: &TableLayout,
    keys: &TableOptions,
) -> Result<u8, TableReadError> {
    decimal_mark_of(evidence, layout, &|_| true).or_else(|_| {
        decimal_mark_of(evidence, layout, &|column| exact_text::is_read(keys, &layout.names[column]))
    })
}

/// Determines the decimal mark from the columns that count. The error names the cells that are ambiguous or conflict.
fn decimal_mark_of(
    evidence: &DecimalMarkEvidence,
    layout: &TableLayout,
    counts: &dyn Fn(usize) -> bool,
) -> Result<u8, TableReadError> {
    let place = |clue: &DecimalMarkClue| format!("line {}, column {}", clue.line, layout.names[clue.column]);
    let shown = |clue: &DecimalMarkClue| format!("`{}` ({})", clue.cell, place(clue));
    let unclear = |clue: &DecimalMarkClue| {
        let digits: String = clue.cell.chars().filter(char::is_ascii_digit).collect();
        let message = format!("{} can be {digits} or a fraction: set `decimal`", shown(clue));
        TableReadError::new("decimal", message)
            .with_public_message(format!("{}: the decimal mark is not clear", place(clue)))
    };
    let comma = evidence.first_clue(DecimalMarkHint::Comma, counts);
    let point = evidence.first_clue(DecimalMarkHint::Point, counts);
    let maybe_comma = evidence.first_clue(DecimalMarkHint::EitherComma, counts);
    let maybe_point = evidence.first_clue(DecimalMarkHint::EitherPoint, counts);
    match (comma, point, maybe_comma, maybe_point) {
        (Some(a), Some(b), ..) => {
            let message =
                format!("decimal comma in {}, decimal point in {}: set `decimal`", shown(a), shown(b));
            Err(TableReadError::new("decimal", message).with_public_message(format!(
                "{} and {}: two decimal marks",
                place(a),
                place(b)
            )))
        }
        (Some(sure), None, _, Some(maybe)) if !sure.cell.contains('.') => Err(unclear(maybe)),
        (Some(_), ..) => Ok(b','),
        (None, None, Some(either), _) => Err(unclear(either)),
        (None, None, None, Some(either)) if layout.separator != b',' => Err(unclear(either)),
        _ => Ok(b'.'),
    }
}
