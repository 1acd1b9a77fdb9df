//! Renders a run's alerts, such as excluded workers and missing metrics, with the step that resolves each.

use maud::{Html, html};
use proto::v1::RunAlert;

/// Lists at most `limit` alerts and counts the rest. `root` is the relative URL of the overview.
pub(super) fn alert_list(alerts: &[RunAlert], limit: usize, root: &str) -> Html {
    html! {
        @if !alerts.is_empty() {
            ul class="alerts" {
                @for alert in alerts.iter().take(limit) {
                    li {
                        b { (alert.kind.replace('_', " ")) ": " }
                        (with_code(&alert.message()))
                        @if !alert.other_run.is_empty() {
                            " (" a href=(format!("{root}runs/{}", alert.other_run)) { "open " (alert.other_run) } ")"
                        }
                    }
                }
                @if alerts.len() > limit { li { "and " (alerts.len() - limit) " more" } }
            }
        }
    }
}

/// Returns whether `card` already shows the warning `text`.
pub(super) fn is_shown_in(card: &Html, text: &str) -> bool {
    let text = with_code(text.trim_end_matches('.')).into_string().to_lowercase();
    // Allowed text match: finds a repeated value, whatever its wording.
    !text.is_empty() && card.clone().into_string().to_lowercase().contains(&text)
}

/// Renders the parts of `text` between backticks as code. All of it stays escaped.
pub fn with_code(text: &str) -> Html {
    let is_balanced = text.matches('`').count().is_multiple_of(2);
    html! {
        @if is_balanced {
            @for (index, part) in text.split('`').enumerate() {
                @if index.is_multiple_of(2) { (part) } @else { code { (part) } }
            }
        } @else {
            (text)
        }
    }
}
