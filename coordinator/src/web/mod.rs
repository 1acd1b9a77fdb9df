//! The coordinator's dashboard. This module collects the data, and the `page` crate renders it.
//!
//! A viewer can never slow down a run. Lists are paginated, histories are bounded, and results are cached for
//! a second across all viewers. A busy run is shown with its previous status, and store reads do not block
//! writers.

mod access;
mod comparison;
mod dashboard_data;
mod privacy_cost;
mod run_cache;

use crate::{Config, ServeError, service::CoordinatorService};
use access::DashboardAccess;
use axum::{
    Router,
    body::Body,
    extract::{Path, State},
    http::{Response, StatusCode, Uri},
    routing::get,
};
use dashboard_data::DashboardData;
use page::{html, http, json, metrics};
use run_cache::CachedRun;
use serde_json::json;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// The number of runs per page.
const RUNS: usize = 50;
/// The number of workers per page.
const WORKERS: usize = 200;
/// The number of events per page.
const EVENTS: u64 = 50;

/// Binds the dashboard's address, if one is configured.
///
/// # Errors
/// Fails if the configuration is not allowed, or the address is in use.
pub async fn bind_page(config: &Config) -> Result<Option<TcpListener>, ServeError> {
    let Some(page) = &config.page else { return Ok(None) };
    page.check(config.tls.is_some())?;
    let listener = TcpListener::bind(page.listen)
        .await
        .map_err(|error| ServeError::PageAddress { listen: page.listen, error })?;
    Ok(Some(listener))
}

/// Serves the dashboard until `stop` is cancelled.
pub(crate) async fn serve(service: CoordinatorService, listener: TcpListener, stop: CancellationToken) {
    let secure = service.parts.config.page.as_ref().is_some_and(|page| page.tls);
    let access_policy =
        DashboardAccess::new(Arc::clone(&service.parts.access), service.parts.config.page.as_ref());
    if let Ok(address) = listener.local_addr() {
        let scheme = if secure { "https" } else { "http" };
        tracing::info!("the dashboard is at {scheme}://{address}/");
    }
    http::serve(listener, router(service), access_policy, stop).await;
}

type HttpResponse = Response<Body>;
type DashboardState = State<Arc<DashboardData>>;

fn router(service: CoordinatorService) -> Router {
    Router::new()
        .route("/", get(overview))
        .route("/runs.json", get(runs_json))
        .route("/runs/{run}", get(run))
        .route("/runs/{run}/log", get(log))
        .route("/runs/{run}/log.json", get(log_json))
        .route("/runs/{run}/site", get(site))
        .route("/compare", get(comparison::html_page))
        .route("/compare.json", get(comparison::json_page))
        .route("/workers", get(workers))
        .route("/workers.json", get(workers_json))
        .route("/metrics", get(prometheus))
        .route("/health.json", get(health))
        .fallback(http::not_found)
        .with_state(Arc::new(DashboardData::new(service)))
}

fn part(uri: &Uri) -> usize {
    http::number(uri, "page").and_then(|page| usize::try_from(page).ok()).unwrap_or(1)
}

async fn overview(State(looks): DashboardState, uri: Uri) -> HttpResponse {
    let runs = looks.runs_page(part(&uri), RUNS).await;
    let evaluations = looks.latest_evaluations(&runs.items).await;
    http::html(html::overview_with_coverage(&looks.site(), &runs, &evaluations))
}

async fn runs_json(State(looks): DashboardState, uri: Uri) -> HttpResponse {
    http::json(&json::runs(&looks.runs_page(part(&uri), RUNS).await))
}

async fn no_run(data: &DashboardData, id: &str) -> HttpResponse {
    let short: String = id.chars().take(80).collect();
    let text = data.deletion(id).await.unwrap_or_else(|| format!("no run `{short}`"));
    http::failure(StatusCode::NOT_FOUND, &text)
}

/// Serves `/runs/ID` and `/runs/ID.json`.
async fn run(State(looks): DashboardState, Path(name): Path<String>) -> HttpResponse {
    // A run's name may contain a dot, and may even end in `.json`.
    let (id, is_json) = match name.strip_suffix(".json") {
        Some(id) if looks.find(&name).is_none() => (id, true),
        _ => (name.as_str(), false),
    };
    match looks.detail(id, EVENTS).await {
        None => no_run(&looks, id).await,
        Some(Err(error)) => http::failure(StatusCode::INTERNAL_SERVER_ERROR, &error),
        Some(Ok(detail)) if is_json => {
            http::json(&json::detail_with_coverage(&detail, &looks.detail_evaluations(&detail).await))
        }
        Some(Ok(detail)) => {
            http::html(html::detail_with_coverage(&detail, &looks.detail_evaluations(&detail).await))
        }
    }
}

/// Serves the results of the site that the query parameter `name` selects.
async fn site(State(data): DashboardState, Path(id): Path<String>, uri: Uri) -> HttpResponse {
    let worker = http::values(&uri, "name").next().unwrap_or_default();
    match data.detail(&id, 0).await {
        None => no_run(&data, &id).await,
        Some(Err(error)) => http::failure(StatusCode::INTERNAL_SERVER_ERROR, &error),
        Some(Ok(detail)) => html::site_results(&detail, worker).map_or_else(
            || {
                let why = format!(
                    "the latest evaluation of `{id}` has no results for the site `{worker}`. A site appears only if its \
                     owner sets `tells_scores = true`."
                );
                http::failure(StatusCode::NOT_FOUND, &why)
            },
            http::html,
        ),
    }
}

async fn log(State(looks): DashboardState, Path(id): Path<String>, uri: Uri) -> HttpResponse {
    match looks.log(&id, http::number(&uri, "from"), EVENTS).await {
        None => no_run(&looks, &id).await,
        Some(Err(error)) => http::failure(StatusCode::INTERNAL_SERVER_ERROR, &error),
        Some(Ok((run, from, lines))) => http::html(html::log(&run, &lines, from, EVENTS)),
    }
}

/// Serves a JSON object with `run`, `events` (the total number), `from` and `log`.
async fn log_json(State(looks): DashboardState, Path(id): Path<String>, uri: Uri) -> HttpResponse {
    match looks.log(&id, http::number(&uri, "from"), EVENTS).await {
        None => no_run(&looks, &id).await,
        Some(Err(error)) => http::failure(StatusCode::INTERNAL_SERVER_ERROR, &error),
        Some(Ok((run, from, lines))) => {
            let log: Vec<_> = lines.iter().map(json::line).collect();
            http::json(&json!({"run": run.summary.id, "events": run.events, "from": from, "log": log}))
        }
    }
}

async fn workers(State(looks): DashboardState, uri: Uri) -> HttpResponse {
    http::html(html::workers(&looks.workers(part(&uri), WORKERS)))
}

async fn workers_json(State(looks): DashboardState, uri: Uri) -> HttpResponse {
    http::json(&json::workers(&looks.workers(part(&uri), WORKERS)))
}

async fn prometheus(State(looks): DashboardState) -> HttpResponse {
    let runs = looks.for_metrics().await;
    http::metrics(metrics::encode_coordinator(&looks.site(), &looks.operation().await, &runs))
}

/// Serves a JSON object with `serving` and `trouble`. The status is 503 while the coordinator is not serving.
async fn health(State(looks): DashboardState) -> HttpResponse {
    let site = looks.site();
    let mut answer = http::json(&json!({"serving": site.serving, "trouble": site.trouble}));
    if !site.serving {
        *answer.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    answer
}
