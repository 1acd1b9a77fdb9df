//! Decides which columns keep the text of cells that look like numbers, such as the ICD-9 code `250.00`.
//!
//! In such a column, a cell is stored as a number only if printing that number gives the cell again. Any other is a word.

use super::{
    cell,
    layout::TableLayout,
    rows::{RawColumn, plain_number},
};
use crate::table::{ColumnType, TableOptions, computed, typing::identifiers};
use causes::{Code, Note};
use serde::{Deserialize, Serialize};
use spec::{
    RunSpec,
    schema::{ColumnKind, DeclaredVariables, SchemaContent, TableSchema, normalise_name},
};
use std::collections::BTreeMap;

/// How much of a cell's text is kept. Each level includes the earlier ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::table) enum Exactness {
    /// Only its value as a float.
    #[default]
    Value,
    /// All digits of an integer.
    Digits,
    /// Its spelling, unless it has a decimal comma.
    Spelling,
    /// Its spelling, and a point in it says nothing about the table's decimal mark.
    Code,
    /// Every cell is a word.
    Person,
}

impl Exactness {
    /// Returns whether a cell with the value `number` must be stored as a word.
    pub(in crate::table) fn keeps(self, cell: &[u8], number: f64) -> bool {
        let is_integer = || cell.iter().all(|byte| byte.is_ascii_digit() || *byte == b'-');
        match self {
            Self::Value => false,
            Self::Person => true,
            _ if is_integer() => cell.len() > 15,
            Self::Digits => false,
            Self::Spelling | Self::Code => !cell.contains(&b',') && number.to_string().as_bytes() != cell,
        }
    }
}

/// The columns that a run uses as names rather than as quantities.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct NominalColumns {
    /// Columns with declared values.
    pub(in crate::table) declared: Vec<String>,
    /// Whether the run is an analysis, which needs no label and counts every row.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::table) is_analysis: bool,
    /// Groups, clusters and the categories of the schema.
    others: Vec<String>,
    /// Strata that no other site needs to know.
    pub(in crate::table) local_strata: Vec<String>,
    /// The columns that only analyses with their own `where` read, with the keys of those filters.
    pub(in crate::table) filtered: BTreeMap<String, Vec<String>>,
    /// Every column that the run reads, unless it also reads those that it does not name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    used: Option<Vec<String>>,
    /// The columns that one analysis reads as codes, and another as it would alone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(in crate::table) shared: Vec<String>,
}

impl NominalColumns {
    /// Returns whether the run is an analysis that reads only the variables that it names, and this is one.
    pub(in crate::table) fn names(&self, name: &str) -> bool {
        self.used.iter().flatten().any(|other| normalise_name(other) == normalise_name(name))
    }

    /// Returns whether the run may read the variable with this name.
    pub(in crate::table) fn may_use(&self, name: &str) -> bool {
        self.used.is_none() || self.names(name)
    }

    pub(in crate::table) fn for_run(spec: &RunSpec) -> Self {
        let declared = DeclaredVariables::from_spec(spec);
        let declared = declared.iter().filter(|(_, variable)| !variable.values().is_empty());
        let mut columns =
            Self { declared: declared.map(|(name, _)| name.to_owned()).collect(), ..Self::default() };
        if let Some(study) = spec::study(spec) {
            columns.is_analysis = true;
            let names = [study.categorical_columns(), study.identifier_columns(), study.targets()].concat();
            let shared = names.iter().filter(|name| study.needs_both_forms(name));
            columns.shared.extend(shared.map(|name| normalise_name(name)));
            columns.others.extend(names.into_iter().map(str::to_owned));
            columns.used = (!study.uses_all_columns()).then(|| {
                let named = [study.named_columns(), study.identifier_columns()].concat();
                let declared = DeclaredVariables::from_spec(spec);
                let names = named.into_iter().chain(declared.iter().map(|(name, _)| name));
                names.map(str::to_owned).chain(spec::Cohort::for_run(spec).inputs()).collect()
            });
            let filters = |name: &str| Some((normalise_name(name), study.filters_of(name)?));
            columns.filtered = study.named_columns().into_iter().filter_map(filters).collect();
            columns.local_strata.extend(study.private_strata().into_iter().map(str::to_owned));
            if let Some(SchemaContent::Table(table)) =
                spec.data.schema.as_ref().map(spec::schema::Schema::content)
            {
                columns.others.extend(spelled_categories(table).map(str::to_owned));
            }
        }
        columns
    }
}

/// Returns whether the run or the site's own keys may read the column with this name in the file.
pub(super) fn is_read(keys: &TableOptions, name: &str) -> bool {
    let is_same = |other: &str| normalise_name(other) == normalise_name(name);
    let mut own = keys.key.as_deref().into_iter().chain(keys.label.as_deref()).chain(keys.person_column());
    if own.any(is_same) || computed::input_names(keys).iter().any(|input| is_same(input)) {
        return true;
    }
    match &keys.run.nominal.used {
        Some(used) => used.iter().any(|other| is_same(other) || is_same(keys.local_name(other))),
        None => !keys.leaves_out(name),
    }
}

/// Returns the categorical columns of a schema in which the spelling of a number matters.
fn spelled_categories(schema: &TableSchema) -> impl Iterator<Item = &str> {
    let is_spelled = |kind: &ColumnKind| matches!(kind, ColumnKind::Category { values } if values.iter().any(|value| is_respelled(value)));
    schema
        .columns
        .iter()
        .chain([&schema.label])
        .filter(move |column| is_spelled(&column.kind))
        .map(|column| column.name.as_str())
}

/// Returns whether a word is a number that a float would not print in the same way.
pub(in crate::table) fn is_respelled(word: &str) -> bool {
    plain_number(word, b'.').is_some_and(|(number, _)| number.to_string() != word)
}

/// Returns how much each column keeps, as far as the options, the schema and the header decide that.
pub(super) fn from_header(
    layout: &TableLayout,
    keys: &TableOptions,
    schema: Option<&TableSchema>,
) -> Vec<Exactness> {
    let mut wanted = BTreeMap::new();
    let mut want = |name: &str, level: Exactness| {
        let known = wanted.entry(normalise_name(name)).or_insert(level);
        *known = level.max(*known);
    };
    for (name, kind) in &keys.types {
        match kind {
            ColumnType::Category | ColumnType::Text if keys.run.keeps_codes => want(name, Exactness::Code),
            ColumnType::Person => want(name, Exactness::Person),
            _ => {}
        }
    }
    keys.key.iter().for_each(|name| want(name, Exactness::Digits));
    let NominalColumns { declared, others, .. } = &keys.run.nominal;
    for name in declared {
        want(keys.local_name(name), Exactness::Code);
    }
    for name in others.iter().map(String::as_str).chain(schema.into_iter().flat_map(spelled_categories)) {
        want(keys.local_name(name), Exactness::Spelling);
    }
    // A variable reads its inputs as text if it passes their cells on to a column that does.
    for (name, expression) in computed::definitions(keys) {
        let is_recoded = name.as_ref().is_some_and(|name| computed::lists_spellings(keys, name));
        let result = name.and_then(|name| wanted.get(&normalise_name(&name)).copied()).unwrap_or_default();
        let result = if is_recoded { Exactness::Spelling } else { result };
        for (index, input) in expression.columns().iter().enumerate() {
            let passed = if expression.check(&[]) == Ok(expressions::Type::Unknown) {
                result.min(Exactness::Spelling)
            } else {
                Exactness::Value
            };
            let level =
                if expression.reads_as_text(index) { Exactness::Code } else { passed.max(Exactness::Digits) };
            for input in [input, keys.local_name(input)] {
                let known = wanted.entry(normalise_name(input)).or_insert(level);
                *known = level.max(*known);
            }
        }
    }
    let level = |name: &String| {
        let level = wanted.get(&normalise_name(name)).copied().unwrap_or_default();
        match level {
            Exactness::Person => level,
            _ if layout.is_for_older_model => Exactness::Value,
            _ if layout.holds_codes(name) => Exactness::Code,
            _ => level,
        }
    };
    layout.names.iter().map(level).collect()
}

impl TableLayout {
    /// Returns whether a database or a Parquet file stores a column as text.
    pub(in crate::table) fn is_text(&self, name: &str) -> bool {
        self.texts.contains(name)
    }

    /// Returns whether both the stored type and the name of a column say that it holds codes.
    pub(in crate::table) fn holds_codes(&self, name: &str) -> bool {
        self.is_text(name) && identifiers::names_code_system(name)
    }
}

/// Warns about `NA` among two-letter codes that are stored as text, where a missing value would be a null.
pub(super) fn marker_warnings(sheet: &crate::table::ParsedTable, keys: &TableOptions) -> Vec<Note> {
    let is_affected = |(index, name): &(usize, &String)| {
        let words = || sheet.column(*index).used_words().map(|(_, word)| word);
        sheet.layout.is_text(name)
            && words().all(|word| word.len() == 2 && word.bytes().all(|byte| byte.is_ascii_uppercase()))
            && words().count() > 1
            && words().any(|word| word == "NA")
    };
    let is_settled = keys.not_missing.iter().chain(&keys.gaps).any(|marker| marker == "NA");
    let names = sheet.names().iter().enumerate().filter(|_| !is_settled).filter(is_affected);
    let warning = |(_, name)| {
        let text = format!(
            "`NA` in {name} counts as missing: list it in `not_missing` if it is a code, and otherwise in `missing_values`"
        );
        Note::warning(Code::AmbiguousMarker, text).in_columns([name])
    };
    names.map(warning).collect()
}

/// Returns whether a word looks like a code with a letter, such as `V58.61`.
pub(in crate::table) fn is_lettered_code(word: &str) -> bool {
    word.starts_with(|first: char| first.is_ascii_alphabetic())
        && word.contains(|character: char| character.is_ascii_digit())
        && word.chars().all(|character| character.is_ascii_alphanumeric() || ".-".contains(character))
}

/// Returns the integer of a word such as `1.0`.
pub(in crate::table) fn unpadded(word: &str) -> Option<&str> {
    word.strip_suffix(".0")
        .filter(|digits| digits.parse::<i64>().is_ok() && !identifiers::has_leading_zero(digits))
}

impl RawColumn {
    /// Returns whether parsing has lost spellings in a column that other cells show to hold codes.
    pub(super) fn has_lost_codes(&self) -> bool {
        self.is_respelled
            && self.used_words().any(|(_, word)| {
                is_lettered_code(word)
                    || identifiers::has_leading_zero(word.split('.').next().unwrap_or(word))
            })
    }

    /// Returns whether the column holds only integers, of which some are written like `1.0`. pandas writes a column with a
    /// missing value in this way.
    pub(in crate::table) fn has_padded_integers(&self) -> bool {
        let mut dotted =
            self.used_words().filter(|(_, word)| word.contains('.') && !cell::is_missing(word)).peekable();
        dotted.peek().is_some()
            && dotted.all(|(_, word)| unpadded(word).is_some())
            && self.cells.iter().all(|cell| cell.is_nan() || cell.fract() == 0.0)
    }
}
