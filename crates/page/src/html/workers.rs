//! The page that lists workers.

use super::{document, navigation, pagination};
use crate::{
    describe::{worker_models, worker_state},
    table::ago,
    view::WorkerListView,
};
use maud::html;

/// Renders one page of the worker list.
pub fn workers(workers: &WorkerListView) -> String {
    let counts = workers.census;
    let part = &workers.part;
    let body = html! {
        (navigation("./", &html! { a href="./workers.json" { "JSON" } }))
        h1 { "Workers" }
        p { (counts.connected) " online of " (counts.known) " known, " (counts.quarantined) " quarantined" }
        div class="scroll" { table {
            tr {
                @for name in ["worker", "state", "address", "data", "models", "program"] { th { (name) } }
                @for name in ["seen", "applied", "rejected"] { th class="n" { (name) } }
            }
            @for worker in &part.items {
                tr {
                    td class="w" { (worker.name) }
                    td { @if worker.quarantined { span class="bad" { "quarantined" } } @else { (worker_state(worker)) } }
                    td { (worker.address) } td class="w" { (worker.datasets.join(", ")) }
                    td class="w" { (worker_models(worker)) } td class="w" { (worker.program) }
                    td class="n" { @if worker.connected || worker.silent_ms > 0 { (ago(worker.silent_ms)) } @else { "–" } }
                    td class="n" { (worker.applied) } td class="n" { (worker.rejected) }
                }
            }
        } }
        (pagination("./workers", part.page, part.pages))
    };
    document("workers", true, &body)
}
