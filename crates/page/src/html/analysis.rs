//! The result of an analysis on its run's page.

use super::{alerts::with_code, inline_svg};
use analyses::{Report, report::DisplayTable};
use maud::{Html, html};

/// Maximum number of rows in a table. The run's JSON has all of them.
const ROWS: usize = 500;

/// Renders the warnings, the plot and the tables of an analysis.
pub(super) fn report_section(report: &Report) -> Html {
    sections(report, true)
}

/// Renders an analysis below a [`DeliveredModel`](super::delivered::DeliveredModel), which has shown its warnings.
pub fn report_below_result(report: &Report) -> Html {
    sections(report, false)
}

fn sections(report: &Report, with_warnings: bool) -> Html {
    html! {
        (section("report", &report.title, report, with_warnings))
        // A warning about one of several analyses must stay beside its tables.
        @for (name, part) in report.parts.clone() {
            (section(&format!("report-{name}"), &format!("{name}: {}", part.title), &part, true))
        }
    }
}

fn section(id: &str, title: &str, report: &Report, with_warnings: bool) -> Html {
    // The legend follows the sentences, and has no note.
    let is_warning = report.own_notes().into_iter().map(|note| note.is_warning()).chain([false]);
    let (warnings, notes): (Vec<_>, Vec<_>) =
        report.display_notes().into_iter().zip(is_warning).partition(|(_, is_warning)| *is_warning);
    html! {
        section id=(id) {
            h2 { (title) }
            p class="dim" { (report.coverage()) }
            @if with_warnings && !warnings.is_empty() { ul class="alerts" { @for (warning, _) in &warnings { li { (with_code(warning)) } } } }
            @if let Some(svg) = report.to_svg() { figure class="wide" { (inline_svg(&svg)) } }
            @for (index, table) in report.display_tables().iter().enumerate() {
                @if index > 0 { h2 { (table.title) } }
                (result_table(table))
            }
            @for (note, _) in &notes { p class="dim" { (with_code(note)) } }
        }
    }
}

fn result_table(table: &DisplayTable) -> Html {
    let class = |column: usize| if table.is_numeric[column] { "n" } else { "w" };
    html! {
        div class="scroll" { table class="narrow" {
            tr { @for (column, heading) in table.headings.iter().enumerate() { th class=(class(column)) { (heading) } } }
            @for row in table.rows.iter().take(ROWS) {
                tr { @for (column, cell) in row.iter().enumerate() { td class=(class(column)) { (cell) } } }
            }
        } }
        @if table.rows.len() > ROWS { p class="dim" { (table.rows.len() - ROWS) " more rows are in the file that " code { "starling run export" } " writes." } }
    }
}
