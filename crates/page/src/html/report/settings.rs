//! The settings of a report, as the keys of a run file.

use crate::describe::shown_spec;
use maud::{Markup, html};
use serde_json::Value;

/// Maximum number of characters of a value in the table. A schema or a list of tensors can fill pages.
const VALUE_LENGTH: usize = 300;

pub(super) fn section(spec: &Value) -> Markup {
    let spec = shown_spec(spec.clone());
    let mut rows = Vec::new();
    flatten("", &spec, &mut rows);
    rows.sort_by_key(|(key, _)| key.contains('.'));
    html! {
        section id="settings" {
            h2 { "Settings" }
            table class="narrow" {
                tr { th { "key" } th { "value" } }
                @for (key, value) in &rows {
                    tr { td class="w" width="30%" { (key) } td class="w" {
                        (value.chars().take(VALUE_LENGTH).collect::<String>())
                        @if value.chars().count() > VALUE_LENGTH { span class="dim" { "… (shortened)" } }
                    } }
                }
            }
            details { summary { "Complete settings as JSON" } pre { (format!("{spec:#}")) } }
        }
    }
}

/// Appends the dotted key and the value of each setting under `path`.
fn flatten(path: &str, value: &Value, rows: &mut Vec<(String, String)>) {
    match value {
        Value::Null => {}
        Value::Object(table) if table.values().any(|value| !value.is_null()) => {
            for (key, value) in table {
                flatten(format!("{path}.{key}").trim_start_matches('.'), value, rows);
            }
        }
        Value::String(text) => rows.push((path.to_owned(), text.clone())),
        other => rows.push((path.to_owned(), other.to_string())),
    }
}
