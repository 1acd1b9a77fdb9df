//! Reads the column that the owner names with `person`, as one hash per row.
//!
//! The hashes are unsalted, so they must stay at the site like the identifiers themselves.

use crate::{
    disclosure::hash_bytes,
    table::{
        ColumnType, ParsedTable, TableOptions, TableReadError,
        parsing::{
            header::TableHeader,
            packed::word_id,
            records::{RecordTable, TextRecord},
        },
    },
};
use spec::schema::{normalise_name, normalise_value};

impl TableOptions {
    /// Returns the value of the key `person`.
    pub fn person_column(&self) -> Option<&str> {
        self.types.iter().find(|(_, kind)| **kind == ColumnType::Person).map(|(name, _)| name.as_str())
    }

    /// Whether `person` names a column of this table, in any spelling.
    pub(in crate::table) fn is_person(&self, name: &str) -> bool {
        self.person_column().is_some_and(|person| normalise_name(person) == normalise_name(name))
    }

    /// Names the part of a table that is held out, for messages.
    pub(crate) fn held_out_part(&self) -> &'static str {
        match (self.person_column(), self.splits_by_content()) {
            (Some(_), _) => "about one person in ten",
            (None, true) => "about one distinct row in ten",
            (None, false) => "one row in ten",
        }
    }

    pub(in crate::table) fn splits_by_content(&self) -> bool {
        self.run.split.is_some()
    }

    /// Hashes a person's identifier, or returns `None` if it is missing.
    ///
    /// Exports change case, drop leading zeros and write `17` as `17.0`. Such spellings have one hash, because counting
    /// one person as two would weaken their protection.
    pub fn hash_person(&self, identifier: &str) -> Option<u64> {
        let folded = normalise_value(identifier);
        let (whole, fraction) = folded.split_once(['.', ',']).unwrap_or((&folded, ""));
        let digits = whole.strip_prefix('-').unwrap_or(whole);
        let is_integer =
            digits.bytes().all(|byte| byte.is_ascii_digit()) && fraction.bytes().all(|byte| byte == b'0');
        let is_marker =
            self.is_missing(identifier) || folded == "none" || is_integer && self.is_listed_in_gaps(whole);
        if folded.is_empty() || is_marker && !self.not_missing.iter().any(|kept| kept == identifier) {
            return None;
        }
        Some(hash_bytes(if is_integer { whole.trim_start_matches('0') } else { &folded }.as_bytes()))
    }
}

/// Finds the person column. A misspelt name is an error, because it would leave people unprotected.
pub(in crate::table) fn locate(
    header: TableHeader<'_>,
    keys: &TableOptions,
) -> Result<Option<usize>, TableReadError> {
    keys.person_column().map(|name| header.require("person", name)).transpose()
}

/// Returns each row's person. A row without an identifier is an error, because it could belong to anyone.
pub(in crate::table) fn read(
    sheet: &ParsedTable,
    keys: &TableOptions,
) -> Result<Option<Vec<u64>>, TableReadError> {
    let Some(index) = locate(sheet.header(), keys)? else { return Ok(None) };
    hash_column(sheet, keys, index).map(Some).map_err(|place| {
        let text = format!("{place}: the person's identifier is missing: fill in or remove such rows");
        TableReadError::new("person", text)
            .with_public_message("a row has no identifier in the site's `person` column")
    })
}

/// Hashes the identifier in each row of a column. The error is the location of the first missing one.
pub(in crate::table) fn hash_column(
    sheet: &ParsedTable,
    keys: &TableOptions,
    index: usize,
) -> Result<Vec<u64>, String> {
    let column = sheet.column(index);
    let words = column.words.iter().map(|word| keys.hash_person(word));
    let words: Vec<Option<u64>> = std::iter::once(None).chain(words).collect();
    let person =
        |cell: f64| word_id(cell).map_or_else(|| keys.hash_person(&cell.to_string()), |word| words[word]);
    let people: Option<Vec<u64>> = column.cells.iter().map(person).collect();
    people.ok_or_else(|| sheet.cell_location(index, |cell| person(cell).is_none()))
}

/// Reads the person of one record at a time, for runs with differential privacy.
pub(in crate::table) struct PersonReader<'a> {
    keys: &'a TableOptions,
    index: usize,
    width: usize,
}

impl<'a> PersonReader<'a> {
    /// Returns `None` without a `person` column.
    pub(in crate::table) fn new(
        table: &RecordTable,
        keys: &'a TableOptions,
    ) -> Result<Option<Self>, TableReadError> {
        let index = locate(TableHeader(&table.names), keys)?;
        Ok(index.map(|index| Self { keys, index, width: table.names.len() }))
    }

    /// Returns `None` if the identifier is missing, or if extra cells may have displaced it. Such a record must not be
    /// used, because it could belong to anyone.
    pub(in crate::table) fn read(&self, record: &TextRecord<'_>) -> Option<u64> {
        self.keys
            .hash_person(record.cell(self.index))
            .filter(|_| self.index == 0 || !record.exceeds(self.width))
    }
}

/// The error for a source without any identifier. In JSON, which has no header, a misspelt name has this effect.
pub(in crate::table) fn no_identifiers() -> TableReadError {
    let text = "no row has an identifier in the `person` column: check its name";
    TableReadError::new("person", text).with_public_message(text)
}
