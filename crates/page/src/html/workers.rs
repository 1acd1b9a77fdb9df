//! The page that lists workers.

use super::{
    Page, document, pagination,
    widgets::{Tone, badge, introduction},
};
use crate::{
    describe::{worker_models, worker_state},
    table::ago,
    view::WorkerListView,
};
use maud::html;

/// Renders one page of the worker list.
pub fn workers(workers: &WorkerListView) -> String {
    document("/workers", &workers_page(workers, true))
}

/// Like [`workers`], for any frame. Without `is_detailed`, addresses and counts of updates are left out.
pub fn workers_page(workers: &WorkerListView, is_detailed: bool) -> Page {
    let counts = workers.census;
    let part = &workers.part;
    let summary =
        format!("{} online of {} known, {} quarantined", counts.connected, counts.known, counts.quarantined);
    let body = html! {
        (introduction("Workers", &summary))
        div class="card scroll" { table {
            tr {
                @for name in ["worker", "state", "data"] { th { (name) } }
                @for name in ["models", "program"] { th class="optional" { (name) } }
                th class="n" { "seen" }
                @if is_detailed {
                    th class="optional" { "address" }
                    @for name in ["applied", "rejected"] { th class="n optional" { (name) } }
                }
            }
            @for worker in &part.items {
                tr {
                    td { (worker.name) }
                    @let tone = if worker.quarantined { Tone::Bad } else if worker.connected { Tone::Good } else { Tone::Neutral };
                    td { (badge(tone, worker_state(worker))) } td { (worker.datasets.join(", ")) }
                    @for text in [&worker_models(worker), &worker.program] { td class="w optional" { (text) } }
                    td class="n" { @if worker.connected || worker.silent_ms > 0 { (ago(worker.silent_ms)) } @else { "–" } }
                    @if is_detailed {
                        td class="optional" { (worker.address) }
                        td class="n optional" { (worker.applied) } td class="n optional" { (worker.rejected) }
                    }
                }
            }
        } }
        (pagination("./workers", part.page, part.pages))
    };
    Page::new("Workers", body)
        .in_section("workers")
        .refreshing(true)
        .with_footer(html! { a href="./workers.json" { "JSON" } })
}
