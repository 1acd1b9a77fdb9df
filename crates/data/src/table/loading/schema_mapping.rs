//! Converts a table to the inputs and labels of a run's schema. Columns are matched by name and classes by
//! value, and numbers are standardised with the schema's statistics.

use super::people;
use crate::{
    disclosure::ReportRule,
    encode_target,
    table::{
        ParsedTable, TableOptions, TableReadError,
        diagnostics::spellings::MergedSpellings,
        parsing::{cell, exact_text, packed::word_id, rows::plain_number},
        typing::{
            categories::UNPOOLED_MAX,
            dates,
            identifiers::has_leading_zero,
            inference::{CellMapping, NumberReader},
            units::{self, RemovedUnits},
        },
    },
};
use causes::{Code, Message};
use rayon::prelude::*;
use spec::schema::{
    Column, ColumnKind, MIN_REPORTED_ROWS, Moments, POOLED_VALUE, TableSchema, TargetScale, normalise_value,
};
use std::collections::BTreeMap;

/// Number of rows converted per block, chosen to fit in the CPU cache.
const BLOCK: usize = 4 << 10;
/// Number of rows converted before their cells are freed.
const AT_ONCE: usize = 1 << 18;

/// The mapping from a table's columns to a model's inputs and label.
#[derive(Debug)]
pub(in crate::table) struct SchemaMapping<'a> {
    columns: Vec<ColumnSource<'a>>,
    label: Option<ColumnSource<'a>>,
    scale: Option<TargetScale>,
    /// Length of a model's input.
    dimension: usize,
    pub(in crate::table) counts: CellCounts,
}

/// What the mapping to a schema does to a table's cells, for the summary.
#[derive(Debug, Default)]
pub(in crate::table) struct CellCounts {
    /// Number of missing values in the schema's input columns.
    pub(in crate::table) missing: usize,
    /// For each column, the number of cells whose category is not in the schema. They are treated as missing.
    pub(in crate::table) unknown: BTreeMap<String, usize>,
    /// For each column, the number of cells that are encoded as [`POOLED_VALUE`].
    pub(in crate::table) pooled: BTreeMap<String, usize>,
    /// For each column, the units that are removed from its numbers.
    pub(in crate::table) units: BTreeMap<String, RemovedUnits>,
}

impl CellCounts {
    /// Adds the counts of another table.
    pub(in crate::table) fn add(&mut self, other: &Self) {
        self.missing += other.missing;
        for (sums, counts) in [(&mut self.unknown, &other.unknown), (&mut self.pooled, &other.pooled)] {
            for (column, cells) in counts {
                *sums.entry(column.clone()).or_default() += cells;
            }
        }
        for (column, removed) in &other.units {
            self.units.entry(column.clone()).or_default().merge(removed);
        }
    }

    /// Counts the cells of the schema's column `name`.
    fn add_column(&mut self, name: &str, source: &ColumnSource<'_>, sheet: &ParsedTable, is_input: bool) {
        let raw = sheet.column(source.at);
        let words = source.meaning.words.iter().copied().zip(raw.counts.iter().copied());
        let numbers =
            raw.cells.iter().filter(|cell| !cell.is_nan()).map(|cell| (source.meaning.value(cell), 1));
        let values = if let ColumnKind::Category { values } = source.kind { &values[..] } else { &[] };
        let pool = values.iter().position(|value| value == POOLED_VALUE).map(|index| index as f64);
        // A plain number is never missing or unknown, so only category codes need checking.
        let has_codes = !values.is_empty() && (is_input || pool.is_some());
        let (mut unknown, mut pooled) = (0, 0);
        for (x, cells) in words.chain(numbers.take(if has_codes { raw.numbers() } else { 0 })) {
            if x.is_nan() {
                self.missing += if is_input { cells } else { 0 };
            } else if !values.is_empty() && x < 0.0 {
                unknown += cells;
            } else if Some(x) == pool {
                pooled += cells;
            }
        }
        self.unknown.extend((unknown > 0).then(|| (name.to_owned(), unknown)));
        self.pooled.extend((pooled > 0).then(|| (name.to_owned(), pooled)));
        self.units.extend(source.removed_units.clone().map(|removed| (name.to_owned(), removed)));
    }
}

/// Connects a table column to the model inputs that it fills.
#[derive(Debug)]
struct ColumnSource<'a> {
    at: usize,
    meaning: CellMapping,
    kind: &'a ColumnKind,
    /// The text that is removed from the column's numbers.
    removed_units: Option<RemovedUnits>,
    /// Offset of the column's first input within a row.
    first: usize,
}

/// Matches a table to a schema. If `labelled` is set, the label column is required too.
pub(super) fn map_to_schema<'a>(
    sheet: &ParsedTable,
    schema: &'a TableSchema,
    keys: &TableOptions,
    labelled: bool,
) -> Result<SchemaMapping<'a>, TableReadError> {
    let fitter = SchemaMapper { sheet, keys };
    let places = sheet.header().locate(&schema.columns, keys)?;
    let mut columns = Vec::new();
    let mut first = 0;
    let mut counts = CellCounts::default();
    for (column, at) in schema.columns.iter().zip(places) {
        let source = ColumnSource { first, ..fitter.source(column, at, false)? };
        counts.add_column(&column.name, &source, sheet, true);
        first += column.kind.inputs();
        columns.push(source);
    }
    let label = if labelled {
        let at = sheet.header().locate_label(&schema.label, keys)?;
        let source = fitter.source(&schema.label, at, true)?;
        counts.add_column(&schema.label.name, &source, sheet, false);
        Some(source)
    } else {
        None
    };
    Ok(SchemaMapping { columns, label, scale: schema.quantity(), dimension: first, counts })
}

/// Appends the unscaled values of the table's column `at` to `values`. A category that the schema does not list is
/// [`UNKNOWN`]. Returns the number of such cells.
pub(in crate::table) fn column_values(
    sheet: &ParsedTable,
    keys: &TableOptions,
    column: &Column,
    at: usize,
    is_label: bool,
    values: &mut Vec<f64>,
) -> Result<usize, TableReadError> {
    let source = SchemaMapper { sheet, keys }.source(column, at, is_label)?;
    let start = values.len();
    values.reserve_exact(sheet.len());
    sheet.column(at).cells.append_to(values, 0..sheet.len());
    values[start..].par_iter_mut().with_min_len(BLOCK).for_each(|cell| {
        let value = source.meaning.value(*cell);
        *cell = if value.is_finite() { value } else { f64::NAN };
    });
    let is_category = matches!(column.kind, ColumnKind::Category { .. });
    Ok(values[start..].iter().filter(|value| is_category && **value < 0.0).count())
}

impl SchemaMapping<'_> {
    /// Iterates over each row's label, which is a class index or a target encoded by [`encode_target`]. A missing
    /// label is `None`. The iterator is empty if the table was matched without labels.
    pub(in crate::table) fn labels(&self, sheet: &ParsedTable) -> impl Iterator<Item = Option<u32>> {
        let cells = self.label.iter().flat_map(move |label| {
            sheet.column(label.at).cells.iter().map(move |cell| label.meaning.value(cell))
        });
        cells.map(move |x| {
            let scaled = |scale: &TargetScale| encode_target(((x - scale.mean) / scale.std) as f32);
            (!x.is_nan()).then(|| self.scale.as_ref().map_or(x as u32, scaled))
        })
    }

    /// Returns a warning for each categorical column in which several spellings become one value.
    pub(super) fn spelling_warnings(&self, sheet: &ParsedTable, keys: &TableOptions) -> Vec<causes::Note> {
        let warning = |column: &ColumnSource<'_>| {
            let ColumnKind::Category { values } = column.kind else { return None };
            MergedSpellings::find(sheet, column.at, keys).warning(values)
        };
        self.columns.iter().chain(&self.label).filter_map(warning).collect()
    }

    /// Returns the exact sums of each numeric input column, in schema order.
    pub(in crate::table) fn moments(&self, sheet: &ParsedTable) -> Vec<Moments> {
        let numbers =
            self.columns.par_iter().filter(|column| matches!(column.kind, ColumnKind::Number { .. }));
        let sum = |column: &ColumnSource<'_>| {
            let cells = sheet.column(column.at).cells.iter();
            Moments::from_values(cells.map(|cell| column.meaning.value(cell)))
        };
        numbers.map(sum).collect()
    }

    /// Returns the inputs of `rows`, which must be in ascending order.
    pub(in crate::table) fn values(&self, sheet: &ParsedTable, rows: &[u32]) -> Vec<f32> {
        let mut values = vec![0.0; rows.len() * self.dimension];
        self.write(sheet, rows, &mut values);
        values
    }

    /// Returns the inputs of each row selection. The sheet's cells are freed along the way to limit peak
    /// memory, which leaves it empty.
    pub(in crate::table) fn into_values<const N: usize>(
        self,
        sheet: &mut ParsedTable,
        rows: [&[u32]; N],
    ) -> [Vec<f32>; N] {
        let mut values = rows.map(|rows| vec![0.0; rows.len() * self.dimension]);
        let mut ends = rows.map(<[u32]>::len);
        // Work backwards, so that the most recently allocated memory is freed first.
        for first in (0..sheet.len()).step_by(AT_ONCE).rev() {
            for ((rows, end), values) in rows.iter().zip(&mut ends).zip(&mut values) {
                let start = rows[..*end].partition_point(|row| (*row as usize) < first);
                let place = start * self.dimension..*end * self.dimension;
                self.write(sheet, &rows[start..*end], &mut values[place]);
                *end = start;
            }
            sheet.release(first);
        }
        values
    }

    /// Writes the inputs of `rows` into `values`, which must be zeroed.
    fn write(&self, sheet: &ParsedTable, rows: &[u32], values: &mut [f32]) {
        let blocks = values.par_chunks_mut(BLOCK * self.dimension).zip(rows.par_chunks(BLOCK));
        blocks.for_each(|(values, rows)| {
            let first = rows[0] as usize;
            let end = rows[rows.len() - 1] as usize + 1;
            let mut cells = Vec::with_capacity(end - first);
            for column in &self.columns {
                cells.clear();
                sheet.column(column.at).cells.append_to(&mut cells, first..end);
                let places = values.chunks_exact_mut(self.dimension).zip(rows);
                column.write(places.map(|(row, at)| (&mut row[column.first..], cells[*at as usize - first])));
            }
        });
    }
}

impl ColumnSource<'_> {
    /// Writes each cell's inputs at the start of its zeroed slice.
    fn write<'b>(&self, cells: impl Iterator<Item = (&'b mut [f32], f64)>) {
        let values = cells.map(|(place, cell)| (place, self.meaning.value(cell)));
        match self.kind {
            ColumnKind::Number { mean, std, .. } => {
                let std = if *std > 0.0 { *std } else { 1.0 };
                values.for_each(|(place, x)| {
                    place[0] = if x.is_nan() { 0.0 } else { ((x - mean) / std) as f32 };
                });
            }
            ColumnKind::YesNo {} => {
                values.for_each(|(place, x)| place[0] = if x.is_nan() { 0.5 } else { x as f32 });
            }
            ColumnKind::Category { .. } => {
                values.filter(|(_, x)| *x >= 0.0).for_each(|(place, x)| place[x as usize] = 1.0);
            }
        }
    }
}

/// Marker for a category value that the schema does not list.
const UNKNOWN: f64 = -1.0;

/// Finds the index of a cell among the values of a categorical column.
pub(in crate::table) struct CategoryIndices {
    /// The index of each value, keyed by its normalised spelling.
    indices: BTreeMap<String, f64>,
    /// The values that only case or spacing distinguishes from another. They match only their exact spelling.
    exact: BTreeMap<String, f64>,
    is_label: bool,
    /// Whether the values are 0 and 1, which a table may write as false and true.
    is_binary: bool,
    /// Whether the values tell `250.1` from `250.10`. No schema of an earlier release does.
    is_spelled: bool,
}

impl CategoryIndices {
    /// Indexes a schema's values. For the label, the owner's `classes` aliases are included.
    pub(in crate::table) fn new(
        values: &[String],
        keys: &TableOptions,
        is_label: bool,
    ) -> Result<Self, TableReadError> {
        let mut known = Self {
            indices: BTreeMap::new(),
            exact: BTreeMap::new(),
            is_label,
            is_binary: spec::schema::is_zero_and_one(values),
            is_spelled: values.iter().any(|value| exact_text::is_respelled(value)),
        };
        known.insert(values.iter().zip((0..).map(f64::from)).collect());
        // All aliases are resolved first, because one site's code may be the run's code for another class.
        let mut aliases = Vec::new();
        let has_aliases = is_label && !spec::schema::variables::are_unsurveyed(values);
        for (class, local) in keys.classes.iter().filter(|_| has_aliases) {
            let unknown = || {
                TableReadError::new(
                    "classes",
                    format!("`classes` names `{class}`, the run has {}", list(values)),
                )
            };
            aliases.push((local, known.get(class).ok_or_else(unknown)?));
        }
        known.insert(aliases);
        Ok(known)
    }

    fn insert(&mut self, spellings: Vec<(&String, f64)>) {
        let mut groups: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for (spelling, index) in spellings {
            groups.entry(normalise_value(spelling)).or_default().push((spelling.trim().to_owned(), index));
        }
        for (normalised, group) in groups {
            if let [(_, index)] = group[..] {
                self.indices.insert(normalised, index);
            } else {
                self.exact.extend(group);
            }
        }
    }

    fn get(&self, value: &str) -> Option<f64> {
        let normalised = || {
            let key = normalise_value(value);
            self.indices.get(&key).or_else(|| {
                // Programs differ in whether `Σ` at the end of a word becomes `ς` or `σ`.
                let wanted = key.contains(['ς', 'σ']).then(|| key.replace('ς', "σ"))?;
                self.indices.iter().find(|(name, _)| name.replace('ς', "σ") == wanted).map(|(_, index)| index)
            })
        };
        self.exact.get(value.trim()).or_else(normalised).copied()
    }

    /// Returns the index of a non-empty cell, NaN for a missing value, or a negative number for an unknown one.
    pub(in crate::table) fn find(&self, cell: &str, reader: &NumberReader<'_>) -> f64 {
        if let Some(index) = self.get(cell) {
            return index;
        }
        let value =
            plain_number(cell, b'.').filter(|_| !self.is_spelled).map(|(number, _)| number.to_string());
        if let Some(index) = value.as_deref().or(exact_text::unpadded(cell)).and_then(|value| self.get(value))
        {
            return index;
        }
        if let Some(index) =
            cell.parse::<i64>().ok().filter(|_| self.is_spelled).and_then(|_| self.get(&format!("{cell}.0")))
        {
            return index;
        }
        // Type inference reads the labels `+1` and `-1` as the classes 1 and -1.
        let number = (self.is_label && !self.is_spelled).then(|| reader.read(cell)).flatten();
        let number = number.filter(|(_, unit)| unit.is_empty() && !has_leading_zero(cell));
        match number.and_then(|(class, _)| self.indices.get(&(class + 0.0).to_string())) {
            Some(index) => *index,
            None if reader.keys.is_missing(cell) => f64::NAN,
            None if self.is_binary => {
                spec::schema::binary_code(cell).and_then(|code| self.get(code)).unwrap_or(UNKNOWN)
            }
            None => self.indices.get(POOLED_VALUE).copied().unwrap_or(UNKNOWN),
        }
    }
}

/// Lists the first classes for a message.
fn list(classes: &[String]) -> String {
    let more = if classes.len() > UNPOOLED_MAX { ", …" } else { "" };
    format!("{}{more}", classes[..classes.len().min(UNPOOLED_MAX)].join(", "))
}

struct SchemaMapper<'a> {
    sheet: &'a ParsedTable,
    keys: &'a TableOptions,
}

impl SchemaMapper<'_> {
    fn source<'b>(
        &self,
        column: &'b Column,
        at: usize,
        label: bool,
    ) -> Result<ColumnSource<'b>, TableReadError> {
        let (meaning, removed_units) = match &column.kind {
            ColumnKind::Number { unit: Some(unit), .. } if unit == dates::UNIT => {
                (dates::parse_column(self.sheet, at, self.keys)?, None)
            }
            ColumnKind::Number { unit, .. } => self.numbers(at, unit.as_deref())?,
            ColumnKind::YesNo {} => (self.answers(at)?, None),
            ColumnKind::Category { values } => (self.category(at, values, label)?, None),
        };
        Ok(ColumnSource { at, meaning, kind: &column.kind, removed_units, first: 0 })
    }

    /// Returns an error for `word` that gives the position of its first occurrence.
    fn refuse<T>(&self, at: usize, word: &str, expected: &str) -> Result<T, TableReadError> {
        let words = &self.sheet.column(at).words;
        let place = self.sheet.cell_location(at, |cell| {
            word_id(cell).map_or_else(|| cell.to_string() == word, |n| n > 0 && words[n - 1] == word)
        });
        let message =
            format!("{place}: `{word}` is not {expected}; correct it or name it in `missing_values`");
        Err(TableReadError::new("gaps", message).with_public_message(format!("{place}: not {expected}")))
    }

    /// Maps a numeric column. Also returns the units that are removed from its cells, if there are any.
    fn numbers(
        &self,
        at: usize,
        unit: Option<&str>,
    ) -> Result<(CellMapping, Option<RemovedUnits>), TableReadError> {
        let reader = NumberReader { decimal: self.sheet.decimal, keys: self.keys };
        let raw = self.sheet.column(at);
        // This site may use yes and no where another site has numbers.
        let answers = raw.numbers() == 0;
        let mut meaning = vec![f64::NAN; raw.words.len() + 1];
        let mut first_unit = None;
        let mut removed = RemovedUnits { numbers: raw.numbers(), ..RemovedUnits::default() };
        for (number, word) in raw.used_words() {
            let x = match reader.read(word) {
                Some((x, unit)) => {
                    removed.add(word, &unit, raw.counts[number]);
                    first_unit = first_unit.or(Some(unit).filter(|unit| !unit.is_empty()));
                    x
                }
                None if reader.is_missing(word) => f64::NAN,
                None => match cell::parse_bool(word).filter(|_| answers) {
                    Some(yes) => f64::from(yes),
                    None => return self.refuse(at, word, "a number"),
                },
            };
            meaning[number] = x;
        }
        if let (Some(own), Some(unit)) = (self.sheet.unit(at).or(first_unit), unit)
            && !units::is_same(&own, unit)
        {
            let name = &self.sheet.names()[at];
            let message = format!("column {name} is in {own}, in the run's schema it is in {unit}");
            return Err(TableReadError::new("units", message.clone()).with_public_message(message));
        }
        Ok((
            CellMapping { words: meaning, codes: None },
            Some(removed).filter(|removed| !removed.spellings.is_empty()),
        ))
    }

    fn answers(&self, at: usize) -> Result<CellMapping, TableReadError> {
        let raw = self.sheet.column(at);
        let is_binary = |cell: f64| cell.is_nan() || cell == 0.0 || cell == 1.0;
        if let Some(other) = raw.cells.iter().find(|&cell| !is_binary(cell)) {
            return self.refuse(at, &other.to_string(), "yes or no");
        }
        let mut meaning = vec![f64::NAN; raw.words.len() + 1];
        for (number, word) in raw.used_words() {
            let code = exact_text::unpadded(word)
                .filter(|code| ["0", "1"].contains(code) && !self.keys.is_missing(word));
            meaning[number] = match cell::parse_bool(word).or(code.map(|code| code == "1")) {
                Some(yes) => f64::from(yes),
                None if self.keys.is_missing(word) => f64::NAN,
                None => return self.refuse(at, word, "yes or no"),
            };
        }
        Ok(CellMapping { words: meaning, codes: None })
    }

    fn category(&self, at: usize, values: &[String], label: bool) -> Result<CellMapping, TableReadError> {
        let indices = CategoryIndices::new(values, self.keys, label)?;
        let raw = self.sheet.column(at);
        let reader = NumberReader { decimal: self.sheet.decimal, keys: self.keys };
        let of = |word: &str| indices.find(word, &reader);
        let mut codes: BTreeMap<u64, f64> = BTreeMap::new();
        for cell in raw.cells.iter().filter(|cell| !cell.is_nan()).take(raw.numbers()) {
            codes.entry(cell.to_bits()).or_insert_with(|| of(&cell.to_string()));
        }
        let words: Vec<f64> =
            std::iter::once(f64::NAN).chain(raw.words.iter().map(|word| of(word))).collect();
        let meaning = CellMapping { words, codes: Some(codes) };
        let is_strange = |cell| meaning.value(cell) == UNKNOWN;
        match label.then(|| raw.cells.iter().position(is_strange)).flatten() {
            None => Ok(meaning),
            Some(row) => Err(self.unknown_class(at, row, values)),
        }
    }

    /// Builds the error for a class that is not in the schema.
    ///
    /// Other machines learn the class name only if it occurs in several rows. They never learn its line,
    /// which together with the known classes would reveal a cell.
    fn unknown_class(&self, at: usize, row: usize, values: &[String]) -> TableReadError {
        let class = self.sheet.cell_text(at, row).unwrap_or_default();
        let cells = &self.sheet.column(at).cells;
        let wanted = cells.at(row).to_bits();
        let is_it = |cell: f64| cell.to_bits() == wanted;
        let is_class = people::read(self.sheet, self.keys).is_ok_and(|people| {
            let rule = ReportRule { minimum: MIN_REPORTED_ROWS, people: people.as_deref() };
            rule.count_values(cells.iter().map(|cell| is_it(cell).then_some(0)), 1)[0].is_some()
        });
        let place = self.sheet.cell_location(at, is_it);
        let class = spec::escape_control_characters(&class);
        let classes = spec::escape_control_characters(&list(values));
        let message = if is_class {
            Message::new(Code::UnknownClass)
                .shared_by(MIN_REPORTED_ROWS, "class", class)
                .public("classes", classes)
        } else {
            Message::new(Code::RareClass)
                .local("class", class)
                .local("classes", classes)
                .public("column", spec::escape_control_characters(&self.sheet.names()[at]))
                .public("minimum", MIN_REPORTED_ROWS)
        };
        TableReadError::from_message("classes", message.local("place", place))
    }
}
