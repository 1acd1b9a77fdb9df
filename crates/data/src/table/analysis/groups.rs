//! Reads what groups or selects a site's rows, but stays at the site: clusters, strata, folds, and the filters of single
//! analyses.

use super::columns::check_allowed;
use crate::{
    DataError, DataSource,
    table::{
        AnalysisTables, ParsedTable, SourceTables, TableOptions, TableReadError,
        parsing::{exact_text::unpadded, packed::word_id},
    },
};
use analyses::{
    columns::FOLDS,
    cox::local_strata::{NO_STRATUM, stratum_key},
};
use spec::schema::{Column, ColumnKind};
use std::collections::BTreeMap;

/// A column of strata with more values than this is reported only if none of them is rare.
const REPORTED_STRATA: usize = 12;

impl AnalysisTables {
    /// Appends the `test` table of the source from which these tables were opened, if the run has `data.held_out`. Its rows
    /// are then the held-out ones, as they are for a network.
    ///
    /// # Errors
    /// Fails if that table cannot be read.
    pub fn with_test_rows(mut self, source: &DataSource) -> Result<Self, DataError> {
        let DataSource::Table(source) = source else { return Ok(self) };
        if !source.keys.splits_by_content() {
            return Ok(self);
        }
        for (path, name, sheet) in
            SourceTables::open_held_out(source, None)?.into_iter().flat_map(SourceTables::into_tables)
        {
            // A test table is not a site of its own.
            let site = self.tables.iter().find(|(_, site, _)| *site == name).or(self.tables.first());
            let site = site.map_or(name, |(_, site, _)| site.clone());
            self.tables.push((path, site, sheet));
        }
        Ok(self)
    }

    /// Returns each row's fold, in the row order of [`Self::into_columns`], if the run has `data.held_out`.
    pub fn folds(&self) -> Option<Vec<u8>> {
        let each = self.tables.iter().map(|(_, _, sheet)| sheet.computed.folds.as_deref());
        Some(each.collect::<Option<Vec<_>>>()?.concat())
    }

    /// Hashes the columns by which a run's analyses group rows, in the row order of [`Self::into_columns`]. The hashes must
    /// stay at the site.
    ///
    /// # Errors
    /// Fails if such a column is absent or excluded, or if a row has no cluster.
    pub fn identifiers(&self, run: &spec::RunSpec) -> Result<analyses::Identifiers, DataError> {
        let mut all = analyses::Identifiers::new();
        let Some(study) = spec::study(run) else { return Ok(all) };
        for (path, _, sheet) in &self.tables {
            add_table(&mut all, sheet, &self.keys, &study).map_err(DataError::table(path))?;
        }
        // Declared values are all the strata of their column.
        let declared = spec::schema::DeclaredVariables::from_spec(run);
        let is_declared =
            |name: &str| declared.get(name).is_some_and(|variable| !variable.values().is_empty());
        all.retain(|key, _| !analyses::cox::local_strata::stratum_column(key).is_some_and(is_declared));
        all.extend(self.folds().map(|folds| (FOLDS.to_owned(), folds.into_iter().map(u64::from).collect())));
        Ok(all)
    }
}

fn add_table(
    all: &mut analyses::Identifiers,
    sheet: &ParsedTable,
    keys: &TableOptions,
    study: &analyses::study::Study,
) -> Result<(), TableReadError> {
    for name in study.identifier_columns() {
        let index = locate(sheet, keys, name)?;
        let hashes = group_hashes(sheet, keys, index);
        if let Some(row) = hashes.iter().position(Option::is_none) {
            let place = format!("line {}, column {}", sheet.rows.lines[row], sheet.names()[index]);
            let text =
                format!("{place}: the row has no cluster: fill it in, or exclude such rows with data.where");
            return Err(TableReadError::new("path", text));
        }
        all.entry(name.to_owned()).or_default().extend(hashes.into_iter().flatten());
    }
    for name in study.local_strata() {
        let hashes = group_hashes(sheet, keys, locate(sheet, keys, name)?);
        all.entry(stratum_key(name))
            .or_default()
            .extend(hashes.into_iter().map(|hash| hash.unwrap_or(NO_STRATUM)));
    }
    for (name, _) in study.row_filters() {
        let column = sheet.column(sheet.require("expression", &name)?);
        let is_kept = |cell| word_id(cell).is_some_and(|word| word > 0 && column.words[word - 1] == "yes");
        all.entry(name).or_default().extend(column.cells.iter().map(|cell| u64::from(is_kept(cell))));
    }
    Ok(())
}

/// The owner's `person` column can form clusters, although no run can read its values.
fn locate(sheet: &ParsedTable, keys: &TableOptions, name: &str) -> Result<usize, TableReadError> {
    let header = sheet.header();
    let index = header.locate(&[Column { name: name.to_owned(), kind: ColumnKind::YesNo {} }], keys)?[0];
    if !keys.is_person(&header.0[index]) {
        check_allowed(header, keys, None, index)?;
    }
    Ok(index)
}

/// Hashes each row's group. Unlike a person's identifiers, `007` and `7`, or `a1` and `A1`, differ if the column has both.
fn group_hashes(sheet: &ParsedTable, keys: &TableOptions, index: usize) -> Vec<Option<u64>> {
    let column = sheet.column(index);
    let (is_padded, is_person) = (column.has_padded_integers(), keys.is_person(&sheet.names()[index]));
    let mut texts = BTreeMap::new();
    for (row, cell) in column.cells.iter().enumerate() {
        texts.entry(cell.to_bits()).or_insert_with(|| {
            let text = sheet.cell_text(index, row)?;
            let text = unpadded(&text).filter(|_| is_padded).unwrap_or(&text);
            Some((keys.hash_person(text)?, text.to_owned()))
        });
    }
    let mut usual = BTreeMap::new();
    for (hash, text) in texts.values().flatten() {
        usual.entry(*hash).and_modify(|least: &mut &String| *least = text.min(least)).or_insert(text);
    }
    let hash = |cell: f64| {
        let (hash, text) = texts[&cell.to_bits()].as_ref()?;
        Some(if is_person || usual[hash] == text {
            *hash
        } else {
            crate::disclosure::hash_bytes(format!("'{text}").as_bytes())
        })
    };
    column.cells.iter().map(hash).collect()
}

impl ParsedTable {
    /// Returns whether a column holds many small strata, such as matched sets, which no other site needs to know.
    pub(in crate::table) fn has_private_strata(&self, index: usize, minimum: u64) -> bool {
        if !self.layout.local_strata.iter().any(|name| self.find(name) == Some(index)) {
            return false;
        }
        let mut sizes = BTreeMap::new();
        self.column(index).cells.iter().for_each(|cell| *sizes.entry(cell.to_bits()).or_insert(0) += 1);
        sizes.len() > REPORTED_STRATA && sizes.values().any(|rows| *rows < minimum)
    }
}
