//! Server-rendered HTML pages, with no scripts or external resources.
//!
//! The `maud` templates escape all text, because names and reasons are untrusted. Pages with changing content
//! refresh every few seconds. Every link is relative, so the pages work under any path prefix.

mod alerts;
mod analysis;
mod charts;
mod compare;
mod peers;
mod report;
mod results;
mod run;
mod runs;
mod workers;

pub use crate::compat::in_html::*;
pub use compare::{MAX_COMPARED_RUNS, compare, compare_with_coverage};
pub use peers::peers;
pub use report::RunReport;
pub use results::site_results;
pub use run::{detail, detail_with_coverage, log};
pub use runs::{overview, overview_with_coverage};
pub use workers::workers;

use maud::{DOCTYPE, Markup, PreEscaped, html};

/// Page refresh interval, in seconds.
const REFRESH_S: u32 = 5;

const STYLE: &str = "
body{font:15px/1.45 system-ui,sans-serif;color:#3c4048;max-width:1100px;margin:1.2rem auto;padding:0 1rem}
h1{font-size:1.35rem;margin:.2rem 0 .8rem}h2{font-size:1.05rem;margin:1.4rem 0 .4rem}
table{border-collapse:collapse;width:100%}th,td{text-align:left;padding:.25rem .6rem;border-bottom:1px solid #e2e4e8;vertical-align:top}
th{font-weight:600;white-space:nowrap}td.n,th.n{text-align:right;font-variant-numeric:tabular-nums}
td.w{overflow-wrap:anywhere}a{color:#1f64b4}nav{display:flex;flex-wrap:wrap;gap:0 1rem;margin:.8rem 0}
.bad{color:#a3211a}.good{color:#1e8454}.dim{color:#6a6f78}svg{max-width:100%;height:auto}
.bar{background:#e2e4e8;height:8px;width:9rem;border-radius:4px;overflow:hidden}.bar i{display:block;height:8px;background:#1f64b4}
dl{display:grid;grid-template-columns:max-content 1fr;gap:.15rem 1rem;margin:0}dt{color:#6a6f78}dd{margin:0;overflow-wrap:anywhere}
pre{overflow:auto;max-height:24rem;background:#f6f7f8;padding:.6rem;font-size:13px}
td.n,td.id{white-space:nowrap}th.n{white-space:normal;vertical-align:bottom}th{vertical-align:bottom}td.w{min-width:7rem}
#runs td:first-child{min-width:11rem}.scroll{overflow-x:auto}table.narrow{width:auto;min-width:50%}table.matrix{width:auto}.matrix td{min-width:2rem}
td .bar{width:100%;min-width:4rem;margin-top:.3rem}tr.continued td{border-bottom:0}h1{overflow-wrap:anywhere}
.charts{display:grid;grid-template-columns:repeat(auto-fill,minmax(min(26rem,100%),1fr));gap:1rem 1.5rem}
figure{margin:0}figcaption{font-weight:600;overflow-wrap:anywhere}figure svg{display:block}
.legend{display:flex;flex-wrap:wrap;justify-content:center;gap:0 1rem;list-style:none;margin:0;padding:0;font-size:14px;overflow-wrap:anywhere}
.swatch{display:inline-block;width:1rem;height:4px;margin-right:.4rem;vertical-align:middle}
.alerts{list-style:none;margin:.3rem 0 .8rem;padding:.4rem .8rem;background:#fdf5e6;border-left:3px solid #d66c14;overflow-wrap:anywhere}
td .alerts{margin:.2rem 0}.alerts li+li{margin-top:.3rem}code{font-size:13px;background:#0000000d;padding:0 .2rem}
small{display:block;color:#6a6f78;white-space:normal}td small{min-width:6.5rem}td.coverage{min-width:9rem;color:#6a6f78}
#rounds,#latest{font-size:13px}#rounds :is(th,td),#latest :is(th,td){padding-inline:.35rem}
label{display:inline-block;margin:0 1rem .4rem 0}form p{margin:0 0 .4rem}button{font:inherit;padding:.15rem .8rem}
";

/// Wraps `body` in a complete HTML document.
pub(crate) fn document(title: &str, refresh: bool, body: &Markup) -> String {
    styled_document(title, refresh, "", body)
}

/// Like [`document`], with additional style rules.
fn styled_document(title: &str, refresh: bool, style: &'static str, body: &Markup) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width,initial-scale=1";
                @if refresh { meta http-equiv="refresh" content=(REFRESH_S); }
                title { (title) " · Starling" }
                style { (PreEscaped(STYLE)) (PreEscaped(style)) }
            }
            body { (body) }
        }
    };
    page.into_string()
}

/// Renders the links that every coordinator page has, followed by `extra`. `root` is the relative URL of the
/// overview.
fn navigation(root: &str, extra: &Markup) -> Markup {
    html! {
        nav {
            a href=(root) { "runs" }
            @for page in ["compare", "workers", "metrics"] { a href=(format!("{root}{page}")) { (page) } }
            (extra)
        }
    }
}

/// Renders an error page for a top-level path.
pub fn error_page(title: &str, why: &str) -> String {
    error_page_at("/", title, why)
}

/// Renders an error page for a request to `path`.
pub(crate) fn error_page_at(path: &str, title: &str, why: &str) -> String {
    let root = format!("./{}", "../".repeat(path.matches('/').count().saturating_sub(1)));
    let body = html! { h1 { (title) } p { (alerts::with_code(why)) } p { a href=(root) { "Back to the overview" } } };
    document(title, false, &body)
}

/// Renders the heading of a metric's column, which may wrap between the words of its name.
fn metric_heading(name: &str) -> Markup {
    html! { th class="n" { @for (index, word) in name.split_inclusive(['_', '/']).enumerate() { @if index > 0 { wbr; } (word) } } }
}

/// Renders a progress bar for `done` out of `total`.
pub(crate) fn progress_bar(done: u64, total: u64) -> Markup {
    let percent = (done as f64 / total.max(1) as f64 * 100.0).clamp(0.0, 100.0);
    html! { div class="bar" title=(format!("{done} of {total}")) { i style=(format!("width:{percent:.0}%")) {} } }
}

/// Renders pagination links for the list at `path`.
pub(crate) fn pagination(path: &str, page: usize, pages: usize) -> Markup {
    html! {
        @if pages > 1 {
            nav {
                @if page > 1 { a href=(format!("{path}?page={}", page - 1)) { "newer" } }
                span class="dim" { "page " (page) " of " (pages) }
                @if page < pages { " " a href=(format!("{path}?page={}", page + 1)) { "older" } }
            }
        }
    }
}

/// Embeds SVG without escaping. The SVG must come from this crate or from `analyses`, which
/// escape all text.
pub(crate) fn inline_svg(svg: &str) -> PreEscaped<&str> {
    PreEscaped(svg)
}
