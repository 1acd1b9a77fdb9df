//! Finds columns that probably identify or name people with several rows.
//!
//! Their values recur, so they would pass as categories and leave the site. Type inference leaves such a column out until
//! the owner decides. `starling init` and `starling doctor` advise from the same evidence.

use crate::{
    DataError, DataSource,
    table::{
        ParsedTable, SourceTables, TableOptions,
        loading::people,
        parsing::{cell, packed::word_id},
        typing::identifiers,
    },
};
use causes::{Code, EscapeName, Note};
use spec::schema::{normalise_name, parse_bool};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

pub(super) const PERSON_WORDS: &str = "patient patienten paciente paziente pacjent пациент 患者 pat pt person pers subject subj usubj \
    participant member customer cust client user student nhs respondent employee donor";
/// Words for things of which a person may have several, and abbreviations with other meanings.
pub(super) const RELATED_WORDS: &str = "sub part p child resp emp case account card rand study record";
const IDENTIFIER_WORDS: &str = "id ids no nr nbr num number key code name uuid ident identifier";
/// Whole names of columns that identify people.
pub(super) const PERSON_NAMES: &str = "mrn ssn pseudonym rid eid seqn chi hhidpn patient patienten paciente paziente pacjent пациент 患者 \
    person subject subj participant member customer client user student respondent employee donor email";
/// Whole names of columns that identify something, most often people.
pub(super) const IDENTIFIER_NAMES: &str = "id idno idnum ident uid";
/// Endings of the names of columns that hold people's names.
pub(super) const NAME_ENDINGS: &str = "surname forename firstname lastname fullname givenname familyname maidenname username vorname \
    nachname apellido prenom cognome achternaam nazwisko фио фамилия 姓名 氏名 성명";
/// Whole names of columns that hold names if they have many values.
pub(super) const NAME_WORDS: &str = "name nom nome nombre naam navn namn имя 名前 이름";
/// Parts of the names of columns whose codes look like serial numbers, but classify diseases, products or places.
const CLASSIFICATIONS: &str = "label class category icd diag drg atc snomed loinc cpt opcs procedure drug ndc product sku zip postal postcode plz";
/// Starts of the names of attributes that a person has in every row.
const LASTING_ATTRIBUTES: &str =
    "sex gender male female geschlecht sexo birth dob dateofbirth yob race ethnic";
/// Common given names and surnames in lower case.
pub(super) static COMMON_NAMES: LazyLock<BTreeSet<&str>> =
    LazyLock::new(|| include_str!("common_names.txt").lines().collect());

/// Fewest distinct values in a column with a name like `subject`. With a name like `subject_id`, two are enough.
pub(super) const MIN_NAMED_VALUES: usize = 5;
/// Fewest distinct values in any other column. Fewer are more likely to be wards or devices.
pub(super) const MIN_OTHER_VALUES: usize = 12;
/// Most rows per value, on average, of an identifier that is taken for a person's without a name that says so.
const MAX_ROWS_PER_VALUE: usize = 30;
/// The number of values whose form is examined.
pub(super) const SAMPLE: usize = 500;
/// The number of rows in which an attribute must be expected to change by chance, before it matters that it does not.
const EXPECTED_CHANGES: f64 = 10.0;

/// Why a column seems to identify people, from the weakest evidence to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// Its name contains `id`, so it may also identify hospitals or products.
    OtherIdentifier,
    Names,
    SerialValues,
    /// Rows with the same value have the same sex, birth date or ethnicity.
    LastingAttribute,
    /// Its name is like `id` or `case_no`.
    Header,
    PersonHeader,
}

/// How much of a site's data a table may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Whole,
    /// It may hold one person's rows, or one row of each person.
    OneOfSeveral,
}

/// A column that looks like a repeated identifier or a name.
#[derive(Debug, Clone)]
pub struct IdentifierColumn {
    /// The name in the header.
    pub name: String,
    values: usize,
    rows: usize,
    evidence: Evidence,
    is_text: bool,
    /// Whether it can be the table's `person`: it seems to identify people, and every row has a value.
    pub can_be_person: bool,
}

impl IdentifierColumn {
    pub(super) fn has_identifier_name(&self) -> bool {
        self.evidence >= Evidence::Header
    }
}

impl std::fmt::Display for IdentifierColumn {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "`{}` ({} values in {} rows)", self.name.escape_name(), self.values, self.rows)
    }
}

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
        Ok(find_identifiers(self)?.iter().map(ToString::to_string).collect())
    }
}

/// Finds the repeated identifiers and names that all tables of a source have as columns. The likeliest `person` is first.
///
/// # Errors
/// Fails if a table cannot be read.
pub fn find_identifiers(source: &DataSource) -> Result<Vec<IdentifierColumn>, DataError> {
    let DataSource::Table(source) = source.as_table() else { return Ok(Vec::new()) };
    Ok(identifiers_in(&SourceTables::open(&source, None)?, &source.keys))
}

pub(super) fn identifiers_in(tables: &SourceTables<'_>, keys: &TableOptions) -> Vec<IdentifierColumn> {
    let mut found: Vec<IdentifierColumn> = Vec::new();
    let scope = if tables.sheets().nth(1).is_some() { Scope::OneOfSeveral } else { Scope::Whole };
    for (_, sheet) in tables.sheets() {
        // A `key` does not stop its column from identifying people.
        let is_open = |index: &usize| {
            !is_allowed(sheet, *index, keys)
                || keys.key.as_ref().is_some_and(|key| sheet.find(key) == Some(*index))
        };
        for index in (0..sheet.names().len()).filter(is_open) {
            let is_known = found.iter().any(|known| known.name == sheet.names()[index]);
            found.extend((!is_known).then(|| examine(sheet, index, keys, scope)).flatten());
        }
    }
    found.retain(|column| tables.sheets().all(|(_, sheet)| sheet.find(&column.name).is_some()));
    for column in &mut found {
        let hash =
            |(_, sheet): (_, &ParsedTable)| people::hash_column(sheet, keys, sheet.find(&column.name)?).ok();
        match tables.sheets().map(hash).collect::<Option<Vec<_>>>().map(|all| all.concat()) {
            Some(all) => (column.rows, column.values) = (all.len(), BTreeSet::from_iter(all).len()),
            None => column.can_be_person = false,
        }
    }
    // One of several tables may have a single value in a column such as `student`, which has two in all.
    let is_flag =
        |column: &IdentifierColumn| column.values == 2 && !identifies(PERSON_WORDS, &bare_name(&column.name));
    found.retain(|column| (2..column.rows).contains(&column.values) && !is_flag(column));
    found.sort_by_key(|column| std::cmp::Reverse((column.can_be_person, column.evidence, column.is_text)));
    // Next to an identifier, a number that is the same in all of a person's rows is a measurement, such as follow-up time.
    if found
        .first()
        .is_some_and(|first| first.can_be_person && (first.is_text || first.evidence >= Evidence::Header))
    {
        found.retain(|column| column.is_text || column.evidence != Evidence::LastingAttribute);
    }
    found
}

/// Returns the column that probably identifies people with several rows, if the choice of held-out rows ignores it.
pub fn unnamed_person(source: &DataSource) -> Option<String> {
    let DataSource::Table(table) = source else { return None };
    table.test.is_none().then(|| repeated_person(source, &[]))?
}

/// Returns the column that probably identifies people with several rows, unless the owner has named or excluded it.
pub fn unexplained_repeats(source: &DataSource) -> Option<String> {
    let DataSource::Table(table) = source else { return None };
    repeated_person(source, &table.keys.leave_out)
}

fn repeated_person(source: &DataSource, ignored: &[String]) -> Option<String> {
    let (DataSource::Table(table), None) = (source, source.person_column()) else { return None };
    let is_open = |column: &IdentifierColumn| {
        !ignored.iter().any(|name| spec::schema::is_same_name(name, &column.name))
    };
    let column =
        find_identifiers(source).ok()?.into_iter().find(is_open).filter(|column| column.can_be_person)?;
    // People who are clients are meant to be evaluated on their own rows.
    if table.keys.key.as_ref() == Some(&column.name) {
        return None;
    }
    let tables = SourceTables::open(table, None).ok()?;
    let repeats = tables.sheets().any(|(_, sheet)| repeats_at_a_site(sheet, &table.keys, &column.name));
    repeats.then_some(column.name)
}

/// Returns whether one site has a value of `column` twice. Sites that each number their people from 1 do not.
fn repeats_at_a_site(sheet: &ParsedTable, keys: &TableOptions, column: &str) -> bool {
    let hashes = |name: &str| people::hash_column(sheet, keys, sheet.find(name)?).ok();
    let sites = keys.key.as_deref().and_then(hashes).unwrap_or_default();
    let mut seen = BTreeSet::new();
    hashes(column)
        .into_iter()
        .flatten()
        .enumerate()
        .any(|(row, person)| !seen.insert((sites.get(row), person)))
}

/// Warns a command's user if one person's rows can be both trained on and held out.
pub fn split_people_warning(source: &DataSource) -> Option<Note> {
    let name = unnamed_person(source)?;
    let column = spec::escape_control_characters(&name);
    let text = format!(
        "`{column}` seems to identify people with several rows, so people from training are among the held-out \
         rows and the scores may be too high: add `--read person={column}`"
    );
    Some(Note::warning(Code::TestOverlap, text).in_columns([name]))
}

/// Warns a command's user if a regression would treat one person's rows as independent.
pub fn unclustered_people_warning(source: &DataSource, spec: &spec::RunSpec) -> Option<Note> {
    let name = spec::clusters_by_person(spec).then(|| unexplained_repeats(source))??;
    let column = spec::escape_control_characters(&name);
    let text = format!(
        "`{column}` seems to identify people with several rows, so the standard errors may be too small: add \
         `--read person={column}`, or `errors = \"model\"` if the rows are independent"
    );
    Some(Note::warning(Code::DataSuspect, text).in_columns([name]))
}

/// Returns whether the owner has let runs use a column. A run's own declaration of its type does not count.
fn is_allowed(sheet: &ParsedTable, index: usize, keys: &TableOptions) -> bool {
    let is_it = |name: &String| sheet.find(name) == Some(index);
    let is_from_run = || keys.run.declared_types.iter().any(is_it);
    keys.label.iter().chain(&keys.only).chain(&keys.key).any(is_it)
        || keys.types.keys().any(is_it) && !is_from_run() && !keys.is_person(&sheet.names()[index])
        || sheet.computed.is_site(index)
}

/// Returns why a column's values must not become categories, unless its owner has allowed them.
pub(in crate::table) fn reason_to_withhold(
    sheet: &ParsedTable,
    index: usize,
    keys: &TableOptions,
) -> Option<String> {
    let own = examine(sheet, index, keys, Scope::OneOfSeveral);
    // A run could copy an identifier under a harmless name.
    let of_source = || {
        let sources = (0..sheet.names().len())
            .filter(|other| *other != index && sheet.computed.share_a_source(index, *other));
        let has_many = || distinct_values(sheet, index, keys).len() >= MIN_OTHER_VALUES;
        sources
            .filter(|other| !is_allowed(sheet, *other, keys))
            .find_map(|other| examine(sheet, other, keys, Scope::Whole))
            .filter(|_| has_many())
    };
    let found = own.or_else(of_source).filter(|_| !is_allowed(sheet, index, keys))?;
    let what = if found.evidence == Evidence::Names { "names" } else { "repeated identifiers" };
    Some(format!(
        "it seems to hold {what}: name it in `person` or `exclude`, or allow it as a category in `types`"
    ))
}

pub(super) fn is_listed(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|listed| listed == word)
}

pub(super) fn bare_name(name: &str) -> String {
    normalise_name(name).replace('_', "")
}

/// Returns whether a name is one of the `words` with an ending such as `id`, like `PatientID` and unlike `patient_age`.
pub(super) fn identifies(words: &str, name: &str) -> bool {
    let follows = |word: &str| name.strip_prefix(word).is_some_and(|rest| is_listed(IDENTIFIER_WORDS, rest));
    words.split_whitespace().any(follows)
}

/// Returns whether a value is like `P0042`, a UUID, an email address or a telephone number, and unlike a date, a
/// diagnosis code or a number with a unit.
pub(super) fn is_serial(word: &str) -> bool {
    let digits = word.bytes().filter(u8::is_ascii_digit).count();
    let is_email = word.split_once('@').is_some_and(|(_, host)| host.contains('.'));
    let is_code = word.chars().all(|c| c.is_alphanumeric() || "-_ +()/.*".contains(c))
        && digits >= 4
        && word.len() >= 6;
    is_email
        || is_code
            && !cell::is_date(word)
            && (word.starts_with(char::is_alphabetic) || digits >= 7 || word.len() >= 16)
}

/// Returns whether nearly all values have one length and contain digits, as random pseudonyms and `101-001` do. Periods
/// such as `2024-03`, readings such as `120/80` or `10-year`, and amounts such as `$1,234.50` do not count.
fn have_one_form(words: &[&str]) -> bool {
    let is_candidate = |word: &&&str| {
        let is_period = word.len() <= 9
            && word
                .get(..4)
                .and_then(|year| year.parse().ok())
                .is_some_and(|year: u32| (1900..2100).contains(&year));
        let unit = word.trim_start_matches(|c: char| c.is_ascii_digit() || c == '-');
        let is_reading = word.len() <= 7 && word.contains('/')
            || !unit.is_empty() && unit.chars().all(char::is_alphabetic) && word.len() - unit.len() <= 4;
        word.len() >= 7
            && !word.contains([' ', ',', '$', '€', '£', '¥', '%'])
            && !is_period
            && !is_reading
            && word.contains(|c: char| c.is_ascii_digit())
    };
    let mut lengths: BTreeMap<usize, usize> = BTreeMap::new();
    words.iter().filter(is_candidate).for_each(|word| *lengths.entry(word.len()).or_default() += 1);
    lengths.values().any(|count| 3 * count >= 2 * words.len())
}

/// Returns whether all values are numbers after one prefix, as in `S1`, `S2` and so on. Diagnosis codes have several.
fn are_numbered(words: &[&str]) -> bool {
    let prefixes: BTreeSet<&str> =
        words.iter().map(|word| word.trim_end_matches(|c: char| c.is_ascii_digit())).collect();
    let is_prefix = |prefix: &&str| prefix.starts_with(char::is_alphabetic) && !words.contains(prefix);
    words.len() >= 2 * MIN_OTHER_VALUES && prefixes.len() == 1 && prefixes.iter().all(is_prefix)
}

fn has_common_name(word: &str) -> bool {
    let word = word.to_lowercase();
    let parts: Vec<&str> = word.split(|c: char| !c.is_alphabetic()).filter(|part| !part.is_empty()).collect();
    parts.len() <= 5 && parts.iter().any(|part| COMMON_NAMES.contains(part))
}

/// Returns each row's cell, or `None` for a missing value.
pub(super) fn filled_cells<'a>(
    sheet: &'a ParsedTable,
    index: usize,
    keys: &TableOptions,
) -> impl Iterator<Item = Option<u64>> + use<'a> {
    let column = sheet.column(index);
    let missing: Vec<bool> =
        std::iter::once(true).chain(column.words.iter().map(|word| keys.is_missing(word))).collect();
    column
        .cells
        .iter()
        .map(move |cell| word_id(cell).is_none_or(|word| !missing[word]).then(|| cell.to_bits()))
}

/// Returns the number of rows of each value.
fn distinct_values(sheet: &ParsedTable, index: usize, keys: &TableOptions) -> BTreeMap<u64, usize> {
    let mut rows = BTreeMap::new();
    filled_cells(sheet, index, keys).flatten().for_each(|cell| *rows.entry(cell).or_default() += 1);
    rows
}

/// Returns whether the rows of each value agree on an attribute such as sex, far more often than by chance.
fn fixes_an_attribute(sheet: &ParsedTable, index: usize, keys: &TableOptions) -> bool {
    let is_lasting = |at: usize| {
        let name = bare_name(&sheet.names()[at]);
        LASTING_ATTRIBUTES.split_whitespace().any(|start| name.starts_with(start))
    };
    let is_fixed = |attribute: usize| {
        let (mut first, mut repeats, mut changes) = (BTreeMap::new(), 0.0, 0.0);
        for pair in filled_cells(sheet, index, keys).zip(filled_cells(sheet, attribute, keys)) {
            let (Some(value), Some(own)) = pair else { continue };
            if let Some(earlier) = first.insert(value, own) {
                repeats += 1.0;
                changes += f64::from(earlier != own);
            }
        }
        let counts = distinct_values(sheet, attribute, keys);
        let rows: usize = counts.values().sum();
        let expected =
            repeats * (1.0 - counts.values().map(|count| (*count as f64 / rows as f64).powi(2)).sum::<f64>());
        expected >= EXPECTED_CHANGES && changes <= 0.02 * expected
    };
    !is_lasting(index) && (0..sheet.names().len()).filter(|at| is_lasting(*at)).any(is_fixed)
}

fn examine(sheet: &ParsedTable, index: usize, keys: &TableOptions, scope: Scope) -> Option<IdentifierColumn> {
    let (header, column) = (&sheet.names()[index], sheet.column(index));
    let has_fractions = column.cells.iter().any(|cell| !cell.is_nan() && cell.fract() != 0.0);
    if has_fractions && column.used_words().nth(1).is_none() {
        return None;
    }
    let counts = distinct_values(sheet, index, keys);
    let (values, rows) = (counts.len(), counts.values().sum::<usize>());
    let name = bare_name(header);
    let least = if identifies(PERSON_WORDS, &name) { 2 } else { MIN_NAMED_VALUES };
    let is_part = scope == Scope::OneOfSeveral && (values == 1 || values == rows && values >= least);
    if !is_part && !(least..rows).contains(&values) || header.is_empty() {
        return None;
    }
    let words = column.used_words().map(|(_, word)| word).filter(|word| !keys.is_missing(word));
    let words: Vec<&str> = words.take(SAMPLE).collect();
    let is_text = 2 * words.len() > values.min(SAMPLE);
    let share =
        |has: fn(&str) -> bool| words.iter().filter(|word| has(word)).count() as f64 / words.len() as f64;
    let is_yes_no = is_text && words.iter().all(|word| parse_bool(word).is_some());
    if is_yes_no || is_text && share(cell::is_date) > 0.5 || has_fractions && !is_text {
        return None;
    }
    let (has_many, has_small_groups) = (values >= MIN_OTHER_VALUES, rows <= values * MAX_ROWS_PER_VALUE);
    let is_classification = CLASSIFICATIONS.split_whitespace().any(|part| name.contains(part));
    let has_serial_words =
        || share(is_serial) >= 0.9 || are_numbered(&words) || has_small_groups && have_one_form(&words);
    let has_long_numbers = || {
        let lengths = counts.keys().map(|bits| f64::from_bits(*bits).abs().log10().floor() as i64);
        let is_round = counts.keys().filter(|bits| f64::from_bits(**bits) % 10.0 == 0.0).count() * 2 > values;
        let lengths: BTreeSet<i64> = lengths.collect();
        words.is_empty()
            && !is_round
            && lengths.len() == 1
            && lengths.first() >= Some(&6)
            && 2 * values <= rows
            && identifiers::uninformative_reason(&|| column.cells.iter(), header).is_none()
    };
    let holds_names = is_text
        && (NAME_ENDINGS.split_whitespace().any(|ending| name.ends_with(ending))
            || share(has_common_name) >= if has_many { 0.3 } else { 0.6 }
            || has_many && is_listed(NAME_WORDS, &name));
    let found = |evidence, can_be_person| IdentifierColumn {
        name: header.clone(),
        values,
        rows,
        evidence,
        is_text,
        can_be_person,
    };
    let evidence = if holds_names {
        Evidence::Names
    } else if is_listed(PERSON_NAMES, &name) || identifies(PERSON_WORDS, &name) {
        Evidence::PersonHeader
    } else if is_listed(IDENTIFIER_NAMES, &name) || identifies(RELATED_WORDS, &name) {
        Evidence::Header
    } else if values == 1 && is_text && !is_classification && is_serial(words[0]) {
        Evidence::SerialValues
    } else if !has_many {
        return None;
    } else if 3 * values <= 2 * rows && fixes_an_attribute(sheet, index, keys) {
        Evidence::LastingAttribute
    } else if identifiers::is_identifier_name(header) {
        Evidence::OtherIdentifier
    } else if is_classification {
        return None;
    } else if identifiers::is_code_name(header) {
        return (is_text && has_small_groups && has_serial_words())
            .then(|| found(Evidence::OtherIdentifier, false));
    } else if is_text && has_serial_words() || has_long_numbers() {
        Evidence::SerialValues
    } else {
        return None;
    };
    let can_be_person = match evidence {
        Evidence::PersonHeader => true,
        Evidence::Header => has_many || has_small_groups,
        Evidence::OtherIdentifier => false,
        // A diagnosis can fix the sex, too.
        _ => has_small_groups && !is_classification,
    };
    Some(found(evidence, can_be_person))
}

/// Names the text columns that are not suspected, but have so many small groups that they could hide identifiers.
pub fn doubtful_columns(source: &DataSource) -> Vec<String> {
    let DataSource::Table(source) = source.as_table() else { return Vec::new() };
    let (Ok(tables), keys) = (SourceTables::open(&source, None), &source.keys) else { return Vec::new() };
    let mut names = BTreeSet::new();
    for (_, sheet) in tables.sheets() {
        for (index, name) in sheet.names().iter().enumerate() {
            let words = sheet.column(index).used_words().filter(|(_, word)| !cell::is_date(word)).count();
            let rows = sheet.column(index).cells.len();
            let is_decided =
                is_allowed(sheet, index, keys) || keys.is_person(name) || keys.leave_out.contains(name);
            if words >= MIN_OTHER_VALUES
                && (2 * words..=MAX_ROWS_PER_VALUE * words).contains(&rows)
                && !is_decided
            {
                names.insert(name.clone());
            }
        }
    }
    names.into_iter().collect()
}
