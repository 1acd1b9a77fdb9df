//! Serves `/compare`, which overlays the runs that the query names: `?run=ID&run=ID`.

use super::{Answer, ConsoleState, RUNS, Visitor, WebConsole, run_pages::find};
use crate::{access::Action, fleet::RunHandle};
use axum::{
    Extension,
    extract::State,
    http::{StatusCode, Uri},
    response::IntoResponse,
};
use page::{
    console::Refusal,
    html::{self, MAX_COMPARED_RUNS},
    http, json,
};
use proto::v1::RunFilter;

/// The number of newest runs that are compared if the request has no query.
const DEFAULT_RUNS: usize = 4;

pub(super) async fn html_page(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    uri: Uri,
) -> Answer {
    let selected = selection(&console, &visitor, &uri).await?;
    let newest = console.data.runs_page(&visitor.caller, &RunFilter::default(), 1, RUNS).items;
    let candidates: Vec<String> = newest.iter().map(|run| run.shared.id.clone()).collect();
    let settings = |run: &RunHandle| serde_json::from_str(&run.shared.spec.to_json()).unwrap_or_default();
    let settings: Vec<_> = selected.iter().map(settings).collect();
    let runs = console.data.all(&selected).await;
    let mut results = Vec::new();
    for (handle, run) in selected.iter().zip(&runs) {
        results.push(console.data.result(handle, run).await);
    }
    Ok(html::comparison_page(&runs, &candidates, &results, &settings).into_response())
}

pub(super) async fn json_page(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    uri: Uri,
) -> Answer {
    let selected = selection(&console, &visitor, &uri).await?;
    Ok(http::json(&json::comparison(&console.data.all(&selected).await)))
}

/// Returns the selected runs, or an error if one is unknown or there are too many.
async fn selection(console: &WebConsole, visitor: &Visitor, uri: &Uri) -> Result<Vec<RunHandle>, Refusal> {
    let caller = visitor.allowed(Action::Read)?;
    if uri.query().is_none() {
        return Ok(console.data.runs_page(caller, &RunFilter::default(), 1, DEFAULT_RUNS).items);
    }
    let mut selected: Vec<RunHandle> = Vec::new();
    for id in http::values(uri, "run") {
        if selected.iter().all(|known| known.shared.id != id) {
            selected.push(find(console, visitor, Action::Read, id).await?);
        }
    }
    if selected.len() > MAX_COMPARED_RUNS {
        let why =
            format!("{} runs are selected. Go back and select at most {MAX_COMPARED_RUNS}.", selected.len());
        return Err(Refusal::new(StatusCode::BAD_REQUEST, why));
    }
    Ok(selected)
}
