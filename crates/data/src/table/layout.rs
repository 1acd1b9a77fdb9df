//! Finds the table in the text: what parts its cells, what stands above it, whether it has a header.
//!
//! Decided by the first rows alone, by what is least surprising: rows of one width, and cells that no other separator
//! would cut.

use super::{Refusal, TableKeys, cell};
use spec::schema::COLUMNS_MAX;
use std::collections::{BTreeMap, BTreeSet};

const SEPARATORS: [(u8, &str); 5] =
    [(b',', "commas"), (b';', "semicolons"), (b'\t', "tabs"), (b'|', "bars"), (b' ', "spaces")];
/// Length of the beginning that is looked at before the whole is read, bytes.
const HEAD: usize = 256 << 10;
/// Length of the beginning for tables of thousands of columns, whose first rows are longer than [`HEAD`].
const LONG_HEAD: usize = 4 << 20;
/// Rows that are looked at.
const ROWS: usize = 400;

/// The form of a table.
#[derive(Debug, Clone)]
pub(super) struct Layout {
    pub(super) separator: u8,
    /// Records (without blank ones) above the header or the first row.
    pub(super) above: usize,
    pub(super) header: bool,
    /// Whether the row below the header holds units.
    pub(super) units: bool,
    /// Cells in a row.
    pub(super) width: usize,
    pub(super) names: Vec<String>,
    pub(super) unit_of: Vec<String>,
}

/// One way to part the cells of the first rows.
struct Parting {
    separator: u8,
    name: &'static str,
    /// Share of rows of another width, and of cells that another separator would cut.
    badness: f64,
    width: usize,
    rows: Vec<Vec<String>>,
}

/// The first rows without what stands above the table.
struct Body<'a> {
    rows: &'a [Vec<String>],
    /// Cells that stand between quotes.
    quoted: &'a BTreeSet<&'a str>,
    width: usize,
}

pub(super) fn reader(text: &[u8], separator: u8) -> csv::Reader<&[u8]> {
    csv::ReaderBuilder::new().has_headers(false).flexible(true).delimiter(separator).from_reader(text)
}

pub(super) fn is_number(cell: &str) -> bool {
    cell::bare(cell)
        .is_some_and(|bare| [',', '.'].iter().any(|&mark| cell::number(&bare.text, mark).is_some()))
}

fn filled(row: &[String]) -> usize {
    row.iter().filter(|cell| !cell.is_empty()).count()
}

/// The most common number, and how often it comes.
fn most_common(counts: impl Iterator<Item = usize>) -> (usize, usize) {
    let mut tally = BTreeMap::new();
    counts.for_each(|count| *tally.entry(count).or_insert(0) += 1);
    tally.into_iter().max_by_key(|&(width, times)| (times, width)).unwrap_or((0, 0))
}

/// The beginning of the text, up to the end of a line.
fn head(text: &str) -> &str {
    let cut = |at: usize| {
        let mut end = text.len().min(at);
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        if end < text.len() {
            text[..end].rfind('\n').map_or(&text[..end], |line| &text[..=line])
        } else {
            text
        }
    };
    let short = cut(HEAD);
    if short.len() < text.len() && short.lines().take(20).count() < 20 { cut(LONG_HEAD) } else { short }
}

/// Finds the table.
pub(super) fn find(text: &str, separator: Option<u8>, keys: &TableKeys) -> Result<Layout, Refusal> {
    let head = head(text);
    let quoted: BTreeSet<&str> = head.split('"').collect();
    let told = head.strip_prefix("sep=").and_then(|rest| rest.bytes().next());
    let separator = separator.or(told);
    let candidates = SEPARATORS.iter().filter(|(mark, _)| separator.is_none_or(|told| told == *mark));
    let mut partings: Vec<Parting> =
        candidates.filter_map(|&(mark, name)| part(head, &quoted, mark, name)).collect();
    partings.sort_by(|a, b| a.badness.total_cmp(&b.badness).then(b.width.cmp(&a.width)));
    let Some(best) = partings.first() else {
        return Err(Refusal::new(
            "separator",
            "has one column only; expected columns parted by commas, semicolons or tabs",
        ));
    };
    if best.width > COLUMNS_MAX {
        return Err(too_wide(best.width));
    }
    if let Some(next) = partings.get(1)
        && next.badness - best.badness < 0.02
        && best.separator != b'\t'
    {
        let said = format!("can be read as parted by {} or by {}: set `separator`", best.name, next.name);
        return Err(Refusal::new("separator", said));
    }
    if best.badness > 0.35 {
        let said = format!("rows have different numbers of cells, read as parted by {}", best.name);
        return Err(Refusal::new("separator", said));
    }
    let (typical, _) = most_common(best.rows.iter().map(|row| filled(row)));
    let above = best.rows.iter().position(|row| 2 * filled(row) > typical).unwrap_or(0);
    let rows = &best.rows[above..];
    if rows.len() < 2 {
        return Err(Refusal::new("header", "has no row below the header"));
    }
    let (width, _) = most_common(rows.iter().skip(1).map(Vec::len));
    let body = Body { rows, quoted: &quoted, width: width.max(1) };
    let (header, names) = body.header(keys.header)?;
    let units = header && body.has_units();
    let unit_of = if units { rows[1].clone() } else { Vec::new() };
    Ok(Layout { separator: best.separator, above, header, units, width: body.width, names, unit_of })
}

/// The first rows, parted by one separator; nothing if that gives one column.
fn part(head: &str, quoted: &BTreeSet<&str>, separator: u8, name: &'static str) -> Option<Parting> {
    let records = reader(head.as_bytes(), separator).into_records().map_while(Result::ok);
    let rows = records.map(|record| record.iter().map(|cell| cell.trim().to_owned()).collect::<Vec<_>>());
    let rows: Vec<Vec<String>> = rows.filter(|row| filled(row) > 0).take(ROWS).collect();
    let (width, times) = most_common(rows.iter().map(Vec::len));
    if width < 2 {
        return None;
    }
    let mut all = 0;
    let mut odd = 0;
    for cell in rows.iter().flatten().filter(|cell| !cell.is_empty()) {
        all += 1;
        let other =
            SEPARATORS[..4].iter().any(|&(other, _)| other != separator && cell.as_bytes().contains(&other));
        let is_cut = other && !is_number(cell) && !quoted.contains(cell.as_str());
        odd += usize::from(cell.contains('"') || is_cut);
    }
    let badness =
        (rows.len() - times) as f64 / rows.len() as f64 + f64::from(odd as u32) / f64::from(all.max(1));
    Some(Parting { separator, name, badness, width, rows })
}

impl Body<'_> {
    /// Cells of a column below the first row that hold something.
    fn column(&self, at: usize) -> impl Iterator<Item = &String> {
        self.rows[1..].iter().filter_map(move |row| row.get(at)).filter(|cell| !cell::is_gap(cell))
    }

    /// The first row as names, in the columns that they belong to.
    fn first(&self) -> Result<Vec<String>, Refusal> {
        let mut first = self.rows[0].clone();
        // numpy's comment sign.
        if let Some(rest) = first[0].strip_prefix('#') {
            first[0] = String::from(rest.trim());
            if first[0].is_empty() && first.len() == self.width + 1 {
                first.remove(0);
            }
        }
        // R's write.table names the columns, but not that of the row names. Without quotes `1,5,0` below `crp,ill` is
        // a decimal comma.
        if first.len() + 1 == self.width {
            let is_name = |cell: &String| !is_number(cell) || self.quoted.contains(cell.as_str());
            if !self.rows[1..].iter().filter_map(|row| row.first()).all(is_name) {
                let said = format!(
                    "the header names {} columns, the rows have {} cells: decimal commas between commas?",
                    first.len(),
                    self.width
                );
                return Err(Refusal::new("separator", said));
            }
            first.insert(0, String::new());
        }
        Ok(first)
    }

    /// Whether the first row names the columns, and their names or numbers.
    fn header(&self, told: Option<bool>) -> Result<(bool, Vec<String>), Refusal> {
        let first = self.first()?;
        let header = match told {
            Some(told) => told,
            None => self.is_header(&first)?,
        };
        let mut names = if header { first } else { (0..self.width).map(|at| at.to_string()).collect() };
        while names.len() > self.width && names.last().is_some_and(String::is_empty) {
            names.pop();
        }
        if names.len() > self.width {
            let said =
                format!("the header names {} columns, the rows have {} cells", names.len(), self.width);
            return Err(Refusal::new("header", said));
        }
        names.resize(self.width, String::new());
        let names: Vec<String> = names.iter().map(|name| cell::unguard(name).to_owned()).collect();
        let mut seen = BTreeSet::new();
        match names.iter().find(|name| !name.is_empty() && !seen.insert(name.as_str())) {
            Some(twice) => Err(Refusal::new("header", format!("two columns are called `{twice}`"))),
            None => Ok((header, names)),
        }
    }

    /// A word above numbers is a name; a number above numbers, or a word that its column repeats, is none.
    fn is_header(&self, first: &[String]) -> Result<bool, Refusal> {
        let typed = |cell: &str| is_number(cell) || cell::is_date(cell);
        let mut for_it = 0;
        let mut against = 0;
        for (at, cell) in first.iter().enumerate().filter(|(_, cell)| !cell::is_gap(cell)) {
            let (all, numbers) =
                self.column(at).fold((0, 0), |(all, n), cell| (all + 1, n + usize::from(typed(cell))));
            let mostly = numbers * 10 >= all * 8 && all > 0;
            for_it += usize::from(mostly && !typed(cell));
            let is_value = if typed(cell) { mostly } else { self.column(at).any(|other| other == cell) };
            against += usize::from(is_value);
        }
        let whole: Vec<Option<i64>> =
            first.iter().filter(|cell| !cell.is_empty()).map(|cell| cell.parse().ok()).collect();
        let counts = |from: i64| whole.iter().zip(from..).all(|(found, due)| *found == Some(due));
        let numbers: BTreeSet<i64> = whole.iter().flatten().copied().collect();
        let years = whole.iter().flatten().count() == against
            && numbers.len() == against
            && numbers.iter().all(|year| (1800..2200).contains(year));
        if whole.len() > 2 && (counts(0) || counts(1)) || for_it > 0 && years {
            return Ok(true);
        }
        match (for_it, against) {
            (_, 0) => Ok(true),
            (0, _) if !(years && against > 1) => Ok(false),
            _ => Err(Refusal::new("header", "the first line is half names, half values: set `header`")),
        }
    }

    /// Whether the second row holds no number where all others do.
    fn has_units(&self) -> bool {
        let (Some(second), true) = (self.rows.get(1), self.rows.len() > 3) else { return false };
        let numeric = |at: usize| {
            let cells =
                || self.rows[2..].iter().filter_map(|row| row.get(at)).filter(|cell| !cell::is_gap(cell));
            cells().count() > 0 && cells().all(|cell| is_number(cell))
        };
        let above_numbers = (0..self.width).filter(|&at| numeric(at)).filter_map(|at| second.get(at));
        let words = above_numbers.filter(|cell| !cell::is_gap(cell)).count();
        let gaps = second.iter().all(|cell| cell::is_gap(cell));
        (words > 0 || gaps) && !second.iter().any(|cell| is_number(cell))
    }
}

/// Refusal of a table with more columns than are read.
pub(super) fn too_wide(columns: usize) -> Refusal {
    Refusal::new("size", format!("has {columns} columns, at most {COLUMNS_MAX} are read"))
}
