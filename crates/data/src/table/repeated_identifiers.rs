//! Finds columns that probably identify people with several rows, so that `starling doctor` can advise setting `person`.

use super::{ParsedTable, SourceTables, TableOptions, cell, identifiers, packed::word_id};
use crate::{DataError, DataSource, people::distinct};
use spec::schema::normalise_name;

const PERSON_WORDS: [&str; 16] = [
    "patient",
    "patienten",
    "paciente",
    "pat",
    "pt",
    "person",
    "subject",
    "subj",
    "usubj",
    "participant",
    "member",
    "customer",
    "user",
    "student",
    "nhs",
    "p",
];
const IDENTIFIER_WORDS: [&str; 10] =
    ["id", "no", "nr", "nbr", "num", "number", "key", "code", "name", "uuid"];
const IDENTIFIER_NAMES: [&str; 4] = ["id", "mrn", "ssn", "pseudonym"];
/// Fewest distinct values in a column whose name says that it identifies people.
const MIN_NAMED_VALUES: usize = 5;
/// Fewest distinct values in any other column. Fewer are more likely to be wards or devices.
const MIN_OTHER_VALUES: usize = 20;
/// Most rows per value in such a column, on average.
const MAX_ROWS_PER_VALUE: usize = 30;

impl DataSource {
    /// Returns the column that identifies each row's person, if the owner has named one.
    pub fn person_column(&self) -> Option<&str> {
        let Self::Table(table) = self else { return None };
        table.keys.person_column()
    }

    /// Describes each column that looks like a repeated identifier, for the data owner. Excluded columns count too,
    /// because excluding an identifier does not make its rows independent. Only tables have such columns.
    ///
    /// # Errors
    /// Fails if a table cannot be read.
    pub fn repeated_identifiers(&self) -> Result<Vec<String>, DataError> {
        let Self::Table(source) = self.as_table() else { return Ok(Vec::new()) };
        let mut found = std::collections::BTreeMap::new();
        for (_, sheet) in SourceTables::open(&source, None)?.sheets() {
            for (index, name) in sheet.names().iter().enumerate() {
                if let Some((values, rows)) = count_identifiers(sheet, index, &source.keys) {
                    let text = format!("`{}` ({values} values in {rows} rows)", name.escape_debug());
                    found.entry(normalise_name(name)).or_insert(text);
                }
            }
        }
        Ok(found.into_values().collect())
    }
}

/// Returns whether a name is like `patient`, `PatientID` or `subject_no`, and unlike `patient_age`.
fn names_people(name: &str) -> bool {
    let name = normalise_name(name).replace('_', "");
    let follows = |word: &&str| {
        name.strip_prefix(word)
            .is_some_and(|rest| IDENTIFIER_WORDS.contains(&rest) || rest.is_empty() && word.len() > 3)
    };
    IDENTIFIER_NAMES.contains(&name.as_str()) || PERSON_WORDS.iter().any(follows)
}

/// Returns whether a value is like `P0042` or a UUID, and unlike a date or a number with a unit.
fn is_serial(word: &str) -> bool {
    (word.starts_with(char::is_alphabetic) || word.len() >= 16)
        && word.chars().all(|c| c.is_alphanumeric() || "-_".contains(c))
        && word.bytes().filter(u8::is_ascii_digit).count() >= 3
        && !cell::is_date(word)
}

/// Counts the distinct values and the filled rows of a column, if it looks like a repeated identifier.
fn count_identifiers(sheet: &ParsedTable, index: usize, keys: &TableOptions) -> Option<(usize, usize)> {
    let (name, column) = (&sheet.names()[index], sheet.column(index));
    let is_named = names_people(name);
    let has_serials = column.numbers() == 0
        && !identifiers::is_code_name(name)
        && column.used_words().all(|(_, word)| is_serial(word) || keys.is_missing(word));
    if !(is_named || has_serials || identifiers::is_identifier_name(name)) {
        return None;
    }
    let is_filled =
        |cell: &f64| word_id(*cell).is_none_or(|word| word > 0 && !keys.is_missing(&column.words[word - 1]));
    let cells: Vec<u64> = column.cells.iter().filter(is_filled).map(f64::to_bits).collect();
    let rows = cells.len();
    let values = distinct(cells).len();
    let fewest = if is_named { MIN_NAMED_VALUES } else { MIN_OTHER_VALUES.max(rows / MAX_ROWS_PER_VALUE) };
    (fewest..rows).contains(&values).then_some((values, rows))
}
