//! The pages of one run: its results, its log and the results of one site.

use super::{
    Answer, ConsoleState, Visitor, WebConsole, control, downloads, refusal, run_cache::ACTOR_TIMEOUT,
    run_list::caption,
};
use crate::{
    access::{Action, Resource},
    fleet::{RunHandle, command::ActorCommand},
};
use axum::{
    Extension,
    extract::{Path, State},
    http::{StatusCode, Uri},
    response::IntoResponse,
};
use maud::{Html, html};
use page::{
    console::Refusal,
    html::{
        RunAdditions,
        delivered::DeliveredModel,
        log_page, run_page, site_page,
        widgets::{Tone, badge, records},
        with_code,
    },
    http, json,
};
use proto::v1::ApprovalState;

/// The number of events per page.
const EVENTS: u64 = 50;
/// The maximum number of sites whose approval is listed.
const APPROVALS: usize = 100;

/// Finds a run by its id. A run of another project does not exist for the visitor.
pub(super) async fn find(
    console: &WebConsole,
    visitor: &Visitor,
    action: Action,
    id: &str,
) -> Result<RunHandle, Refusal> {
    let run = console.service.run_for(visitor.allowed(Action::Read)?, action, id).await.map_err(refusal)?;
    // The service also accepts a run's name, but relative links need the id.
    if run.shared.id == id {
        Ok(run)
    } else {
        Err(Refusal::new(StatusCode::NOT_FOUND, format!("no run `{id}`")))
    }
}

/// Serves `/runs/ID` and `/runs/ID.json`.
pub(super) async fn run(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    Path(name): Path<String>,
    uri: Uri,
) -> Answer {
    // A run's name may contain a dot, but its id ends with a number.
    let id = name.strip_suffix(".json").unwrap_or(&name);
    let run = find(&console, &visitor, Action::Read, id).await?;
    if id != name {
        let detail = console.data.detail(&run, EVENTS).await.map_err(Refusal::internal)?;
        let evaluations = console.data.detail_evaluations(&detail).await;
        let mut object = json::detail_with_coverage(&detail, &evaluations);
        object["summary"] = serde_json::json!(run.result_summary());
        return Ok(http::json(&object));
    }
    let all_rounds = http::values(&uri, "rounds").any(|value| value == "all");
    let (detail, evaluations, best) =
        console.data.page_detail(&run, EVENTS, all_rounds).await.map_err(Refusal::internal)?;
    let owner = console.service.fleet().projects.owner(id);
    let mut additions = RunAdditions::default();
    additions.shows_all_rounds = all_rounds;
    if let Some(summary) = run.result_summary() {
        let spec = Some(&run.shared.spec);
        additions.summary =
            DeliveredModel::from_run(&detail.run, spec, &summary, best.as_ref(), &evaluations).render();
    }
    additions.caption = caption(&console.service.run_metadata(&run), "../", None);
    additions.actions = control::buttons(&visitor, &detail.run.summary, &owner);
    if visitor.is_signed_in() {
        additions.notices = approvals(&run).await;
    }
    if visitor.caller.may(Action::Export, Resource::Run(&owner)) {
        additions.downloads = downloads::links(&detail.run, run.shared.plan.pipeline().is_analysis());
    }
    Ok(run_page(&detail, &evaluations, &additions).into_response())
}

/// Renders the sites' answers to a run that has not started. Later, the actor's reply would include all metrics.
async fn approvals(run: &RunHandle) -> Html {
    if run.has_ended() || run.summary.borrow().committed > 0 {
        return html! {};
    }
    let detail = run.ask_if_idle(ACTOR_TIMEOUT, |reply| ActorCommand::Show { reply }).await;
    let mut sites = detail.map_or_default(|detail| detail.approvals);
    sites.sort_by_key(|site| site.state() == ApprovalState::Accepted);
    let rows = sites.iter().take(APPROVALS).map(|site| {
        let tone = match site.state() {
            ApprovalState::Accepted => Tone::Good,
            ApprovalState::Refused => Tone::Bad,
            _ => Tone::Open,
        };
        vec![html! { (site.worker) }, badge(tone, site.state().label()), with_code(&site.detail)]
    });
    html! {
        @if !sites.is_empty() {
            section class="card" {
                h2 { "Approval by the sites" }
                (records("approvals", &["site", "answer", "reason"], rows))
                @if sites.len() > APPROVALS { p class="dim" { "and " (sites.len() - APPROVALS) " more" } }
            }
        }
    }
}

/// Serves the results of the site that the query parameter `name` selects.
pub(super) async fn site(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    Path(id): Path<String>,
    uri: Uri,
) -> Answer {
    let run = find(&console, &visitor, Action::Read, &id).await?;
    let worker = http::values(&uri, "name").next().unwrap_or_default();
    let (detail, ..) = console.data.page_detail(&run, 0, true).await.map_err(Refusal::internal)?;
    site_page(&detail, worker).map(IntoResponse::into_response).ok_or_else(|| {
        let why = format!(
            "the evaluation of `{id}` has no results for the site `{worker}`. A site appears only if its owner \
             sets `report_metrics = true`."
        );
        Refusal::new(StatusCode::NOT_FOUND, why)
    })
}

pub(super) async fn log(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    Path(id): Path<String>,
    uri: Uri,
) -> Answer {
    let run = find(&console, &visitor, Action::Read, &id).await?;
    let (run, from, lines) =
        console.data.log(&run, http::number(&uri, "from"), EVENTS).await.map_err(Refusal::internal)?;
    Ok(log_page(&run, &lines, from, EVENTS).into_response())
}

/// Serves a JSON object with `run`, `events` (the total number), `from` and `log`.
pub(super) async fn log_json(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    Path(id): Path<String>,
    uri: Uri,
) -> Answer {
    let run = find(&console, &visitor, Action::Read, &id).await?;
    let (run, from, lines) =
        console.data.log(&run, http::number(&uri, "from"), EVENTS).await.map_err(Refusal::internal)?;
    let log: Vec<_> = lines.iter().map(json::line).collect();
    Ok(http::json(
        &serde_json::json!({"run": run.summary.id, "events": run.events, "from": from, "log": log}),
    ))
}
