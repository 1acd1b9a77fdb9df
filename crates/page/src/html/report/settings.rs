//! The settings of a report, as the keys of a run file.

use crate::{describe::shown_spec, html::settings::printed_settings};
use maud::{Markup, html};
use serde_json::Value;

pub(super) fn section(spec: &Value) -> Markup {
    html! {
        section id="settings" {
            h2 { "Settings" }
            (printed_settings(spec))
            details { summary { "Complete settings as JSON" } pre { (format!("{:#}", shown_spec(spec.clone()))) } }
        }
    }
}
