//! Trials that differ in more than one key. `settings` in `[sweep]` is a list of tables that override the run
//! file, each with an optional `label`.

use std::collections::BTreeMap;
use toml::{Table, Value};

/// The key in `[sweep]` that holds the list.
pub(super) const SETTINGS: &str = "settings";
const LABEL: &str = "label";

/// Applies one entry of `settings` to a run file and returns the entry's label.
pub(super) fn apply_overrides(table: &mut Table, settings: &Value, number: usize) -> Result<String, String> {
    let wrong = |what: &str| format!("sweep: `{SETTINGS}`, number {}: {what}", number + 1);
    let Value::Table(settings) = settings else { return Err(wrong("expected a table")) };
    let mut settings = settings.clone();
    let label = match settings.remove(LABEL) {
        None => format!("{SETTINGS}={}", number + 1),
        Some(Value::String(label)) if !label.is_empty() => label,
        Some(_) => return Err(wrong("`label`: expected a string")),
    };
    merge(table, settings);
    Ok(label)
}

/// Maps each folder name to the first label that produced it.
#[derive(Debug, Default)]
pub(super) struct FolderNames(BTreeMap<String, String>);

impl FolderNames {
    /// Returns the folder name for a label. Appends a number if labels differ only in replaced characters,
    /// such as Greek letters.
    pub(super) fn name_for(&mut self, label: &str, number: usize) -> String {
        let clean = |c: char| if c.is_ascii_alphanumeric() || "._-=".contains(c) { c } else { '-' };
        let name: String = label.chars().map(clean).collect();
        let first = self.0.entry(name.clone()).or_insert_with(|| label.to_owned());
        if first == label { name } else { format!("{name}-{}", number + 1) }
    }
}

/// Merges tables recursively. A table with a `kind` replaces the old table, because each kind has its own
/// keys.
fn merge(into: &mut Table, from: Table) {
    for (key, value) in from {
        match (into.get_mut(&key), value) {
            (Some(Value::Table(into)), Value::Table(from)) if !from.contains_key("kind") => merge(into, from),
            (_, value) => drop(into.insert(key, value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn laid(settings: &str) -> Result<(String, Table), String> {
        let base = "rounds=1\n[algorithm]\nkind='feddyn'\nprox=0.1\n[local]\nlr=0.1\nbatch=5";
        let mut table: Table = base.parse().unwrap();
        let settings = format!("x={settings}").parse::<Table>().unwrap().remove("x").unwrap();
        apply_overrides(&mut table, &settings, 2).map(|label| (label, table))
    }

    #[test]
    fn overrides_merge_keys_and_replace_kinds() {
        let (label, table) = laid("{label='a b', algorithm={kind='fedsam'}, local={lr=0.2}}").unwrap();
        assert_eq!((label.as_str(), FolderNames::default().name_for(&label, 2).as_str()), ("a b", "a-b"));
        let want = "rounds=1\n[algorithm]\nkind='fedsam'\n[local]\nlr=0.2\nbatch=5";
        assert_eq!(table, want.parse().unwrap());
        assert_eq!(laid("{rounds=3}").unwrap().0, "settings=3");
        assert!(laid("3").unwrap_err().contains("number 3: expected a table"));
        assert!(laid("{label=3}").unwrap_err().contains("`label`"));
    }
}
