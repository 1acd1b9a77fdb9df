//! The overview: the runs that a visitor may read, with search and filters.

use super::{Answer, ConsoleState, RUNS, Visitor, page_number, submission::projects};
use crate::access::{Action, Resource};
use axum::{
    Extension,
    extract::State,
    http::{StatusCode, Uri},
    response::IntoResponse,
};
use maud::{Html, html};
use page::{
    console::{Form, Refusal},
    html::{OverviewAdditions, overview_page, widgets::Field},
    http, json,
    table::instant,
};
use proto::v1::{RunFilter, RunMetadata};

/// The query fields that filter the list.
const FILTERS: [&str; 6] = ["q", "project", "state", "submitter", "tag", "dataset"];
const STATES: [&str; 7] = ["waiting", "running", "paused", "finished", "cancelled", "failed", "exhausted"];
/// Maximum number of characters of a description in the list.
const DESCRIPTION_LENGTH: usize = 140;

fn filter(query: &Form) -> Result<RunFilter, Refusal> {
    let text = |name| query.get(name).trim().to_owned();
    let words = |name| {
        query
            .all(name)
            .flat_map(|value| value.split([',', ' ']))
            .filter(|word| !word.is_empty())
            .map(str::to_owned)
            .collect()
    };
    let filter = RunFilter {
        text: text("q"),
        project: text("project"),
        submitter: text("submitter"),
        dataset: text("dataset"),
        tags: words("tag"),
        states: words("state"),
        ..RunFilter::default()
    };
    if let Some(unknown) = filter.states.iter().find(|state| !STATES.contains(&state.as_str())) {
        let reason = format!("`{unknown:.80}` is not a state of a run; expected {}", STATES.join(", "));
        return Err(Refusal::new(StatusCode::BAD_REQUEST, reason));
    }
    Ok(filter)
}

pub(super) async fn json_page(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    uri: Uri,
) -> Answer {
    let filter = filter(&Form::from_query(&uri))?;
    let part = console.data.runs_page(visitor.allowed(Action::Read)?, &filter, page_number(&uri), RUNS);
    let mut list = json::runs(&part.with(console.data.all(&part.items).await));
    for (object, run) in list["runs"].as_array_mut().into_iter().flatten().zip(&part.items) {
        object["summary"] = serde_json::json!(run.result_summary());
    }
    Ok(http::json(&list))
}

pub(super) async fn html_page(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    uri: Uri,
) -> Answer {
    let (data, caller, query) = (&console.data, visitor.allowed(Action::Read)?, Form::from_query(&uri));
    let part = data.runs_page(caller, &filter(&query)?, page_number(&uri), RUNS);
    let runs = part.with(data.all(&part.items).await);
    let filters: Vec<_> =
        FILTERS.iter().flat_map(|name| query.all(name).map(move |value| (*name, value))).collect();
    let mut additions = OverviewAdditions::default();
    additions.summaries = part.items.iter().map(crate::fleet::RunHandle::result_summary).collect();
    additions.captions = part
        .items
        .iter()
        .zip(&additions.summaries)
        .map(|(run, summary)| {
            let warning = summary.as_ref().map(summary::ResultSummary::brief).filter(|text| !text.is_empty());
            html! {
                @if let Some(warning) = warning { div class="bad" { (warning) } }
                (caption(&console.service.run_metadata(run), "./", Some(DESCRIPTION_LENGTH)))
            }
        })
        .collect();
    additions.filtered_url = (!filters.is_empty()).then(|| Form::url("./", &filters));
    // An anonymous overview is often a wall display, which must refresh and therefore cannot hold a form.
    if visitor.is_signed_in() || !filters.is_empty() {
        let names: Vec<String> =
            projects(&console, caller).await?.into_iter().map(|project| project.name).collect();
        additions.search = Some(search_form(&query, &names));
    }
    additions.actions = html! {
        @if additions.search.is_none() { a class="button" href="./?q=" { "Search" } }
        @if visitor.is_offered(Action::Submit, Resource::AnyProject) { a class="button primary" href="./new-run" { "New run" } }
    };
    let evaluations = data.latest_evaluations(&runs.items).await;
    Ok(overview_page(&data.site(caller, Action::Read), &runs, &evaluations, &additions).into_response())
}

fn search_form(query: &Form, projects: &[String]) -> Html {
    let field = |name, label| Field::new(query, name, label);
    let projects = projects.iter().map(|name| (name.as_str(), name.as_str()));
    html! {
        form class="filters" action="./" role="search" {
            (field("q", "Name or description").input("search"))
            (field("project", "Project").select([("", "All")].into_iter().chain(projects)))
            (field("state", "State").select([("", "All")].into_iter().chain(STATES.map(|state| (state, state)))))
            (field("submitter", "Submitter").input("text"))
            (field("tag", "Tags").input("text"))
            (field("dataset", "Data set").input("text"))
            button { "Search" }
        }
    }
}

/// Renders who submitted a run and why. `root` is the relative URL of the overview, and `limit` shortens the texts.
pub(super) fn caption(metadata: &RunMetadata, root: &str, limit: Option<usize>) -> Html {
    let RunMetadata { project, submitter_name, submitted_ms, description, tags, purpose, .. } = metadata;
    html! {
        @for (label, text) in [("Purpose: ", purpose), ("", description)] {
            @let shown: String = text.chars().take(limit.unwrap_or(usize::MAX)).collect();
            @if !shown.is_empty() { div class="prose" { (label) (shown) @if shown.len() < text.len() { "…" } } }
        }
        small {
            "Project " (project)
            @if !submitter_name.is_empty() { " · " (submitter_name) }
            @if *submitted_ms > 0 { " · " (instant(submitted_ms / 1000)) }
        }
        @for tag in tags { a class="tag" href=(Form::url(root, &[("tag", tag)])) { (tag) } }
    }
}
