//! States as regular expressions how the cells of a categorical or yes/no column are read, for models that run without
//! Starling. The syntax is RE2's. `schema_mapping` has the same rules as code.

use crate::table::parsing::{
    cell::MISSING_VALUES,
    exact_text::{is_respelled, unpadded},
};
use spec::schema::{
    POOLED_VALUE, binary_code, is_zero_and_one,
    normalise::{NO_WORDS, YES_WORDS, to_nfd},
    normalise_value,
};
use std::collections::{BTreeMap, BTreeSet};

/// One whitespace character. Cells are trimmed before they are matched.
pub const WHITESPACE_PATTERN: &str = r"[\s\pZ]";

/// What a cell stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CellMeaning {
    /// The value with this index. No is 0, and yes is 1.
    Value(usize),
    /// A missing or unknown value.
    Missing,
    /// Starling refuses a table with this cell.
    Invalid,
}

/// The meanings of a column's cells.
#[derive(Debug)]
pub struct TextPatterns {
    /// The first group with a match decides. A cell matches at most one pattern of each group.
    pub groups: Vec<Vec<(String, CellMeaning)>>,
    /// The meaning of all other cells.
    pub otherwise: CellMeaning,
}

impl TextPatterns {
    /// Returns the patterns of a yes/no column.
    pub fn yes_no() -> Self {
        let answer = |words: &[&str], code: usize| {
            (format!(r"{}|{code}(?:\.0+)?", any_case(words)), CellMeaning::Value(code))
        };
        let missing = (any_case(&MISSING_VALUES), CellMeaning::Missing);
        Self {
            groups: vec![vec![answer(&NO_WORDS, 0), answer(&YES_WORDS, 1), missing]],
            otherwise: CellMeaning::Invalid,
        }
    }

    /// Returns the patterns of a categorical column.
    pub fn category(values: &[String]) -> Self {
        // RE2 also treats the two lower-case sigmas as equal.
        let key = |value: &str| normalise_value(value).trim().replace('ς', "σ");
        let mut spellings = BTreeMap::<String, usize>::new();
        for value in values {
            *spellings.entry(key(value)).or_default() += 1;
        }
        let is_spelled = values.iter().any(|value| is_respelled(value));
        let (mut names, mut others) = (Vec::new(), Vec::new());
        for (index, value) in values.iter().enumerate().filter(|(_, value)| !value.trim().is_empty()) {
            let is_unique = spellings[&key(value)] == 1 && !key(value).is_empty();
            names.push((
                if is_unique { any_spelling(value) } else { escape(value.trim()) },
                CellMeaning::Value(index),
            ));
            others.extend(same_number(value, is_spelled).map(|pattern| (pattern, CellMeaning::Value(index))));
            if is_zero_and_one(values) {
                let words = YES_WORDS.iter().chain(&NO_WORDS).copied();
                let words: Vec<&str> =
                    words.filter(|word| binary_code(word) == Some(value.as_str())).collect();
                others.push((any_case(&words), CellMeaning::Value(index)));
            }
        }
        let pool = values.iter().position(|value| value == POOLED_VALUE);
        others.extend(pool.map(|_| (any_case(&MISSING_VALUES), CellMeaning::Missing)));
        Self { groups: vec![names, others], otherwise: pool.map_or(CellMeaning::Missing, CellMeaning::Value) }
    }
}

fn escape(text: &str) -> String {
    let escape =
        |c: char| if c.is_alphanumeric() { c.to_string() } else { format!(r"\x{{{:x}}}", u32::from(c)) };
    text.chars().map(escape).collect()
}

fn any_case(words: &[&str]) -> String {
    format!("(?i:{})", words.iter().map(|word| escape(word)).collect::<Vec<_>>().join("|"))
}

/// Matches a value regardless of its case, spacing, composition of accents and trailing full stops.
fn any_spelling(value: &str) -> String {
    let normalised = normalise_value(value);
    let written = value.trim().trim_end_matches('.');
    let mut forms = BTreeSet::from([to_nfd(&normalised), normalised]);
    // Lower-casing can change the length, as in `İ`, and normalising the character, as in `²`.
    forms.extend(
        (!written.is_ascii() || !forms.contains(&written.to_lowercase())).then(|| written.to_owned()),
    );
    let space = format!("{WHITESPACE_PATTERN}+");
    let pattern =
        |form: &String| form.split(char::is_whitespace).map(escape).collect::<Vec<_>>().join(&space);
    format!(r"(?i:{})\.*", forms.iter().map(pattern).collect::<Vec<_>>().join("|"))
}

/// Matches the other spellings of a numeric code. `is_spelled` means that the column tells `250.1` from `250.10`.
fn same_number(value: &str, is_spelled: bool) -> Option<String> {
    let is_number =
        value.parse::<f64>().is_ok_and(|number| number.is_finite() && number.to_string() == value);
    let suffix = match (is_spelled, value.contains('.')) {
        (true, true) => return unpadded(value).map(escape),
        (true, false) => r"\.0",
        (false, true) => "0+",
        (false, false) => r"\.0+",
    };
    is_number.then(|| format!("{}{suffix}", escape(value)))
}
