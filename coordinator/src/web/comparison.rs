//! Serves `/compare`, which overlays the runs that the query names: `?run=ID&run=ID`.

use super::{DashboardState, HttpResponse, RUNS, dashboard_data::DashboardData, no_run};
use crate::run::RunHandle;
use axum::{
    extract::State,
    http::{StatusCode, Uri},
};
use page::{
    RunEvaluations,
    html::{self, MAX_COMPARED_RUNS},
    http, json,
    view::RunView,
};

/// The number of newest runs that are compared if the request has no query.
const DEFAULT_RUNS: usize = 4;

pub(super) async fn html_page(State(data): DashboardState, uri: Uri) -> HttpResponse {
    let candidates: Vec<String> = data.newest(0, RUNS).iter().map(|run| run.shared.id.clone()).collect();
    respond(&data, &uri, |runs, evaluations| {
        http::html(html::compare_with_coverage(runs, &candidates, evaluations))
    })
    .await
}

pub(super) async fn json_page(State(data): DashboardState, uri: Uri) -> HttpResponse {
    respond(&data, &uri, |runs, _| http::json(&json::comparison(runs))).await
}

/// Renders the selected runs, or an error if one is unknown or there are too many.
async fn respond(
    data: &DashboardData,
    uri: &Uri,
    render: impl FnOnce(&[RunView], &[RunEvaluations]) -> HttpResponse,
) -> HttpResponse {
    let mut selected: Vec<RunHandle> = Vec::new();
    if uri.query().is_none() {
        selected.extend(data.newest(0, DEFAULT_RUNS));
    }
    for id in http::values(uri, "run") {
        let Some(run) = data.find(id) else { return no_run(data, id).await };
        if selected.iter().all(|known| known.shared.id != id) {
            selected.push(run);
        }
    }
    if selected.len() > MAX_COMPARED_RUNS {
        let why =
            format!("{} runs are selected. Go back and select at most {MAX_COMPARED_RUNS}.", selected.len());
        return http::failure(StatusCode::BAD_REQUEST, &why);
    }
    let runs = data.all(&selected).await;
    render(&runs, &data.latest_evaluations(&runs).await)
}
