//! The run file of a report.

use crate::describe::shown_spec;
use maud::{Html, html};
use serde_json::Value;
use spec::{RunSpec, project::to_run_file};

/// A longer file, such as one with the tensors of a large model, is folded away.
const LINES: usize = 250;

/// Renders the run file, or the stored JSON if this release cannot read it.
pub(super) fn section(spec: Option<&RunSpec>, json: &Value) -> Html {
    let text = spec.and_then(|spec| to_run_file(spec).ok()).map(|text| shorten_floats(&text));
    let text = text.unwrap_or_else(|| format!("{:#}", shown_spec(json.clone())));
    let lines = text.lines().count();
    let has_placeholders =
        spec.is_some_and(|spec| spec.pipeline().is_analysis() && spec.data.schema.is_some());
    html! {
        section id="settings" {
            h2 { "Run file" }
            p class="dim" {
                "It includes the defaults and the schema that the run used."
                @if has_placeholders {
                    " In the schema of an analysis, " code { "mean = 0.0" } " and " code { "std = 1.0" }
                    " are placeholders. They were not measured on the data."
                }
            }
            @if lines > LINES { details { summary { (lines) " lines" } pre { (text) } } } @else { pre { (text) } }
        }
    }
}

/// Prints single-precision settings as they were written: `0.05` instead of `0.05000000074505806`.
fn shorten_floats(text: &str) -> String {
    /// A number with fewer characters was not widened.
    const WIDENED: usize = 16;
    let shorten = |line: &str| {
        let (key, value) =
            line.split_once(" = ").filter(|(_, value)| value.len() >= WIDENED && value.contains('.'))?;
        let wide: f64 = value.parse().ok()?;
        (f64::from(wide as f32).to_bits() == wide.to_bits()).then(|| format!("{key} = {:?}", wide as f32))
    };
    text.lines().map(|line| shorten(line).unwrap_or_else(|| line.to_owned()) + "\n").collect()
}
