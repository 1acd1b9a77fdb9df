//! Reads the columns of a table for an analysis: every row, on its original scale, with NaN for a missing value.
//!
//! An analysis has no label, and held-out rows only with `data.held_out`. The owner's `exclude`, `use` and `key` restrict its columns as they
//! do those of a training run.

use super::{description::disclose_table, survey_cells::Texts};
use crate::{
    DataError, DataSource, bound_contributions,
    dataset::KeyColumn,
    disclosure::{Disclosure, ReportRule, RowFingerprint, hash_bytes},
    table::{
        ParsedTable, SourceTables, TableOptions, TableReadError, TableSource, access,
        discovery::listing::locate,
        loading::{
            encode::CellReader,
            people::{self, PersonReader},
            schema_mapping::{CategoryIndices, column_values},
        },
        parsing::{header::TableHeader, packed::word_id, records::RecordTable, rows::plain_number},
        request::ReadRequest,
        typing::{inference, label},
    },
};
use algorithms::seed::mix;
use causes::EscapeName;
use spec::{
    ColumnSelection,
    schema::{
        Column, ColumnKind, ColumnSummary, MIN_REPORTED_ROWS, Moments, SiteDescription, TableSchema,
        normalise_name, normalise_value,
    },
};
use std::{collections::BTreeMap, path::PathBuf};

/// The values of the columns that an analysis reads.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TableColumns {
    /// One vector per column. A boolean is 0 or 1, a category is its index or -1 if the schema does not list it,
    /// and a missing value is NaN.
    pub values: Vec<Vec<f64>>,
    /// For each column, the number of cells that do not match the schema.
    pub unmatched: BTreeMap<String, usize>,
}

impl TableColumns {
    fn new(columns: usize) -> Self {
        Self { values: vec![Vec::new(); columns], unmatched: BTreeMap::new() }
    }

    pub(in crate::table) fn count_unmatched(&mut self, column: &Column, cells: usize) {
        if cells > 0 {
            *self.unmatched.entry(column.name.clone()).or_default() += cells;
        }
    }

    /// Reads columns for an analysis with differential privacy. No cell affects whether reading succeeds, or the values of
    /// another row. A cell that cannot be read is missing.
    ///
    /// Up to `rows_per_person` rows of each person are kept. Rows without an identifier are left out, and count as unmatched
    /// cells of the `person` column. Also returns the number of people before any filter, so that no refusal depends on what
    /// a filter keeps.
    ///
    /// # Errors
    /// Fails if the source is not a table, or if its configuration or a header does not fit `columns`.
    pub fn read_bounded(
        source: &DataSource,
        columns: &[Column],
        rows_per_person: u32,
    ) -> Result<(Self, u64), DataError> {
        let mut rows = RowsRead::default();
        let mut read = Self::read_records(source, columns, &mut rows)?;
        if rows.people.is_empty() {
            return Ok((read, rows.count));
        }
        bound_contributions(&mut read.values, &rows.kept_people, rows_per_person);
        Ok((read, crate::people::distinct(rows.people).len() as u64))
    }

    /// Reads the rows of several simulated sites like [`Self::read_bounded`], but keeps all rows of a person. Also returns
    /// each row's site and person, like [`AnalysisTables::sites`] and [`AnalysisTables::people`].
    ///
    /// # Errors
    /// Those of [`Self::read_bounded`].
    pub fn read_by_site(
        source: &DataSource,
        columns: &[Column],
    ) -> Result<(Self, KeyColumn, Option<Vec<u64>>), DataError> {
        let mut rows = RowsRead { sites: Some(BTreeMap::new()), ..RowsRead::default() };
        let read = Self::read_records(source, columns, &mut rows)?;
        Ok((read, rows.take_sites(), (!rows.people.is_empty()).then_some(rows.kept_people)))
    }

    pub(super) fn read_records(
        source: &DataSource,
        columns: &[Column],
        rows: &mut RowsRead,
    ) -> Result<Self, DataError> {
        let source = table_source(source)?;
        let mut read = Self::new(columns.len());
        let schema = match columns.split_last().filter(|_| rows.has_label) {
            Some((label, inputs)) => Some(TableSchema { label: label.clone(), columns: inputs.to_vec() }),
            None => {
                columns.first().map(|first| TableSchema { label: first.clone(), columns: columns.to_vec() })
            }
        };
        let keys = source.keys.clone();
        for files in locate(&source, &source.path, false)? {
            let table = RecordTable::open(&files, ReadRequest::tolerant(&keys, schema.as_ref()))?;
            read.add_records(&table, &files.name, columns, &source.keys, rows)
                .map_err(DataError::table(&files.path))?;
        }
        if source.keys.person_column().is_some() && rows.people.is_empty() {
            return Err(DataError::table(&source.path)(people::no_identifiers()));
        }
        Ok(read)
    }

    /// Appends the rows of a table that the filters keep.
    fn add_records(
        &mut self,
        table: &RecordTable,
        table_name: &str,
        columns: &[Column],
        keys: &TableOptions,
        rows: &mut RowsRead,
    ) -> Result<(), TableReadError> {
        let header = TableHeader(&table.names);
        let (indices, label) = locate_allowed(header, columns, keys, rows.has_label)?;
        let cells = CellReader::new(table, keys)?;
        let mut bound = Vec::new();
        for (column, index) in columns.iter().zip(indices) {
            let categories = match &column.kind {
                ColumnKind::Category { values } => {
                    Some(CategoryIndices::new(values, keys, label == Some(index))?)
                }
                _ => None,
            };
            bound.push((column, index, categories, 0));
        }
        let person_reader = PersonReader::new(table, keys)?.zip(keys.person_column());
        let key = keys.key.as_deref().filter(|_| rows.sites.is_some());
        let key = key.map(|key| header.require("key", key)).transpose()?;
        for record in table.records() {
            if let Some((reader, name)) = &person_reader {
                let Some(person) = reader.read(&record) else {
                    *self.unmatched.entry((*name).to_owned()).or_default() += 1;
                    continue;
                };
                rows.people.push(person);
                rows.kept_people.extend((!record.outcome.is_excluded).then_some(person));
            }
            rows.count += 1;
            if let Some(sites) = &mut rows.sites {
                let next = sites.len() as u32;
                let site =
                    *sites.entry(key.map_or(table_name, |key| record.cell(key)).to_owned()).or_insert(next);
                rows.kept_sites.extend((!record.outcome.is_excluded).then_some(site));
            }
            if let Some((name, _)) = record.outcome.fault {
                *self.unmatched.entry(name.to_owned()).or_default() += 1;
            }
            if record.outcome.is_excluded {
                continue;
            }
            rows.kept_positions.extend((!rows.texts.is_empty()).then_some(rows.count));
            let is_shifted = record.exceeds(table.names.len());
            let mut texts = rows.texts.iter_mut();
            for ((column, index, categories, unmatched), values) in bound.iter_mut().zip(&mut self.values) {
                let cell = record.cell(*index);
                let is_missing =
                    || cell.is_empty() || keys.is_missing(cell) || cells.missing_marker(cell).is_some();
                if let Some(texts) = texts.next().filter(|_| column.kind.is_unsurveyed()) {
                    let text = (!is_shifted && !is_missing()).then(|| cells.value_text(cell));
                    let number = text.and_then(|text| texts.number(&text, keys, label == Some(*index)));
                    values.push(number.unwrap_or(f64::NAN));
                    continue;
                }
                let value = cells.unscaled(&column.kind, categories.as_ref(), cell).ok();
                let value = value
                    .filter(|value| !is_shifted && (value.is_some() || categories.is_none() || is_missing()));
                *unmatched += usize::from(value.is_none());
                let number = |value: Option<f64>| value.filter(|x| x.is_finite()).unwrap_or(f64::NAN);
                values.push(value.map_or(analyses::columns::UNREADABLE, number));
            }
        }
        for (column, _, _, unmatched) in bound {
            self.count_unmatched(column, unmatched);
        }
        Ok(())
    }
}

/// The rows that the tolerant reader has seen. The lists of people are empty without a `person` column.
#[derive(Default)]
pub(super) struct RowsRead {
    pub(super) count: u64,
    pub(super) people: Vec<u64>,
    pub(super) kept_people: Vec<u64>,
    /// The index of each simulated site, or `None` at a real site.
    pub(super) sites: Option<BTreeMap<String, u32>>,
    pub(super) kept_sites: Vec<u32>,
    /// For a survey, the texts of each column and the positions of the kept rows. Otherwise both are empty.
    pub(super) texts: Vec<Texts>,
    pub(super) kept_positions: Vec<u64>,
    /// Whether the last column is the label of a training run.
    pub(super) has_label: bool,
}

impl RowsRead {
    pub(super) fn take_sites(&mut self) -> KeyColumn {
        let names: BTreeMap<u32, String> =
            self.sites.take().into_iter().flatten().map(|(name, index)| (index, name)).collect();
        KeyColumn { names: names.into_values().collect(), of: std::mem::take(&mut self.kept_sites) }
    }
}

/// Returns the index of each column and of the label, unless the owner excludes one. With `has_label`, the rules of
/// training apply, and the last column is the label.
fn locate_allowed(
    header: TableHeader<'_>,
    columns: &[Column],
    keys: &TableOptions,
    has_label: bool,
) -> Result<(Vec<usize>, Option<usize>), TableReadError> {
    if let Some((label, inputs)) = columns.split_last().filter(|_| has_label) {
        access::check_header(header, keys, &TableSchema { label: label.clone(), columns: inputs.to_vec() })?;
        let label = header.locate_label(label, keys)?;
        return Ok(([header.locate(inputs, keys)?, vec![label]].concat(), Some(label)));
    }
    let label = keys
        .label
        .as_ref()
        .map_or_else(|| label::find_in_header(header, keys).ok(), |name| header.find(name));
    let indices = header.locate(columns, keys)?;
    indices.iter().try_for_each(|index| check_allowed(header, keys, label, *index))?;
    Ok((indices, label))
}

/// The parsed tables of a source, from which an analysis takes its columns.
#[derive(Debug)]
pub struct AnalysisTables {
    pub(in crate::table) keys: TableOptions,
    /// Each table with its path and its name.
    pub(in crate::table) tables: Vec<(PathBuf, String, ParsedTable)>,
}

impl AnalysisTables {
    /// Reads the tables at the source's `path`. A `test` table is not read.
    ///
    /// # Errors
    /// Fails if the source is not a table or cannot be read.
    pub fn open(source: &DataSource) -> Result<Self, DataError> {
        if let Some(tables) = super::retained::take(source) {
            return Ok(tables);
        }
        let source = table_source(source)?;
        let tables = SourceTables::open(&source, None)?.into_tables();
        Ok(Self { keys: source.keys, tables })
    }

    /// Opens the tables for `read`, and keeps them briefly for the next [`Self::open`] of the same source.
    ///
    /// # Errors
    /// Those of [`Self::open`].
    pub fn read_and_retain<T>(source: &DataSource, read: impl FnOnce(&Self) -> T) -> Result<T, DataError> {
        super::retained::read_and_retain(source, read)
    }

    /// Checks that the owner's configuration excludes none of these columns. Opens no file.
    ///
    /// # Errors
    /// Fails if the source is not a table, and otherwise names the first excluded column.
    pub fn check_names<'a>(
        source: &DataSource,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Result<(), DataError> {
        let keys = table_source(source)?.keys;
        for name in names {
            let local = keys.local_name(name);
            let is_label = keys.label.as_ref().is_some_and(|label| is_same(label, local));
            refuse_excluded(&keys, local, is_label, name).map_err(DataError::Excluded)?;
        }
        Ok(())
    }

    /// Describes the selected columns of each table for schema negotiation. Rare values and sums that could reveal a
    /// cell are withheld.
    ///
    /// # Errors
    /// Fails if a named column is absent, excluded or unusable.
    pub fn describe(&self, selection: &ColumnSelection) -> Result<Vec<SiteDescription>, DataError> {
        let disclosures = self.disclose(selection, None, MIN_REPORTED_ROWS)?;
        let mut sites: Vec<_> = disclosures.into_iter().map(|disclosure| disclosure.site).collect();
        for site in sites.iter_mut().filter(|_| !selection.with_sums) {
            let SiteDescription::Table(table) = site else { continue };
            for column in &mut table.columns {
                if let ColumnSummary::Number { moments, .. } | ColumnSummary::YesNo { moments, .. } =
                    &mut column.told
                {
                    *moments = Moments::default();
                }
            }
        }
        Ok(sites)
    }

    /// Describes the columns with all their values, however rare. The result must stay at the site.
    pub fn describe_all_values(
        &self,
        selection: &ColumnSelection,
    ) -> Result<Vec<SiteDescription>, DataError> {
        let mut sites = self.describe(selection)?;
        for (site, (_, _, sheet)) in sites.iter_mut().zip(&self.tables) {
            let SiteDescription::Table(table) = site else { continue };
            for column in &mut table.columns {
                let Some(index) = sheet.find(self.keys.local_name(&column.name)) else { continue };
                let rule = ReportRule { minimum: 1, people: None };
                let exact = inference::disclose_alone(
                    sheet,
                    &self.keys,
                    index,
                    selection.named.iter().find(|request| request.name == column.name),
                    rule,
                );
                if let (ColumnSummary::Category { .. }, Ok(Some((exact, _)))) = (&column.told, exact) {
                    column.told = exact.told;
                }
            }
        }
        Ok(sites)
    }

    /// Describes the tables as those of the worker `site`, or else each under its own name.
    pub(crate) fn disclose(
        &self,
        selection: &ColumnSelection,
        site: Option<&str>,
        minimum: u64,
    ) -> Result<Vec<Disclosure>, DataError> {
        let disclose = |(path, name, sheet): &(PathBuf, String, ParsedTable)| {
            let site = match site {
                None => name.clone(),
                Some(site) if self.tables.len() == 1 => site.to_owned(),
                Some(site) => format!("{site}/{name}"),
            };
            disclose_table(sheet, &self.keys, selection, site, minimum).map_err(DataError::table(path))
        };
        self.tables.iter().map(disclose).collect()
    }

    /// Summarises all cells of all rows, independently of any schema and of the order of rows.
    pub fn fingerprint(&self) -> RowFingerprint {
        RowFingerprint::from_hashes(
            self.tables.iter().flat_map(|(_, _, sheet)| row_hashes(sheet, &self.keys, &|_| true)),
        )
    }

    /// Returns a hash of each row's person, in the row order of [`Self::into_columns`], or `None` without a `person`
    /// column. A person has the same hash in every export. The hashes must stay at the site.
    ///
    /// # Errors
    /// Fails if a table lacks the column, or if a row has no identifier.
    pub fn people(&self) -> Result<Option<Vec<u64>>, DataError> {
        let mut all = Vec::new();
        for (path, _, sheet) in &self.tables {
            all.extend(people::read(sheet, &self.keys).map_err(DataError::table(path))?.unwrap_or_default());
        }
        Ok(self.keys.person_column().map(|_| all))
    }

    /// Returns which rows the run's filters excluded.
    pub fn cohort(&self) -> crate::table::CohortRows {
        crate::table::CohortRows::new(self.tables.iter().map(|(_, name, sheet)| (name, sheet)))
    }

    /// Returns whether the run uses the built-in variable `site`, rather than a column with that name.
    pub fn has_built_in_site(&self) -> bool {
        self.tables.iter().any(|(_, _, sheet)| sheet.computed.has_built_in_site)
    }

    /// Returns each row's site: the value of the `key` column, or else the name of its table.
    ///
    /// # Errors
    /// Fails if a table lacks the `key` column.
    pub fn sites(&self) -> Result<KeyColumn, DataError> {
        let mut sites = KeyColumn { names: Vec::new(), of: Vec::new() };
        let mut known = BTreeMap::new();
        for (path, name, sheet) in &self.tables {
            let key = self.keys.key.as_deref().map(|key| sheet.require("key", key)).transpose();
            let mut index_of = |name: String| {
                *known.entry(name).or_insert_with_key(|name| {
                    sites.names.push(name.clone());
                    sites.names.len() as u32 - 1
                })
            };
            match key.map_err(DataError::table(path))? {
                Some(key) => {
                    let names = (0..sheet.len()).map(|row| sheet.cell_text(key, row).unwrap_or_default());
                    sites.of.extend(names.map(index_of));
                }
                None => sites.of.extend(std::iter::repeat_n(index_of(name.clone()), sheet.len())),
            }
        }
        Ok(sites)
    }

    /// Converts the tables to these columns, and frees their cells along the way.
    ///
    /// # Errors
    /// Fails if a column is absent or excluded, or if a cell does not match its column's type.
    pub fn into_columns(self, columns: &[Column]) -> Result<TableColumns, DataError> {
        let mut read = TableColumns::new(columns.len());
        for (path, _, mut sheet) in self.tables {
            append(&mut sheet, &self.keys, columns, &mut read).map_err(DataError::table(&path))?;
        }
        Ok(read)
    }
}

fn table_source(source: &DataSource) -> Result<TableSource, DataError> {
    let DataSource::Table(table) = source.as_table() else {
        let expected = "`table` or `csv`, because an analysis reads columns".to_owned();
        return Err(DataError::Config { key: "kind", value: "not a table".to_owned(), expected });
    };
    Ok(table)
}

fn is_same(one: &str, other: &str) -> bool {
    normalise_name(one) == normalise_name(other)
}

/// Refuses the column that the site calls `local` if its owner excludes it. The message names it as `shown`.
pub(super) fn refuse_excluded(
    keys: &TableOptions,
    local: &str,
    is_label: bool,
    shown: &str,
) -> Result<(), TableReadError> {
    // A guessed label must not widen `use`.
    let is_used = keys.uses(local) || is_label && keys.label.is_some();
    let reasons = [
        ("person", keys.is_person(local)),
        ("leave_out", keys.leaves_out(local)),
        ("use", !is_used),
        ("key", keys.key.as_ref().is_some_and(|key| is_same(key, local))),
    ];
    let Some((key, _)) = reasons.into_iter().find(|(_, excludes)| *excludes) else { return Ok(()) };
    let remedy = match key {
        "use" if keys.label.is_none() => " to add it to `use` or set `label`",
        "use" => " to add it to `use`",
        _ => "",
    };
    let text = format!(
        "the run uses column `{}`, which this site's `{}` does not allow: change the run file, or ask the \
         site's owner{remedy}",
        shown.escape_name(),
        crate::table::error::key_name(key)
    );
    Err(TableReadError::new(key, text.clone()).with_public_message(text))
}

/// Refuses the column at `index` if the owner excludes it. `label` is the index of the site's label column.
pub(in crate::table) fn check_allowed(
    header: TableHeader<'_>,
    keys: &TableOptions,
    label: Option<usize>,
    index: usize,
) -> Result<(), TableReadError> {
    access::check_left_out_exist(header, keys)?;
    let name = &header.0[index];
    refuse_excluded(keys, name, label == Some(index), name)
}

/// Refuses the column at `index` if the owner's `classes` seem meant for it, but apply to a label that was guessed.
pub(in crate::table) fn check_classes(
    sheet: &ParsedTable,
    keys: &TableOptions,
    label: Option<usize>,
    index: usize,
) -> Result<(), TableReadError> {
    if keys.classes.is_empty() || keys.label.is_some() || label == Some(index) {
        return Ok(());
    }
    let mapped_values = |index: usize| {
        let raw = sheet.column(index);
        let occurs = |local: &&String| {
            local.parse::<f64>().is_ok_and(|code| raw.cells.iter().any(|cell| cell == code))
                || raw.used_words().any(|(_, word)| normalise_value(word) == normalise_value(local))
        };
        keys.classes.values().filter(occurs).count()
    };
    let is_conventional = |label: usize| label::NAMES.contains(&sheet.names()[label].to_lowercase().as_str());
    let in_label = label.map_or(0, mapped_values);
    if in_label > 0 && label.is_some_and(is_conventional) || mapped_values(index) < in_label.max(1) {
        return Ok(());
    }
    let text = "the site's `classes` do not say which column they recode: set `label`, or use `[data.NAME.variables]`";
    Err(TableReadError::new("classes", text).with_public_message(text))
}

fn append(
    sheet: &mut ParsedTable,
    keys: &TableOptions,
    columns: &[Column],
    read: &mut TableColumns,
) -> Result<(), TableReadError> {
    let label = label::find(sheet, keys).ok();
    let indices = sheet.header().locate(columns, keys)?;
    indices.iter().try_for_each(|index| check_classes(sheet, keys, label, *index))?;
    for (position, (column, index)) in columns.iter().zip(&indices).enumerate() {
        check_allowed(sheet.header(), keys, label, *index)?;
        let has_aliases = label == Some(*index) && !keys.classes.is_empty();
        if has_aliases && matches!(column.kind, ColumnKind::Number { .. }) {
            let text = format!(
                "the site's `classes` recode column `{}`, but the run reads it as a number: declare its `values` in \
                 `[data.variables]`",
                column.name.escape_name()
            );
            return Err(TableReadError::new("classes", text.clone()).with_public_message(text));
        }
        let unknown = column_values(sheet, keys, column, *index, has_aliases, &mut read.values[position])?;
        read.count_unmatched(column, unknown);
        if !indices[position + 1..].contains(index) {
            sheet.rows.columns[*index].cells.truncate(0);
        }
    }
    Ok(())
}

/// Hashes each row. The result does not depend on the order of columns.
pub(in crate::table) fn row_hashes(
    sheet: &ParsedTable,
    keys: &TableOptions,
    is_hashed: &dyn Fn(&str) -> bool,
) -> Vec<u64> {
    let mut hashes = vec![0_u64; sheet.len()];
    for (index, name) in sheet.names().iter().enumerate().filter(|(_, name)| is_hashed(name)) {
        let column = sheet.column(index);
        let salt = hash_bytes(normalise_name(name).as_bytes());
        // The hash must not depend on whether a run keeps the spelling of numbers.
        let is_person = keys.is_person(name);
        let number =
            |word: &str| plain_number(word, b'.').filter(|_| !is_person && !keys.is_listed_in_gaps(word));
        let words = column.words.iter().map(|word| {
            number(word).map_or_else(|| hash_bytes(word.as_bytes()), |(number, _)| number.to_bits())
        });
        let words: Vec<u64> = std::iter::once(1).chain(words).collect();
        for (hash, cell) in hashes.iter_mut().zip(column.cells.iter()) {
            let value = word_id(cell).map_or(cell.to_bits(), |word| words[word]);
            *hash = hash.wrapping_add(mix(salt ^ mix(value)));
        }
    }
    hashes
}
