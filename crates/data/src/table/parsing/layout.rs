//! Detects the layout of delimited text: the separator, any title lines above the table, and the header.
//!
//! Only the first rows are inspected. The best separator gives rows of equal width, and cells that contain no
//! other separator.

use super::{cell, chunks::RecordReader};
use crate::table::{TableOptions, TableReadError, typing::units::is_plain_unit};
use spec::schema::COLUMNS_MAX;
use std::collections::{BTreeMap, BTreeSet};

const SEPARATORS: [(u8, &str); 5] =
    [(b',', "commas"), (b';', "semicolons"), (b'\t', "tabs"), (b'|', "bars"), (b' ', "spaces")];
/// Number of leading bytes inspected to detect the layout.
const HEAD: usize = 256 << 10;
/// Number of leading bytes inspected for very wide tables, whose first rows do not fit in [`HEAD`].
const LONG_HEAD: usize = 4 << 20;
/// Maximum number of rows inspected.
const ROWS: usize = 400;
/// The highest badness with which a separator is accepted.
const BADNESS_MAX: f64 = 0.35;
/// Stands for a doubled quote in the set of quoted texts.
const ESCAPED_QUOTE: &str = "\0";

/// What a row of units may say about a column without a unit.
const TYPE_NAMES: [&str; 14] = [
    "text",
    "string",
    "date",
    "id",
    "code",
    "unit",
    "units",
    "yyyy-mm-dd",
    "dd.mm.yyyy",
    "m/f",
    "yes/no",
    "y/n",
    "0/1",
    "1/2",
];

/// The detected layout of a table.
#[derive(Debug, Clone)]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(in crate::table) struct TableLayout {
    pub(in crate::table) separator: u8,
    /// Number of non-blank records above the header, or above the first row if there is no header.
    pub(in crate::table) above: usize,
    pub(in crate::table) header: bool,
    /// Whether the row below the header holds units.
    pub(in crate::table) units: bool,
    /// Number of cells in a row.
    pub(in crate::table) width: usize,
    pub(in crate::table) names: Vec<String>,
    pub(in crate::table) unit_of: Vec<String>,
    pub(in crate::table) origin: TextOrigin,
    /// How much of its cells' text each column of the file keeps.
    pub(in crate::table) exactness: Vec<super::exact_text::Exactness>,
    /// The columns that a database or a Parquet file stores as text.
    pub(in crate::table) texts: BTreeSet<String>,
    /// Whether codes are read by their value and dates in UTC, as when a model of an earlier release was fitted.
    pub(in crate::table) is_for_older_model: bool,
    /// The columns that a run uses only as strata within this site.
    pub(in crate::table) local_strata: Vec<String>,
    /// The normalised names in the run of the columns that only some of its analyses read as codes.
    pub(in crate::table) shared: Vec<String>,
    /// Whether a row of empty cells is kept if another row follows.
    pub(in crate::table) keeps_blank_rows: bool,
    /// Whether a last row with one number is kept if it fits the rows above.
    pub(in crate::table) keeps_sparse_rows: bool,
}

/// What a text was made from, which limits how irregular its rows can be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::table) enum TextOrigin {
    /// A file with a separator between its cells.
    Delimited,
    /// Columns aligned with blanks. A short row is an error, because it does not show which cell is missing.
    Aligned,
    /// A workbook, which may have titles and footnotes.
    Workbook,
    /// A format with named columns, such as Parquet. Every line below the header is a row.
    Records,
}

/// The first rows, split with one candidate separator.
struct SeparatorCandidate {
    separator: u8,
    name: &'static str,
    /// The fraction of rows with an unusual width, plus the fraction of cells that contain another separator
    /// or a stray quote.
    badness: f64,
    /// The badness without the cells that contain another separator.
    shape_badness: f64,
    /// Whether all rows have the same width.
    is_regular: bool,
    width: usize,
    rows: Vec<Vec<String>>,
}

/// The first rows of the table, without any title lines.
struct SampleRows<'a> {
    rows: &'a [Vec<String>],
    /// The cell texts that appear between quotes.
    quoted: &'a BTreeSet<&'a str>,
    width: usize,
    origin: TextOrigin,
}

pub(in crate::table) fn reader(text: &[u8], separator: u8) -> csv::Reader<&[u8]> {
    csv::ReaderBuilder::new().has_headers(false).flexible(true).delimiter(separator).from_reader(text)
}

pub(in crate::table) fn is_number(cell: &str) -> bool {
    cell::split_unit(cell)
        .is_some_and(|bare| [',', '.'].iter().any(|&mark| cell::parse_number(&bare.text, mark).is_some()))
}

fn year(cell: &str) -> Option<u16> {
    cell.parse().ok().filter(|year| (1800..2200).contains(year))
}

fn filled(row: &[String]) -> usize {
    row.iter().filter(|cell| !cell.is_empty()).count()
}

/// Returns the most common value and its frequency.
pub(in crate::table) fn most_common(counts: impl Iterator<Item = usize>) -> (usize, usize) {
    let mut tally = BTreeMap::new();
    counts.for_each(|count| *tally.entry(count).or_insert(0) += 1);
    tally.into_iter().max_by_key(|&(width, times)| (times, width)).unwrap_or((0, 0))
}

/// Returns the prefix of `text` used for detection, cut at a line end.
pub(in crate::table) fn head(text: &str) -> &str {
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

/// Detects the layout from the start of `text`.
pub(in crate::table) fn find(
    text: &str,
    separator: Option<u8>,
    origin: TextOrigin,
    keys: &TableOptions,
) -> Result<TableLayout, TableReadError> {
    let head = head(text);
    let escaped = head.replace("\"\"", ESCAPED_QUOTE);
    let quoted: BTreeSet<&str> = head.split('"').chain(escaped.split('"')).collect();
    let specified = head.strip_prefix("sep=").and_then(|rest| rest.bytes().next());
    let separator = separator.or(specified);
    let candidates =
        SEPARATORS.iter().filter(|(mark, _)| separator.is_none_or(|specified| specified == *mark));
    let mut partings: Vec<SeparatorCandidate> =
        candidates.map(|&(mark, name)| try_separator(head, &quoted, mark, name)).collect();
    if is_single_column(&partings, origin, keys) {
        partings.truncate(1);
    } else {
        partings.retain(|parting| parting.width > 1);
    }
    discount_punctuation(&mut partings, head);
    partings.sort_by(|a, b| a.badness.total_cmp(&b.badness).then(b.width.cmp(&a.width)));
    let Some(best) = partings.first() else {
        return Err(TableReadError::new(
            "separator",
            "has one column only; expected columns separated by commas, semicolons or tabs",
        ));
    };
    if best.width > COLUMNS_MAX {
        return Err(too_wide(best.width));
    }
    if let Some(next) = partings.get(1)
        && next.badness - best.badness < 0.02
        && best.separator != b'\t'
    {
        let message =
            format!("can be read as separated by {} or by {}: set `separator`", best.name, next.name);
        return Err(TableReadError::new("separator", message));
    }
    // Punctuation does not put tabs or a configured separator in doubt, unless that separator is common in text itself.
    let is_certain = best.separator == b'\t' || matches!(separator, Some(b';' | b'|'));
    let badness = if is_certain { best.shape_badness } else { best.badness };
    if badness > BADNESS_MAX && origin != TextOrigin::Records {
        return Err(if best.is_regular { doubtful_cells(best) } else { irregular_rows(head, best) });
    }
    let (typical, _) = most_common(best.rows.iter().map(|row| filled(row)));
    let above = best
        .rows
        .iter()
        .position(|row| origin == TextOrigin::Records || 2 * filled(row) > typical)
        .unwrap_or(0);
    let may_have_title = origin == TextOrigin::Delimited && keys.header != Some(false);
    let above = above + usize::from(may_have_title && is_split_title(head, best, above));
    let rows = &best.rows[above..];
    if rows.len() < 2 {
        return Err(TableReadError::new("header", "has no row below the header"));
    }
    let (width, _) = most_common(rows.iter().skip(1).map(Vec::len));
    let body = SampleRows { rows, quoted: &quoted, width: width.max(1), origin };
    let (header, names) = body.header(keys)?;
    let units = header && origin != TextOrigin::Records && body.has_units(keys);
    let known = |cell: &String| if is_plain_unit(cell) { cell.clone() } else { String::new() };
    let unit_of = if units { rows[1].iter().map(known).collect() } else { Vec::new() };
    Ok(TableLayout {
        exactness: Vec::new(),
        texts: BTreeSet::new(),
        local_strata: Vec::new(),
        shared: Vec::new(),
        is_for_older_model: false,
        keeps_blank_rows: false,
        keeps_sparse_rows: keys.run.nominal.is_analysis,
        separator: best.separator,
        above,
        header,
        units,
        width: body.width,
        names,
        unit_of,
        origin,
    })
}

/// Returns whether the row `at` is a title such as `Ward A, 2026`, which the separator splits like a header. A title has a
/// space after the separator, and the line below it has none and consists of names.
fn is_split_title(head: &str, best: &SeparatorCandidate, at: usize) -> bool {
    let Some([_, names, records @ ..]) = best.rows.get(at..) else { return false };
    let punctuation = format!("{} ", char::from(best.separator));
    let is_filled =
        |line: &&str| line.bytes().any(|byte| byte != best.separator && !byte.is_ascii_whitespace());
    let is_prose = head.lines().filter(is_filled).skip(at).take(2).map(|line| line.contains(&punctuation));
    if !is_prose.eq([true, false]) || names.len() != best.width {
        return false;
    }
    let body = SampleRows {
        rows: &best.rows[at + 1..],
        quoted: &BTreeSet::new(),
        width: best.width,
        origin: TextOrigin::Delimited,
    };
    let is_name = |(column, name): (usize, &String)| {
        let is_value =
            cell::is_missing(name) || is_number(name) || cell::is_date(name) || is_plain_unit(name);
        !is_value && body.column(column).all(|cell| cell != name)
    };
    // A record would hardly have an unusual value in two such columns.
    let is_uniform = |column: &usize| {
        let is_numeric = body.column(*column).count() > 0 && body.column(*column).all(|cell| is_number(cell));
        is_numeric || body.has_only_common_values(*column)
    };
    records.len() >= 10
        && names.iter().enumerate().all(is_name)
        && (0..best.width).filter(is_uniform).count() >= 2
}

/// If one separator splits all rows evenly and no other fits the first row, treats the others as punctuation.
fn discount_punctuation(candidates: &mut [SeparatorCandidate], head: &str) {
    let is_readable = candidates.iter().any(|other| other.separator != b' ' && other.badness <= BADNESS_MAX);
    let mut fitting = candidates.iter_mut().filter(|other| {
        other.separator != b' ' && other.rows.first().is_some_and(|row| row.len() == other.width)
    });
    let (Some(only), None) = (fitting.next(), fitting.next()) else { return };
    // The real separator does not fit a title, or a header without a cell for row names. A comma in `Ward A, 2026` may.
    let first_line = head.trim_start().lines().next().unwrap_or_default();
    let is_prose =
        only.separator != b'\t' && first_line.contains(&format!("{} ", char::from(only.separator)));
    if only.is_regular && !(is_readable && is_prose) {
        only.badness = only.shape_badness;
    }
}

/// Returns whether an analysis reads a table as one column, which the first candidate gives.
fn is_single_column(candidates: &[SeparatorCandidate], origin: TextOrigin, keys: &TableOptions) -> bool {
    let [first, others @ ..] = candidates else { return false };
    let is_named = || first.rows.first().is_some_and(|header| keys.run.nominal.names(&header[0]));
    // R writes a column with row names as two words in each line. Other spaces are part of the values.
    let has_row_names = |other: &SeparatorCandidate| {
        let names: BTreeSet<&String> = other.rows.iter().map(|row| &row[0]).collect();
        names.len() == other.rows.len() && other.rows[1..].iter().all(|row| row.len() == 2)
    };
    keys.run.nominal.is_analysis
        && first.width == 1
        && (first.badness == 0.0 || origin == TextOrigin::Records)
        && others
            .iter()
            .all(|other| other.width < 2 || other.separator == b' ' && is_named() && !has_row_names(other))
}

/// Builds the error for regular rows whose cells put the separator in doubt.
fn doubtful_cells(best: &SeparatorCandidate) -> TableReadError {
    let message = format!(
        "many cells contain a quote or another separator, read as separated by {}: put double quotes around such cells \
         and double the quotes inside them, or set `separator`",
        best.name
    );
    TableReadError::new("separator", message)
}

/// Builds the error for a text that no separator splits into regular rows. It names two lines that differ.
fn irregular_rows(head: &str, best: &SeparatorCandidate) -> TableReadError {
    let mut records = RecordReader::new(head.as_bytes(), best.separator, 1);
    let mut widths = Vec::new();
    while widths.len() < ROWS
        && let Some((line, record)) = records.next_record()
    {
        let filled = record.iter().filter(|cell| !cell.trim_ascii().is_empty()).count();
        // Spaces that align columns do not separate cells.
        widths.extend(
            (filled > 0).then_some((line, if best.separator == b' ' { filled } else { record.len() })),
        );
    }
    let (usual, _) = most_common(widths.iter().map(|(_, width)| *width));
    let regular = widths.iter().position(|(_, width)| *width == usual).unwrap_or(0);
    // Lines above the first regular one may be titles, so they come last.
    let other = widths[regular..].iter().chain(&widths[..regular]).find(|(_, width)| *width != usual);
    let example = other.map_or_else(String::new, |(line, width)| {
        format!(" ({width} in line {line}, but {usual} in line {})", widths[regular].0)
    });
    let name = best.name;
    let message = format!(
        "rows have different numbers of cells, read as separated by {name}{example}: put double quotes around cells that \
         contain {name}, write a missing value as NA, or set `separator`"
    );
    TableReadError::new("separator", message)
}

/// Splits the first rows with `separator` and scores the result.
fn try_separator(
    head: &str,
    quoted: &BTreeSet<&str>,
    separator: u8,
    name: &'static str,
) -> SeparatorCandidate {
    let records = reader(head.as_bytes(), separator).into_records().map_while(Result::ok);
    let rows = records.map(|record| record.iter().map(|cell| cell.trim().to_owned()).collect::<Vec<_>>());
    let rows: Vec<Vec<String>> = rows.filter(|row| filled(row) > 0).take(ROWS).collect();
    let (width, times) = most_common(rows.iter().map(Vec::len));
    let mut all = 0;
    let (mut odd, mut with_quotes) = (0, 0);
    for cell in rows.iter().flatten().filter(|cell| !cell.is_empty()) {
        all += 1;
        if cell.contains('"') && quoted.contains(cell.replace('"', ESCAPED_QUOTE).as_str()) {
            continue;
        }
        let other =
            SEPARATORS[..4].iter().any(|&(other, _)| other != separator && cell.as_bytes().contains(&other));
        let is_cut = other && !is_number(cell) && !quoted.contains(cell.as_str());
        odd += u32::from(cell.contains('"') || is_cut);
        with_quotes += u32::from(cell.contains('"'));
    }
    let fraction = |cells: u32| f64::from(cells) / f64::from(all.max(1));
    let irregular = (rows.len() - times) as f64 / rows.len() as f64;
    let (badness, shape_badness) = (irregular + fraction(odd), irregular + fraction(with_quotes));
    SeparatorCandidate {
        separator,
        name,
        badness,
        shape_badness,
        is_regular: times == rows.len(),
        width,
        rows,
    }
}

impl SampleRows<'_> {
    /// Iterates over a column's non-missing cells below the first row.
    fn column(&self, at: usize) -> impl Iterator<Item = &String> {
        self.rows[1..].iter().filter_map(move |row| row.get(at)).filter(|cell| !cell::is_missing(cell))
    }

    /// Returns the first row as column names, aligned with the data columns.
    fn first(&self) -> Result<Vec<String>, TableReadError> {
        let mut first = self.rows[0].clone();
        // NumPy starts its header line with a comment sign.
        if let Some(rest) = first[0].strip_prefix('#').filter(|_| self.origin != TextOrigin::Records) {
            first[0] = String::from(rest.trim());
            if first[0].is_empty() && first.len() == self.width + 1 {
                first.remove(0);
            }
        }
        // R's `write.table` has no header cell for the row names. But an unquoted `1,5,0` below `crp,ill`
        // indicates a decimal comma instead.
        if first.len() + 1 == self.width {
            let is_name = |cell: &String| !is_number(cell) || self.quoted.contains(cell.as_str());
            if self.origin != TextOrigin::Aligned
                && !self.rows[1..].iter().filter_map(|row| row.first()).all(is_name)
            {
                let message = format!(
                    "the header names {} columns, the rows have {} cells: are decimal commas being read as \
                     separators?",
                    first.len(),
                    self.width
                );
                return Err(TableReadError::new("separator", message));
            }
            first.insert(0, String::new());
        }
        Ok(first)
    }

    /// Returns whether the first row is a header, and the column names. Without a header, the names are the
    /// column indices.
    fn header(&self, keys: &TableOptions) -> Result<(bool, Vec<String>), TableReadError> {
        let (first, specified) = (self.first()?, keys.header);
        let header = match specified {
            Some(specified) => specified,
            None => match self.is_header(&first) {
                Err(_) if keys.run.nominal.is_analysis && self.names_two_years(&first) => true,
                guess => guess?,
            },
        };
        let mut names = if header { first } else { (0..self.width).map(|at| at.to_string()).collect() };
        while names.len() > self.width && names.last().is_some_and(String::is_empty) {
            names.pop();
        }
        if names.len() > self.width {
            let message =
                format!("the header names {} columns, the rows have {} cells", names.len(), self.width);
            return Err(TableReadError::new("header", message));
        }
        names.resize(self.width, String::new());
        let mut names: Vec<String> =
            names.iter().map(|name| cell::unescape_formula(name).to_owned()).collect();
        // A column without a name is ignored, so a repeated name only matters if it is read.
        let mut seen = BTreeSet::new();
        for name in &mut names {
            if !seen.insert(name.clone()) && !keys.leaves_out(name) && !super::exact_text::is_read(keys, name)
            {
                name.clear();
            }
        }
        let mut seen = BTreeSet::new();
        match names.iter().find(|name| !name.is_empty() && !seen.insert(name.as_str())) {
            Some(twice) if specified.is_none() => {
                Err(TableReadError::new("header", format!("two columns are called `{twice}`"))
                    .with_public_message("two columns have the same name"))
            }
            Some(twice) => Err(TableReadError::new("header", format!("two columns are called `{twice}`"))),
            None => Ok((header, names)),
        }
    }

    /// Guesses whether the first row is a header. Text above a numeric column suggests that it is. A number
    /// above numbers, or a word that recurs in its column, suggests that it is not.
    fn is_header(&self, first: &[String]) -> Result<bool, TableReadError> {
        let typed = |cell: &str| is_number(cell) || cell::is_date(cell);
        let mut for_it = 0;
        let (mut against, mut recurring, mut novel) = (0, 0, 0);
        for (at, cell) in first.iter().enumerate().filter(|(_, cell)| !cell::is_missing(cell)) {
            let (all, numbers) =
                self.column(at).fold((0, 0), |(all, n), cell| (all + 1, n + usize::from(typed(cell))));
            let mostly = numbers * 10 >= all * 8 && all > 0;
            // `1stFlrSF` and `24h` are names, unless the numbers below have the same suffix.
            let suffix =
                |cell: &str| cell::split_unit(cell).map(|number| number.unit).filter(|unit| !unit.is_empty());
            let is_shared = |own: String| self.column(at).any(|other| suffix(other).as_ref() == Some(&own));
            let is_typed = cell::is_date(cell) || is_number(cell) && suffix(cell).is_none_or(is_shared);
            for_it += usize::from(mostly && !is_typed);
            let is_value = if is_typed { mostly } else { self.column(at).any(|other| other == cell) };
            against += usize::from(is_value || !mostly && self.has_form_of_column(at, cell));
            recurring += usize::from(is_value && !is_typed && !mostly);
            novel += usize::from(!is_value && !is_typed && !mostly && self.has_only_common_values(at));
        }
        let whole: Vec<Option<i64>> =
            first.iter().filter(|cell| !cell.is_empty()).map(|cell| cell.parse().ok()).collect();
        let counts = |from: i64| whole.iter().zip(from..).all(|(found, expected)| *found == Some(expected));
        let numbers: BTreeSet<i64> = whole.iter().flatten().copied().collect();
        let years = against > 0
            && whole.iter().flatten().count() == against
            && numbers.len() == against
            && numbers.iter().all(|year| (1800..2200).contains(year));
        if whole.len() > 2 && (counts(0) || counts(1)) || for_it > 0 && years || self.names_years(first) {
            return Ok(true);
        }
        // One remark in a record that also has a missing value would pass for a name.
        let has_missing_value =
            first.iter().any(|cell| ["NA", "N/A", "NULL", "NaN", "?"].contains(&cell.as_str()));
        match (for_it, against) {
            (_, 0) if for_it > 1 || !has_missing_value => Ok(true),
            // A category may be named like its column, as `smoker` is. Every numeric column has a name here.
            _ if against == recurring && for_it + novel > recurring && !has_missing_value => Ok(true),
            (0, 0) => Err(TableReadError::new("header", "the first line has a missing value: set `header`")),
            (0, _) if !(years && against > 1) => Ok(false),
            _ => Err(TableReadError::new("header", "the first line has both names and values: set `header`")),
        }
    }

    /// Returns whether each value of a column recurs, so that a record would hardly bring a new one.
    fn has_only_common_values(&self, at: usize) -> bool {
        let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
        self.column(at).for_each(|cell| *counts.entry(cell).or_default() += 1);
        counts.values().min().is_some_and(|fewest| *fewest > 1)
    }

    /// Returns whether a cell has the form of most cells below it, as `P0001` above `P0002`, or is an email address.
    fn has_form_of_column(&self, at: usize, cell: &str) -> bool {
        let form = |cell: &str| cell.replace(|c: char| c.is_ascii_digit(), "0");
        let is_alike =
            |other: &&String| form(other) == form(cell) || other.contains('@') && cell.contains('@');
        (cell.contains('@') || cell.bytes().filter(u8::is_ascii_digit).count() > 2)
            && 2 * self.column(at).filter(is_alike).count() > self.column(at).count()
    }

    /// Returns whether the only numbers in the first row are two consecutive years, above columns without any year.
    fn names_two_years(&self, first: &[String]) -> bool {
        let numbers: Vec<usize> = (0..first.len()).filter(|at| is_number(&first[*at])).collect();
        let [one, next] = numbers[..] else { return false };
        year(&first[one]).is_some_and(|earlier| year(&first[next]) == Some(earlier + 1))
            && self.column(one).chain(self.column(next)).all(|cell| year(cell).is_none())
    }

    /// Returns whether the first row has three or more ascending years above columns that hold no years, as in the
    /// World Bank's tables.
    fn names_years(&self, first: &[String]) -> bool {
        let numbers: Vec<(usize, &String)> =
            first.iter().enumerate().filter(|(_, cell)| is_number(cell)).collect();
        let is_name = |(at, cell): &(usize, &String)| {
            year(cell).is_some()
                && 2 * self.column(*at).filter_map(|cell| year(cell)).count() <= self.column(*at).count()
        };
        numbers.len() > 2 && numbers.iter().all(is_name) && numbers.is_sorted_by(|one, next| one.1 < next.1)
    }

    /// Returns whether the second row holds units: it has no numbers although the later rows do, and no cell that looks like
    /// part of a record.
    fn has_units(&self, keys: &TableOptions) -> bool {
        let (Some(second), true) = (self.rows.get(1), self.rows.len() > 3 && self.width > 1) else {
            return false;
        };
        let numeric = |at: usize| {
            let cells =
                || self.rows[2..].iter().filter_map(|row| row.get(at)).filter(|cell| !cell::is_missing(cell));
            cells().count() > 0 && cells().all(|cell| is_number(cell))
        };
        let is_bracketed = |cell: &str| cell.starts_with(['(', '[']) && cell.ends_with([')', ']']);
        let (mut known, mut unknown) = (0, BTreeSet::new());
        for (at, cell) in second.iter().enumerate().filter(|(_, cell)| !cell::is_missing(cell)) {
            let is_unit = is_plain_unit(cell) || is_bracketed(cell);
            let recurs = self.column(at).filter(|other| *other == cell).count() > 1;
            if is_number(cell) || recurs || keys.is_listed_in_gaps(cell) {
                return false;
            }
            match (numeric(at), is_unit) {
                (true, true) => known += 1,
                (_, false) if TYPE_NAMES.contains(&cell.to_lowercase().as_str()) => {}
                (true, false) if cell.starts_with(char::is_alphabetic) => drop(unknown.insert(cell)),
                (false, true) => {}
                _ => return false,
            }
        }
        // A single unknown word is more likely a remark in the first record.
        known > 0 || unknown.len() > 1 || second.iter().all(|cell| cell::is_missing(cell))
    }
}

/// Returns the error for a table with too many columns.
pub(in crate::table) fn too_wide(columns: usize) -> TableReadError {
    TableReadError::new("size", format!("has {columns} columns, at most {COLUMNS_MAX} are read"))
}
