//! The coordinator's web pages: a read-only dashboard, which becomes a console for a person who signs in.
//!
//! `visitor` turns each request into a `Caller`, for whom every route asks `authorise`. Changes and downloads call the
//! gRPC handlers, so they have the same checks and audit entries.
//!
//! A viewer can never slow down a run. Lists are paginated, histories are bounded, and results are cached for
//! a second across all viewers. A busy run is shown with its previous status, and store reads do not block
//! writers.

mod access;
mod analysis_form;
mod catalogue;
mod comparison;
mod control;
mod dashboard_data;
mod downloads;
mod privacy_cost;
mod run_cache;
mod run_list;
mod run_pages;
mod sign_in;
mod submission;
mod visitor;

use crate::{access::Action, service::CoordinatorService};
use access::DashboardAccess;
use axum::{
    Extension, Router,
    extract::State,
    http::{StatusCode, Uri},
    middleware,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use dashboard_data::DashboardData;
use identity::Identity;
use page::{
    console::{Console, OneTimeLinks, Refusal},
    html,
    http::{self, PublicUrl},
    json, metrics,
};
use run_cache::CachedRun;
use serde_json::json;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use visitor::Visitor;

/// The number of runs per page.
const RUNS: usize = 50;
/// The number of workers per page.
const WORKERS: usize = 200;

/// What all routes share.
struct WebConsole {
    service: CoordinatorService,
    data: DashboardData,
    sessions: Console<Identity>,
    /// The warnings of a submission, until the page after it has shown them.
    submission_notes: OneTimeLinks<Vec<String>>,
    /// The URL of the overview, to which the sign-in provider sends browsers back. It never depends on a request.
    /// It is unknown if the pages listen on all addresses and have no `public_url`.
    base_url: Option<String>,
    has_tls: bool,
}

type ConsoleState = State<Arc<WebConsole>>;
type Answer = Result<Response, Refusal>;

/// Serves the pages until `stop` is cancelled.
pub(crate) async fn serve(service: CoordinatorService, listener: TcpListener, stop: CancellationToken) {
    let config = &service.parts.config;
    let has_tls = config.page.as_ref().is_some_and(|page| page.tls);
    let public_url = config.page.as_ref().and_then(|page| page.public_url.clone());
    let access_policy = DashboardAccess::new(&service.parts.access, config.page.as_ref());
    let address = listener.local_addr().map_or_default(|address| address.to_string());
    let is_specific = listener.local_addr().is_ok_and(|address| !address.ip().is_unspecified());
    let own_url = format!("{}://{address}/", if has_tls { "https" } else { "http" });
    tracing::info!("the dashboard is at {own_url}");
    let tls_hosts = config.tls.as_ref().filter(|_| has_tls).map(|tls| tls.hosts.clone());
    let console = WebConsole {
        base_url: public_url.as_ref().map(PublicUrl::base).or(is_specific.then_some(own_url)),
        sessions: Console::new(public_url, tls_hosts),
        submission_notes: OneTimeLinks::default(),
        data: DashboardData::new(service.clone()),
        service,
        has_tls,
    };
    http::serve(listener, router(Arc::new(console)), access_policy, stop).await;
}

fn router(console: Arc<WebConsole>) -> Router {
    Router::new()
        .route("/", get(run_list::html_page))
        .route("/runs.json", get(run_list::json_page))
        .route("/runs/{run}", get(run_pages::run))
        .route("/runs/{run}/log", get(run_pages::log))
        .route("/runs/{run}/log.json", get(run_pages::log_json))
        .route("/runs/{run}/site", get(run_pages::site))
        .route("/runs/{run}/download", get(downloads::download))
        .route("/runs/{run}/cancel", get(control::confirm_cancel))
        .route("/runs/{run}/control", post(control::control))
        .route("/runs/{run}/submitted", get(submission::notes))
        .route("/compare", get(comparison::html_page))
        .route("/compare.json", get(comparison::json_page))
        .route("/catalogue", get(catalogue::page))
        .route("/new-run", get(submission::start))
        .route("/new-analysis", get(analysis_form::show).post(analysis_form::receive))
        .route("/run-file", get(submission::editor).post(submission::receive))
        .route("/workers", get(workers))
        .route("/workers.json", get(workers_json))
        .route("/metrics", get(prometheus))
        .route("/health.json", get(health))
        .fallback(http::not_found)
        .layer(middleware::from_fn_with_state(Arc::clone(&console), visitor::identify))
        .route("/sign-in", get(sign_in::page).post(sign_in::receive))
        .route("/sign-in-with-provider", get(sign_in::leave_for_provider))
        .route("/signed-in", get(sign_in::return_from_provider))
        .route("/sign-out", post(sign_in::sign_out))
        .with_state(console)
}

/// Converts the outcome of a service function to an error page.
#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn refusal(status: Status) -> Refusal {
    let code = match status.code() {
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::PermissionDenied | Code::Unauthenticated => StatusCode::FORBIDDEN,
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::FailedPrecondition | Code::AlreadyExists | Code::ResourceExhausted => StatusCode::CONFLICT,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    Refusal::new(code, status.message())
}

fn page_number(uri: &Uri) -> usize {
    http::number(uri, "page").and_then(|page| usize::try_from(page).ok()).unwrap_or(1)
}

async fn workers(State(console): ConsoleState, Extension(visitor): Extension<Visitor>, uri: Uri) -> Answer {
    let list = console.data.workers(visitor.allowed(Action::Read)?, page_number(&uri), WORKERS);
    // The service withholds these figures from members, because they include other projects.
    let is_member = visitor.caller.identity().is_some_and(|identity| identity.member().is_some());
    Ok(html::workers_page(&list, !is_member).into_response())
}

async fn workers_json(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    uri: Uri,
) -> Answer {
    let list = console.data.workers(visitor.allowed(Action::Read)?, page_number(&uri), WORKERS);
    Ok(http::json(&json::workers(&list)))
}

async fn prometheus(State(console): ConsoleState, Extension(visitor): Extension<Visitor>) -> Answer {
    let (data, caller) = (&console.data, visitor.allowed(Action::ReadMetrics)?);
    let runs = data.for_metrics(caller).await;
    let site = data.site(caller, Action::ReadMetrics);
    Ok(http::metrics(metrics::encode_coordinator(
        &site,
        &data.operation(caller).await,
        &runs,
        data.store_metrics(),
    )))
}

/// Serves a JSON object with `serving`, `trouble` and any `warnings`. The status is 503 while the coordinator is not serving.
async fn health(State(console): ConsoleState, Extension(visitor): Extension<Visitor>) -> Answer {
    let caller = visitor.allowed(Action::ReadMetrics)?;
    let ((serving, trouble), warnings) = (console.data.health(caller), console.data.store_warnings(caller));
    let status = if serving { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let mut body = json!({"serving": serving, "trouble": trouble});
    if !warnings.is_empty() {
        body["warnings"] = json!(warnings);
    }
    Ok((status, http::json(&body)).into_response())
}
