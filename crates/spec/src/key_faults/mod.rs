//! Finds the one key that makes a run file or a configuration invalid.
//!
//! Serde loses the position of an error inside a flattened struct, a tagged enum or an open map, and knows only some of
//! the valid keys there. The parser alone decides whether a file is valid. Once it has failed, `schema_check` compares the
//! file with its JSON Schema, and `diagnosis` parses changed copies to see which key the error depends on.

mod diagnosis;
mod schema_check;

pub use diagnosis::Diagnosis;

use std::ops::Range;
use toml::{
    Value,
    de::{DeTable, DeValue},
};

/// The released keys in which `inf` means that there is no limit. A new key is left out instead.
const UPPER_LIMITS: &[&str] = &[
    "vetting.max_norm",
    "analysis.until",
    "analyses.*.until",
    "analysis.weights.max",
    "analyses.*.weights.max",
];
/// The released range whose ends can be `-inf` and `inf`.
const OPEN_RANGE: &str = "provider.*.range.*";

/// A mistake in one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFault {
    /// The path of the key, which is empty for the whole file. An array index is one step.
    pub path: Vec<String>,
    /// What is wrong, and what is expected.
    pub problem: String,
    /// Set if the key itself is unknown.
    pub unknown: Option<UnknownKey>,
}

/// The alternatives to an unknown key, in their standard names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownKey {
    /// All keys of the table.
    pub expected: Vec<String>,
    /// The key that was probably meant.
    pub nearest: Option<String>,
}

impl KeyFault {
    pub(crate) fn new(path: Vec<String>, problem: String) -> Self {
        Self { path, problem, unknown: None }
    }
}

/// Returns the first `nan` or `inf` that has no meaning. Parsers must not see one, because JSON would turn it into null,
/// and so into the key's default.
pub fn non_finite_number(
    file: &Value,
    schema: impl FnOnce() -> &'static serde_json::Value,
) -> Option<KeyFault> {
    let (path, number) = find_non_finite(file, &mut Vec::new())?;
    let expected = schema_check::expected_at(schema(), file, &path);
    let problem = format!("invalid value: `{}`, expected {expected}", number.to_string().to_lowercase());
    Some(KeyFault::new(without_indices(file, path), problem))
}

fn find_non_finite(value: &Value, path: &mut Vec<String>) -> Option<(Vec<String>, f64)> {
    if let Some(number) = value.as_float().filter(|number| !number.is_finite()) {
        let is_at = |pattern: &str| {
            let steps = pattern.split('.');
            steps.clone().count() == path.len()
                && steps.zip(&*path).all(|(step, key)| step == "*" || step == key)
        };
        let has_meaning = (number == f64::INFINITY && UPPER_LIMITS.iter().copied().any(is_at))
            || (number.is_infinite() && is_at(OPEN_RANGE));
        return (!has_meaning).then(|| (path.clone(), number));
    }
    children(value).into_iter().find_map(|(name, child)| {
        path.push(name);
        let found = find_non_finite(child, path);
        path.pop();
        found
    })
}

/// Returns a misspelt key below `section`, for a table whose parser ignores unknown keys.
pub(crate) fn misspelt_key(file: &Value, schema: &serde_json::Value, section: &[&str]) -> Option<KeyFault> {
    let mut faults = schema_check::mismatches(schema, file).into_iter();
    let found = faults.find(|found| {
        found.correction.is_some() && found.fault.path.iter().take(section.len()).eq(section.iter())
    });
    Some(found?.fault)
}

/// Lists the entries of a table or an array.
fn children(value: &Value) -> Vec<(String, &Value)> {
    match value {
        Value::Table(table) => table.iter().map(|(key, value)| (key.clone(), value)).collect(),
        Value::Array(items) => {
            items.iter().enumerate().map(|(index, item)| (index.to_string(), item)).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the value at a path.
pub fn value_at<'a>(file: &'a Value, path: &[String]) -> Option<&'a Value> {
    path.iter()
        .try_fold(file, |value, step| value.get(step).or_else(|| value.get(step.parse::<usize>().ok()?)))
}

/// Shortens the path of an array's entry to that of its key.
fn without_indices(file: &Value, mut path: Vec<String>) -> Vec<String> {
    while path.split_last().and_then(|(_, parent)| value_at(file, parent)).is_some_and(Value::is_array) {
        path.pop();
    }
    path
}

/// Copies a parsed document. A `Value` cannot hold the upper half of `u64`, so such an integer becomes `i64::MAX`.
pub(crate) fn to_value(table: &DeTable<'_>) -> Value {
    fn convert(value: &DeValue<'_>) -> Value {
        match value {
            DeValue::String(text) => text.as_ref().into(),
            DeValue::Integer(number) => {
                i64::from_str_radix(number.as_str(), number.radix()).unwrap_or(i64::MAX).into()
            }
            DeValue::Float(number) => number.as_str().parse().unwrap_or(f64::NAN).into(),
            DeValue::Boolean(answer) => (*answer).into(),
            DeValue::Datetime(time) => Value::Datetime(*time),
            DeValue::Array(items) => Value::Array(items.iter().map(|item| convert(item.get_ref())).collect()),
            DeValue::Table(table) => to_value(table),
        }
    }
    Value::Table(
        table.iter().map(|(key, value)| (key.get_ref().to_string(), convert(value.get_ref()))).collect(),
    )
}

/// Returns the position in the text of the key at `path`.
pub(crate) fn key_span(table: &DeTable<'_>, path: &[String]) -> Option<Range<usize>> {
    let (first, rest) = path.split_first()?;
    let (key, value) = table.get_key_value(first.as_str())?;
    let found = rest.iter().try_fold((key.span(), value), |(_, value), step| match value.get_ref() {
        DeValue::Table(table) => table.get_key_value(step.as_str()).map(|(key, value)| (key.span(), value)),
        DeValue::Array(items) => items.get(step.parse::<usize>().ok()?).map(|item| (item.span(), item)),
        _ => None,
    });
    Some(found?.0)
}

/// Returns the line, from 1, of a byte offset.
pub(crate) fn line_at(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

/// Returns the line, from 1, of the key at `path`.
pub fn line_of_key(text: &str, path: &[String]) -> Option<usize> {
    Some(line_at(text, key_span(DeTable::parse(text).ok()?.get_ref(), path)?.start))
}
