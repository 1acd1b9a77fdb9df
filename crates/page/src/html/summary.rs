//! Renders the summary of a result.

use super::{
    alerts::with_code,
    widgets::{Tone, notice},
};
use maud::{Markup, html};
use summary::{ResultSummary, SummaryLine};

/// Renders the warnings of a result, and then its sites, rows, scores and notes.
pub fn result_summary(summary: &ResultSummary) -> Markup {
    let lines = summary.lines(&[]);
    html! {
        @if !lines.is_empty() {
            section class="card" id="result-summary" {
                @for line in &lines { @if let SummaryLine::Warning(text) = line { (notice(Tone::Bad, text)) } }
                dl {
                    @for line in &lines {
                        @match line {
                            SummaryLine::Fact(label, text) => { dt { (label) } dd { (with_code(text)) } }
                            SummaryLine::Note(text) => { dt { "note" } dd { (with_code(text)) } }
                            SummaryLine::Warning(_) => {}
                        }
                    }
                }
            }
        }
    }
}
