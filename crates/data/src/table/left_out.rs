//! Identifies rows by their cells, and removes those that a site leaves out of every result.
//!
//! The readers of private runs do not remove them, because no row may affect whether another one is read.

use super::{
    AnalysisTables, ParsedTable, TableOptions, TableReadError, analysis::columns::row_hashes,
    computed::remove_rows,
};
use crate::{DataError, DataSource};
use serde::{Deserialize, Serialize};
use spec::{RunSpec, schema::normalise_name};
use std::{collections::BTreeSet, io, path::PathBuf};

/// The rows that a site leaves out of one table. They must stay at the site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftOutRows {
    /// The columns behind the hashes, so that a column can be added to the table.
    pub columns: BTreeSet<String>,
    /// A hash of each row's cells.
    pub hashes: BTreeSet<u64>,
}

/// What a reader does about such rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum RowTreatment {
    #[default]
    KeepAll,
    /// Removes the [`LeftOutRows`] in this JSON file, if it exists.
    Remove(PathBuf),
    /// Keeps all rows, and hashes them in these columns, or in all if there are none.
    Identify(BTreeSet<String>),
}

/// The identity of each row of a table, before any filter.
#[derive(Debug, Clone, Default)]
pub struct RowIdentities {
    /// The columns behind the hashes.
    pub columns: BTreeSet<String>,
    /// The hash of each row.
    pub hashes: Vec<u64>,
    /// The line of each row in its file.
    pub lines: Vec<u64>,
}

impl RowIdentities {
    /// Identifies the rows that a run reads, by `columns`, or by all if there are none.
    ///
    /// # Errors
    /// Fails if the source is not a table or cannot be read.
    pub fn read(source: &DataSource, spec: &RunSpec, columns: &BTreeSet<String>) -> Result<Self, DataError> {
        let mut source = source.with_nominal_columns(spec)?;
        if let DataSource::Table(table) = &mut source {
            table.keys.run.rows = RowTreatment::Identify(columns.clone());
        }
        let tables = AnalysisTables::open(&source)?;
        let tables = if spec.pipeline().is_analysis() { tables.with_test_rows(&source)? } else { tables };
        let mut all = Self::default();
        for (_, _, sheet) in tables.tables {
            let Self { columns, hashes, lines } = sheet.computed.identities;
            all.columns.extend(columns);
            all.hashes.extend(hashes);
            all.lines.extend(lines);
        }
        Ok(all)
    }
}

/// Treats the rows of a table that has only the columns of its file.
pub(super) fn apply(sheet: &mut ParsedTable, keys: &TableOptions) -> Result<(), TableReadError> {
    let hash = |sheet: &ParsedTable, columns: &BTreeSet<String>| {
        row_hashes(sheet, keys, &|name| columns.contains(&normalise_name(name)))
    };
    match &keys.run.rows {
        RowTreatment::KeepAll => {}
        RowTreatment::Identify(columns) => {
            let present = sheet.names().iter().map(|name| normalise_name(name));
            let columns = present.filter(|name| columns.is_empty() || columns.contains(name)).collect();
            let lines = sheet.rows.lines.iter().map(|line| *line as u64).collect();
            sheet.computed.identities = RowIdentities { hashes: hash(sheet, &columns), lines, columns };
        }
        RowTreatment::Remove(file) => {
            let stored =
                std::fs::read(file).and_then(|bytes| Ok(serde_json::from_slice::<LeftOutRows>(&bytes)?));
            let LeftOutRows { columns, hashes } = match stored {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                stored => stored.map_err(|error| {
                    TableReadError::new(
                        "path",
                        format!("the site's list of left-out rows cannot be read: {error}"),
                    )
                })?,
            };
            if !hashes.is_empty() {
                let marks: Vec<u8> =
                    hash(sheet, &columns).iter().map(|row| hashes.contains(row).into()).collect();
                remove_rows(sheet, &marks);
            }
        }
    }
    Ok(())
}
