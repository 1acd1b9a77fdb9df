//! Server-rendered HTML pages, with no scripts or external resources.
//!
//! The `maud` templates escape all text, because names and reasons are untrusted. Pages with changing content
//! refresh every few seconds. Every link is relative, so the pages work under any path prefix.

mod alerts;
pub mod analysis;
mod charts;
mod compare;
pub mod delivered;
mod layout;
mod peers;
mod report;
mod results;
mod run;
mod runs;
mod score_plots;
mod settings;
pub mod widgets;
mod workers;

pub use alerts::with_code;
pub use compare::{ComparedResult, MAX_COMPARED_RUNS, comparison_page};
pub use layout::{Frame, Page, csrf_field};
pub use peers::peers;
pub use report::RunReport;
pub use results::{site_page, site_results};
pub use run::{RunAdditions, detail, detail_with_coverage, log, log_page, run_page};
pub use runs::{OverviewAdditions, overview, overview_page, overview_with_coverage};
pub use settings::settings_table;
pub use workers::{workers, workers_page};

use axum::http::Uri;
use maud::{DOCTYPE, Html, html};

const STYLE: &str = include_str!("style.css");

/// Renders a page of the read-only dashboard, as served at a path such as `path`.
fn document(path: &'static str, page: &Page) -> String {
    Frame::dashboard().render(&Uri::from_static(path), page)
}

/// Wraps a `body` element in a complete HTML document, with additional `head` elements and style rules.
fn styled_document(title: &str, head: &Html, style: &'static str, body: &Html) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width,initial-scale=1";
                (head)
                title { (title) " · Starling" }
                style { (Html::from_already_escaped([STYLE, style].concat())) }
            }
            (body)
        }
    };
    page.into_string()
}

/// Renders an error page for a top-level path.
pub fn error_page(title: &str, why: &str) -> String {
    Frame::default().render(&Uri::from_static("/"), &Page::error("/", title, why))
}

/// Renders the heading of a metric's column, which may wrap between the words of its name.
fn metric_heading(name: &str) -> Html {
    html! { th class="n" { @for (index, word) in name.split_inclusive(['_', '/']).enumerate() { @if index > 0 { wbr; } (word) } } }
}

/// Renders a progress bar for `done` out of `total`.
pub fn progress_bar(done: u64, total: u64) -> Html {
    let percent = (done as f64 / total.max(1) as f64 * 100.0).clamp(0.0, 100.0);
    html! { div class="bar" title=(format!("{done} of {total}")) { i style=(format!("width:{percent:.0}%")) {} } }
}

/// Renders pagination links for the list at `url`, which may have a query.
pub fn pagination(url: &str, page: usize, pages: usize) -> Html {
    let link = |page: usize| format!("{url}{}page={page}", if url.contains('?') { '&' } else { '?' });
    html! {
        @if pages > 1 {
            nav aria-label="Pages" {
                @if page > 1 { a href=(link(page - 1)) { "Previous" } }
                span class="dim" { "Page " (page) " of " (pages) }
                @if page < pages { a href=(link(page + 1)) { "Next" } }
            }
        }
    }
}

/// Embeds SVG without escaping. The SVG must come from this crate or from `analyses`, which
/// escape all text.
pub(crate) fn inline_svg(svg: &str) -> Html {
    Html::from_already_escaped(svg.to_owned())
}

/// Returns whether a part of a page has no content.
fn is_blank(part: &Html) -> bool {
    part.clone().into_string().is_empty()
}
