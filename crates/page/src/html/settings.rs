//! The settings of runs as tables, with the dotted keys of a run file.

use crate::describe::shown_spec;
use maud::{Html, html};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of characters of a value that is not folded away. A schema or a list of tensors can fill pages.
const VALUE_LENGTH: usize = 300;

/// Renders every setting of a run. A long value is shortened, and can be expanded.
pub fn settings_table(spec: &Value) -> Html {
    let mut rows: Vec<_> = rows(spec).into_iter().collect();
    rows.sort_by_key(|(key, _)| key.contains('.'));
    html! {
        table class="narrow" {
            tr { th { "key" } th { "value" } }
            @for (key, value) in &rows { tr { td class="w" width="30%" { (key) } td class="w" { (expandable(value)) } } }
        }
    }
}

/// Renders the settings in which runs differ. Each run is its id and its settings.
pub(super) fn differences(runs: &[(&str, &Value)]) -> Html {
    let settings: Vec<_> = runs.iter().map(|(_, spec)| rows(spec)).collect();
    let keys: BTreeSet<&String> =
        settings.iter().flat_map(BTreeMap::keys).filter(|key| *key != "name").collect();
    let differs = |key: &&String| settings.iter().any(|run| run.get(*key) != settings[0].get(*key));
    let keys: Vec<&String> = keys.into_iter().filter(differs).collect();
    html! {
        @if keys.is_empty() {
            p class="dim" { "These runs have the same settings." }
        } @else {
            div class="scroll" { table id="differences" {
                tr { th { "setting" } @for (id, _) in runs { th { (id) } } }
                @for key in keys {
                    tr {
                        td class="w" { (key) }
                        @for run in &settings {
                            td class="w" {
                                @match run.get(key) {
                                    Some(value) if key == "data.schema.columns" => { details { summary { "columns" } (value) } }
                                    Some(value) => { (expandable(value)) }
                                    None => { span class="dim" { "not set" } }
                                }
                            }
                        }
                    }
                }
            } }
        }
    }
}

fn expandable(value: &str) -> Html {
    let length = value.chars().count();
    html! { @if length > VALUE_LENGTH { details { summary { (length) " characters" } (value) } } @else { (value) } }
}

fn rows(spec: &Value) -> BTreeMap<String, String> {
    let mut rows = BTreeMap::new();
    flatten("", &shown_spec(spec.clone()), &mut rows);
    rows
}

/// Adds the dotted key and the value of each setting under `path`.
fn flatten(path: &str, value: &Value, rows: &mut BTreeMap<String, String>) {
    match value {
        Value::Null => {}
        Value::Object(table) if table.values().any(|value| !value.is_null()) => {
            for (key, value) in table {
                flatten(format!("{path}.{key}").trim_start_matches('.'), value, rows);
            }
        }
        other => drop(rows.insert(path.to_owned(), inline(other))),
    }
}

/// Formats a value on one line. A text is quoted only where a list would otherwise be ambiguous.
pub(super) fn inline(value: &Value) -> String {
    let nested = |value: &Value| match value {
        Value::Array(_) | Value::Object(_) => format!("({})", inline(value)),
        Value::String(text) if text.is_empty() || text.contains([',', '"']) => format!("{text:?}"),
        other => inline(other),
    };
    match value {
        Value::String(text) => text.clone(),
        // Single-precision settings arrive widened, so that 0.1 would be shown as 0.10000000149011612.
        Value::Number(number) if number.is_f64() => match number.as_f64() {
            Some(wide) if f64::from(wide as f32) == wide => format!("{:?}", wide as f32),
            _ => number.to_string(),
        },
        Value::Array(items) if items.is_empty() => "none".to_owned(),
        Value::Array(items) => items.iter().map(nested).collect::<Vec<_>>().join(", "),
        Value::Object(table) => {
            let set = table.iter().filter(|(_, value)| !value.is_null());
            let pairs: Vec<_> = set.map(|(key, value)| format!("{key} = {}", nested(value))).collect();
            if pairs.is_empty() { "defaults".to_owned() } else { pairs.join(", ") }
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_differing_settings_are_compared() {
        let first = json!({"name": "a", "seed": 1, "local": {"lr": 0.1_f32}, "columns": ["x, y"]});
        let second =
            json!({"name": "b", "seed": 1, "local": {"lr": 0.2}, "columns": ["x", "y"], "secure": {}});
        let table = differences(&[("a-1", &first), ("b-2", &second)]).into_string();
        for text in ["local.lr", ">0.1<", "0.2", "columns", "secure", "not set"] {
            assert!(table.contains(text), "{text}: {table}");
        }
        assert!(!table.contains("seed") && !table.contains("name"), "{table}");
    }
}
