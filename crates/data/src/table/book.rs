//! A workbook's sheet as the text that a reader of text then takes like any other: parted by tabs, with decimal points
//! and dates in one form, whatever the format of their cells.

use super::{Refusal, TableKeys, cell, cell::Mark, layout::too_wide, repeats};
use crate::{blank::Tolerance, unpack::is_endless};
use calamine::{Data, Reader, Sheets, open_workbook_auto_from_rs};
use spec::schema::COLUMNS_MAX;
use std::io::{BufReader, Cursor};

/// Most bytes that a workbook may become when it is unpacked.
pub(super) const LARGEST: u64 = 2 << 30;
/// Least bytes that a cell takes in memory.
const CELL: u64 = 24;
/// Bytes up to which empty cells are taken: a stray one in a sheet's last row makes a million rows.
const STRAY_BYTES: u64 = 512 << 20;
/// Rows with too many columns that may be strays.
const STRAYS: usize = 100;
/// Most rows that a spreadsheet has.
const SHEET_ROWS: usize = 1 << 20;

type Bytes<'a> = Cursor<&'a [u8]>;

/// Whether these are the first bytes of a workbook: a zip file, or an OLE container.
pub(super) fn is_book(bytes: &[u8]) -> bool {
    bytes.starts_with(b"PK\x03\x04") || bytes.starts_with(&[0xd0, 0xcf, 0x11, 0xe0])
}

/// The sheet that is named, or the first that holds a table; and a note if there are others.
pub(super) fn text(
    bytes: &[u8],
    keys: &TableKeys,
    tolerance: Tolerance,
) -> Result<(String, Option<String>), Refusal> {
    let broken = |error: &dyn std::fmt::Display| {
        Refusal::new("damaged", format!("is no workbook that can be read: {error}"))
    };
    if bytes.starts_with(b"PK") {
        let packed = bytes.len() as u64;
        let check = |size: u64| {
            if size <= LARGEST && !is_endless(packed, size) {
                return Ok(());
            }
            Err(Refusal::new("size", "becomes too large when unpacked: save the sheet as CSV"))
        };
        let mut archive = zip::ZipArchive::new(Cursor::new(bytes)).map_err(|error| broken(&error))?;
        let mut size = 0_u64;
        for at in 0..archive.len() {
            let file = archive.by_index_raw(at).map_err(|error| broken(&error))?;
            size = size.saturating_add(file.size());
        }
        check(size)?;
        if let Ok(content) = archive.by_name("content.xml") {
            let cells = repeats::cells(BufReader::new(content)).map_err(|error| broken(&error))?;
            let size = cells.saturating_mul(CELL);
            if size > STRAY_BYTES {
                check(size)?;
            }
        }
    }
    let mut book = open_workbook_auto_from_rs(Cursor::new(bytes)).map_err(|error| broken(&error))?;
    let names = book.sheet_names();
    let wanted: Vec<&String> =
        names.iter().filter(|name| keys.sheet.as_ref().is_none_or(|told| *name == told)).collect();
    if wanted.is_empty() {
        return Err(Refusal::new("sheet", format!("there is no such sheet; there are {names:?}")));
    }
    for name in wanted {
        let lines = Lines::read(keys, tolerance, |lines| {
            sheet(&mut book, name, lines).map_err(|error| broken(&error))
        })?;
        if lines.is_too_wide() {
            return Err(too_wide(lines.widest));
        }
        if lines.filled > 1 {
            let note = format!("of {} sheets `{name}`", names.len());
            return Ok((lines.text()?, (names.len() > 1).then_some(note)));
        }
    }
    Err(Refusal::new("sheet", "no sheet holds a table of two rows and two columns"))
}

/// Adds the rows of a sheet to `lines`.
fn sheet(book: &mut Sheets<Bytes<'_>>, name: &str, mut lines: Lines) -> Result<Lines, calamine::Error> {
    if let Sheets::Xlsx(book) = book {
        // Cell by cell: a range of all cells takes 20 times their text.
        let mut cells = book.worksheet_cells_reader(name)?;
        while let Some(cell) = cells.next_cell()?
            && !lines.is_too_wide()
        {
            let (row, column) = cell.get_position();
            lines.put(row, column, &Data::from(cell.get_value().clone()));
        }
    } else {
        let range = book.worksheet_range(name)?;
        for (row, column, cell) in range.used_cells() {
            lines.put(row as u32, column as u32, cell);
        }
    }
    lines.end();
    Ok(lines)
}

/// Rows of a sheet as text.
pub(super) struct Lines {
    writer: csv::Writer<Vec<u8>>,
    row: u32,
    cells: Vec<String>,
    /// Columns of the header, to which shorter rows are filled up: a sheet does not store the gaps at their ends.
    width: usize,
    /// Rows with at least two cells.
    filled: usize,
    /// Rows with more columns than are read, and the most that one has.
    wide: usize,
    widest: usize,
    /// Whether texts that are numbers are read with decimal commas.
    commas: bool,
    /// Whether such a text proves a decimal comma, and whether one proves a point.
    has_commas: bool,
    has_points: bool,
    /// If tolerant, empty rows are written too, so that no cell decides the position of another row.
    tolerance: Tolerance,
}

impl Lines {
    /// Lets `read` fill empty lines. A strict reader does so once more if the texts prove decimal commas.
    pub(super) fn read(
        keys: &TableKeys,
        tolerance: Tolerance,
        mut read: impl FnMut(Self) -> Result<Self, Refusal>,
    ) -> Result<Self, Refusal> {
        let lines = read(Self::new(keys.decimal == Some(','), tolerance))?;
        let guesses = keys.decimal.is_none() && tolerance == Tolerance::Strict;
        if guesses && lines.has_commas && !lines.has_points {
            read(Self::new(true, tolerance))
        } else {
            Ok(lines)
        }
    }

    /// Bytes of the text so far, but for its last rows.
    pub(super) fn bytes(&self) -> u64 {
        self.writer.get_ref().len() as u64
    }

    fn new(commas: bool, tolerance: Tolerance) -> Self {
        let writer = csv::WriterBuilder::new().delimiter(b'\t').flexible(true).from_writer(Vec::new());
        let has_commas = false;
        let has_points = false;
        let cells = Vec::new();
        Self {
            writer,
            row: 0,
            cells,
            width: 0,
            filled: 0,
            wide: 0,
            widest: 0,
            commas,
            has_commas,
            has_points,
            tolerance,
        }
    }

    /// A text, with a decimal point if it is a number.
    fn typed(&mut self, text: &str) -> String {
        let Some(bare) = cell::bare(text).filter(|_| !cell::is_date(text)) else { return text.to_owned() };
        self.has_commas |= cell::mark(&bare.text) == Mark::Comma;
        self.has_points |= cell::mark(&bare.text) == Mark::Point;
        match cell::number(&bare.text, ',').filter(|_| self.commas && bare.text.contains([',', '.'])) {
            Some(number) => format!("{number} {}", bare.unit).trim_end().to_owned(),
            None => text.to_owned(),
        }
    }

    /// Cells come row by row.
    pub(super) fn put(&mut self, row: u32, column: u32, cell: &Data) {
        if row != self.row {
            self.end();
            if self.tolerance == Tolerance::Tolerant {
                (self.row..row).skip(1).take(SHEET_ROWS).for_each(|_| self.end());
            }
            self.row = row;
        }
        let text = match cell {
            Data::String(text) => self.typed(text),
            other => shown(other),
        };
        if !text.is_empty() {
            self.cells.resize(self.cells.len().max(column as usize + 1), String::new());
            self.cells[column as usize] = text;
        }
    }

    /// Whether the sheet has too many columns, and not just a cell somewhere far to the right.
    fn is_too_wide(&self) -> bool {
        self.wide > STRAYS
    }

    pub(super) fn end(&mut self) {
        if self.tolerance == Tolerance::Tolerant && self.filled > 0 && self.cells.is_empty() {
            self.cells.resize(2, String::new());
        }
        if !self.cells.is_empty() {
            self.wide += usize::from(self.cells.len() > COLUMNS_MAX);
            self.widest = self.widest.max(self.cells.len());
            let values = self.cells.iter().filter(|cell| !cell.is_empty()).count();
            if values > 1 {
                self.filled += 1;
                // A header has few gaps, and is far wider than a title above it.
                if 2 * values > self.cells.len() && (2 * self.width..=COLUMNS_MAX).contains(&self.cells.len())
                {
                    self.width = self.cells.len();
                }
                self.cells.resize(self.cells.len().max(self.width), String::new());
            }
            self.writer.write_record(&self.cells).expect("memory takes every record");
            self.cells.clear();
        }
    }

    pub(super) fn text(self) -> Result<String, Refusal> {
        let bytes = self.writer.into_inner().map_err(|error| Refusal::new("damaged", error.to_string()))?;
        String::from_utf8(bytes).map_err(|error| Refusal::new("damaged", error.to_string()))
    }
}

fn shown(cell: &Data) -> String {
    match cell {
        Data::Empty => String::new(),
        Data::DateTime(date) => {
            let (year, month, day, hour, minute, second, _) = date.to_ymd_hms_milli();
            format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}")
        }
        Data::Error(_) => "#N/A".to_owned(),
        other => other.to_string(),
    }
}
