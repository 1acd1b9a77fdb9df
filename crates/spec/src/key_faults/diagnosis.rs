//! Attributes a parser's error to a key, by parsing copies of the file in which keys are corrected or removed.

use super::{KeyFault, children, schema_check, value_at, without_indices};
use std::cell::Cell;
use toml::Value;

/// The most values that all copies may have together, which bounds the time spent on a large file.
const VALUES_MAX: usize = 1_000_000;

/// A file that a parser rejects.
pub struct Diagnosis<'a> {
    file: &'a Value,
    parse: &'a dyn Fn(&Value) -> Option<String>,
    error: String,
    copies_left: Cell<usize>,
}

impl std::fmt::Debug for Diagnosis<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The file can hold secrets.
        formatter.debug_struct("Diagnosis").finish_non_exhaustive()
    }
}

/// What a change to the file does to its error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    SameError,
    OtherError,
    Valid,
}

impl<'a> Diagnosis<'a> {
    /// Returns `None` if the file is valid. `parse` returns the error of a file, without a position.
    pub fn new(file: &'a Value, parse: &'a dyn Fn(&Value) -> Option<String>) -> Option<Self> {
        Some(Self { file, parse, error: parse(file)?, copies_left: Cell::new(VALUES_MAX / size(file)) })
    }

    /// Returns the unknown key or the value of the wrong type that causes the error. Where the parser is more lenient
    /// than the schema, a difference from the schema does not affect the error, and is not reported.
    pub fn schema_fault(&self, schema: &serde_json::Value) -> Option<KeyFault> {
        let mut copy = self.file.clone();
        let cause = schema_check::mismatches(schema, self.file).into_iter().find(|mismatch| {
            edit(&mut copy, &mismatch.fault.path, mismatch.correction.as_deref());
            self.outcome(&copy) != Outcome::SameError
        });
        let schema_check::Mismatch { fault, correction } = cause?;

        // The parser may know a key that this kind of table lacks, and then says why it does not apply.
        // Allowed text match: serde reports an unknown key only as text.
        let is_explained = fault.unknown.is_some()
            && correction.is_none()
            && self.error.contains(&format!("`{}`", fault.path.last()?))
            && !self.error.contains("unknown field");

        Some(if is_explained { KeyFault::new(fault.path, self.error.clone()) } else { fault })
    }

    /// Returns the parser's error, with the innermost key or table that it can be attributed to.
    pub fn narrow(&self) -> KeyFault {
        let (mut copy, mut path) = (self.file.clone(), Vec::new());
        while let Some(child) = self.cause_in(&mut copy, &path) {
            path.push(child);
        }
        KeyFault::new(without_indices(self.file, path), self.error.clone())
    }

    /// Returns the entry of the table or array at `path` on which the error depends.
    fn cause_in(&self, file: &mut Value, path: &[String]) -> Option<String> {
        // A key that is present cannot be the cause of one that is missing.
        // Allowed text match: serde reports a missing key only as text.
        let is_about_table = self.error.contains("missing field");

        let entries = children(value_at(file, path)?).into_iter().take(self.copies_left.get());
        let entries: Vec<(String, bool)> = entries
            .map(|(name, value)| (name, value.is_table() || value.is_array()))
            .filter(|(_, is_nested)| *is_nested || !is_about_table)
            .collect();
        let without = |file: &Value, name: &String| {
            let mut copy = file.clone();
            edit(&mut copy, &[path, std::slice::from_ref(name)].concat(), None);
            copy
        };
        let mut causes: Vec<(&String, Outcome)> = entries
            .iter()
            .map(|(name, _)| (name, self.outcome(&without(file, name))))
            .filter(|(_, outcome)| *outcome != Outcome::SameError)
            .collect();
        if causes.is_empty() {
            // Several tables have the same mistake. Remove them, from the end, until only one is left.
            for (name, _) in entries.iter().rev().filter(|(_, is_nested)| *is_nested) {
                let copy = without(file, name);
                if self.outcome(&copy) != Outcome::SameError {
                    return Some(name.clone());
                }
                *file = copy;
            }
        }
        // `kind` and other required keys are needed to reach an error in their table.
        if causes.len() > 1 {
            causes.retain(|(name, _)| *name != "kind");
        }
        if causes.len() > 1 {
            causes.retain(|(_, outcome)| *outcome == Outcome::Valid);
        }
        if let [(only, _)] = causes[..] { Some(only.clone()) } else { None }
    }

    fn outcome(&self, copy: &Value) -> Outcome {
        let Some(left) = self.copies_left.get().checked_sub(1) else { return Outcome::SameError };
        self.copies_left.set(left);
        match (self.parse)(copy) {
            None => Outcome::Valid,
            Some(error) if error == self.error => Outcome::SameError,
            Some(_) => Outcome::OtherError,
        }
    }
}

/// Counts the values of a file. Long text counts as several.
fn size(value: &Value) -> usize {
    let nested: usize = children(value).into_iter().map(|(_, child)| size(child)).sum();
    1 + nested + value.as_str().map_or(0, |text| text.len() / 64)
}

/// Removes the entry at `path`, or gives it another name.
fn edit(file: &mut Value, path: &[String], new_name: Option<&str>) {
    let Some((name, parent)) = path.split_last() else { return };
    let parent = parent.iter().try_fold(file, |value, step| match value {
        Value::Array(items) => items.get_mut(step.parse::<usize>().ok()?),
        other => other.get_mut(step),
    });
    match (parent, name.parse::<usize>()) {
        (Some(Value::Table(table)), _) => {
            let renamed = new_name.map(str::to_owned).zip(table.remove(name));
            table.extend(renamed);
        }
        (Some(Value::Array(items)), Ok(index)) if index < items.len() => drop(items.remove(index)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PartitionSpec;
    use std::collections::BTreeMap;

    fn cause(text: &str) -> String {
        let file = Value::Table(text.parse().unwrap());
        let parse = |file: &Value| {
            let error = file.clone().try_into::<BTreeMap<String, PartitionSpec>>().err()?;
            Some(error.message().to_owned())
        };
        Diagnosis::new(&file, &parse).unwrap().narrow().path.join(".")
    }

    #[test]
    fn an_error_in_a_tagged_enum_is_attributed_to_its_key() {
        assert_eq!(cause("a.kind='iid'\nb={kind='pathological',classes=-1}"), "b.classes");
        assert_eq!(cause("a.kind='iid'\nb={kind='size'}"), "b");
        assert_eq!(cause("a.kind='id'\nb.kind='id'"), "a.kind");
    }
}
