//! Submitting runs: the first step, the editor for run files, and the validation that it shares with the form for
//! analyses.

use super::{
    Answer, ConsoleState, Visitor, WebConsole, analysis_form::KINDS, catalogue, refusal, run_pages::find,
    visitor::read_form,
};
use crate::access::{Action, Caller, Resource};
use axum::{
    Extension,
    extract::{Path, Request, State},
    http::Uri,
    response::{IntoResponse, Redirect, Response},
};
use maud::{Html, html};
use page::{
    console::{Form, Refusal},
    html::{
        Page, csrf_field,
        widgets::{Field, Tone, introduction, notice},
    },
};
use proto::{
    limits::SPEC_BYTES,
    v1::{
        CheckSitesRequest, CopyRunRequest, ListProjectsRequest, Project, SiteCheckReport,
        SubmitRunFromRequest, SubmitRunRequest, operator_server::Operator, submit_run_from_request::First,
    },
};
use std::collections::BTreeMap;

/// Maximum size of a form with a run file, in bytes. Encoding can triple the file's size.
pub(super) const FORM_BYTES: usize = 3 * SPEC_BYTES + 4096;

/// Seconds that a site has for each reply to Check.
const CHECK_TIMEOUT_S: u32 = 10;

/// Returns the caller's projects.
pub(super) async fn projects(console: &WebConsole, caller: &Caller) -> Result<Vec<Project>, Refusal> {
    let listed = console.service.list_projects(caller.request(ListProjectsRequest::default())).await;
    Ok(listed.map_err(refusal)?.into_inner().projects)
}

/// Returns the names of the projects to which the visitor may submit.
async fn own_projects(console: &WebConsole, visitor: &Visitor) -> Result<Vec<String>, Refusal> {
    let all =
        projects(console, visitor.allowed(Action::Submit)?).await?.into_iter().map(|project| project.name);
    Ok(all.filter(|name| visitor.caller.may(Action::Submit, Resource::Project(name))).collect())
}

/// Asks for the project, the data set and the kind of analysis, on which the fields of the next form depend.
pub(super) async fn start(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    uri: Uri,
) -> Answer {
    visitor.csrf_token()?;
    let (projects, query) = (own_projects(&console, &visitor).await?, Form::from_query(&uri));
    let datasets = catalogue::read(&console, &visitor.caller, "").await?;
    let body = html! {
        (introduction("New run", "Sites that require approval start only after their owners have reviewed the run."))
        div class="columns" {
            section class="card" {
                h2 { "Analyse a table" }
                @if datasets.is_empty() {
                    p class="dim" { "This form needs the columns of a data set, but the " a href="./catalogue" { "catalogue" } " is empty." }
                } @else {
                    form action="./new-analysis" {
                        (Field::new(&query, "project", "Project").select(projects.iter().map(|name| (name.as_str(), name.as_str()))))
                        (Field::new(&query, "dataset", "Data set").select(datasets.keys().map(|name| (name.as_str(), name.as_str()))))
                        (Field::new(&query, "kind", "Analysis").select(KINDS.iter().map(|kind| (kind.id, kind.label))))
                        button class="primary" { "Choose columns" }
                    }
                }
            }
            section class="card" {
                h2 { "Write a run file" }
                p { "A run file can describe any run, including model training, several analyses and differential privacy." }
                p { "To start from an earlier run, open it and press Copy." }
                p { a class="button" href="./run-file" { "Open the editor" } }
            }
        }
    };
    Ok(Page::new("New run", body).in_section("new-run").into_response())
}

/// Shows the editor with an example, or with the run file of the run that the query field `copy` names.
pub(super) async fn editor(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    uri: Uri,
) -> Answer {
    let token = visitor.csrf_token()?;
    let (projects, query) = (own_projects(&console, &visitor).await?, Form::from_query(&uri));
    let (mut form, mut messages) = (Form::default(), html! {});
    if query.has("copy") {
        let run = find(&console, &visitor, Action::Read, query.get("copy")).await?.shared.id.clone();
        let request =
            visitor.caller.request(CopyRunRequest { run, dry_run: true, ..CopyRunRequest::default() });
        let copy = console.service.copy_run(request).await.map_err(refusal)?.into_inner();
        if copy.needs_weights {
            let text = "The original started from uploaded weights, which are not copied. To use them, submit with `starling run submit --weights`.";
            messages = notice(Tone::Open, text);
        }
        form.set("text", copy.spec);
        form.set("from", copy.origin);
    } else {
        let project = projects.first().map_or("default", String::as_str);
        let rest = "rounds = 20\n\n[data]\nname = \"patients\"\n\n[model]\nkind = \"linear\"\n\n[cohort]\nmin_workers = 2\n";
        form.set("text", format!("name = \"example\"\nproject = \"{project}\"\nshare_result = true\n{rest}"));
    }
    Ok(editor_page(token, &form, &messages).into_response())
}

pub(super) fn editor_page(token: &str, form: &Form, messages: &Html) -> Page {
    let body = html! {
        (introduction("Run file", "The same TOML as for `starling run submit`. Check asks the sites about it and starts nothing."))
        (messages)
        form class="card" method="post" action="./run-file" {
            (csrf_field(token))
            (Field::new(form, "text", "Run file").required().editor(22))
            div class="fields" {
                (Field::new(form, "from", "Start from the model of").hint("Optional: the ID of an earlier run.").input("text"))
                div {}
            }
            div class="actions" { (buttons()) }
        }
    };
    Page::new("Run file", body).in_section("new-run")
}

/// Renders the buttons whose `action` [`process`] reads. Enter presses the first, which changes nothing.
pub(super) fn buttons() -> Html {
    html! {
        button name="action" value="check" { "Check" }
        button class="primary" name="action" value="submit" { "Submit" }
    }
}

pub(super) async fn receive(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    request: Request,
) -> Answer {
    visitor.allowed(Action::Submit)?;
    let (form, token) = (read_form(&console, request, FORM_BYTES).await?, visitor.csrf_token()?);
    process(&console, &visitor, &form, form.get("text").to_owned(), |messages| {
        editor_page(token, &form, messages)
    })
    .await
}

/// Checks or submits a run file, as the form's button says. `page` renders the form again, with messages.
pub(super) async fn process(
    console: &WebConsole,
    visitor: &Visitor,
    form: &Form,
    spec: String,
    page: impl FnOnce(&Html) -> Page,
) -> Answer {
    let (service, caller) = (console.service.clone(), visitor.caller.clone());
    if form.get("action") != "submit" {
        let checked = match crate::service::validate(&service, &caller, &spec).await {
            Ok(notes) => {
                let request =
                    CheckSitesRequest { spec, timeout_s: CHECK_TIMEOUT_S, ..CheckSitesRequest::default() };
                service.check_sites(caller.request(request)).await.map(|report| (notes, report.into_inner()))
            }
            Err(status) => Err(status),
        };
        return Ok(match checked {
            Ok((notes, report)) => page(&check_result(&notes, &report)).into_response(),
            Err(status) => rejected(&refusal(status), page),
        });
    }
    let from = form.get("from").trim().to_owned();
    // The submission continues if the browser disconnects.
    let submitted = console.service.tasks.spawn(async move {
        if from.is_empty() {
            service.submit_run(caller.request(SubmitRunRequest { spec })).await
        } else {
            service
                .submit_run_from(caller.request(SubmitRunFromRequest { spec, first: Some(First::Run(from)) }))
                .await
        }
    });
    Ok(match submitted.await.map_err(Refusal::internal)?.map(tonic::Response::into_inner) {
        Ok(run) if run.notes.is_empty() => Redirect::to(&format!("./runs/{}", run.id)).into_response(),
        Ok(run) => Redirect::to(&format!(
            "./runs/{}/submitted?notes={}",
            run.id,
            console.submission_notes.issue(run.notes)
        ))
        .into_response(),
        Err(status) => rejected(&refusal(status), page),
    })
}

/// Renders the findings of `starling run check --sites`, and the `notes` that they do not repeat.
fn check_result(notes: &[String], report: &SiteCheckReport) -> Html {
    let of_sites = report
        .sites
        .iter()
        .flat_map(|site| site.findings.iter().map(|finding| (site.site.as_str(), finding)));
    let findings: Vec<_> =
        report.findings.iter().map(|finding| ("The run", finding)).chain(of_sites).collect();
    let is_new = |note: &&String| findings.iter().all(|(_, finding)| finding.message != **note);
    let (tone, verdict) = if report.is_ready() {
        (Tone::Good, "The run is valid")
    } else {
        (Tone::Bad, "The run is valid, but would not start")
    };
    let mut others = BTreeMap::<&str, Vec<&str>>::new();
    for (site, finding) in findings.iter().filter(|(_, finding)| !finding.is_blocking()) {
        others.entry(&finding.message).or_default().push(site);
    }
    html! {
        (notice(tone, &format!("{verdict}. Sites: {}. Nothing has been submitted yet.", report.headline())))
        @for (site, finding) in findings.iter().filter(|(_, finding)| finding.is_blocking()) {
            (notice(Tone::Bad, &format!("{site}: {}", finding.message)))
        }
        (warnings(&notes.iter().filter(is_new).cloned().collect::<Vec<_>>()))
        @if !others.is_empty() {
            ul id="check-findings" { @for (message, sites) in &others { li { (sites.join(", ")) ": " (page::html::with_code(message)) } } }
        }
    }
}

/// Shows a form again with the reason why it was not accepted.
pub(super) fn rejected(refusal: &Refusal, page: impl FnOnce(&Html) -> Page) -> Response {
    (refusal.status(), page(&notice(Tone::Bad, &format!("Not accepted: {}", refusal.reason()))))
        .into_response()
}

fn warnings(notes: &[String]) -> Html {
    html! { @for note in notes { (notice(Tone::Open, &format!("Note: {note}"))) } }
}

/// Shows the warnings of a submission once. The run's own page refreshes, so they would vanish from it.
pub(super) async fn notes(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    Path(id): Path<String>,
    uri: Uri,
) -> Answer {
    find(&console, &visitor, Action::Read, &id).await?;
    let Some(notes) = console.submission_notes.redeem(Form::from_query(&uri).get("notes")) else {
        return Ok(Redirect::to(&format!("../{id}")).into_response());
    };
    let body = html! { (warnings(&notes)) p class="actions" { a class="button primary" href={ "../" (id) } { "Open the run" } } };
    Ok(Page::dialog(&format!("Submitted {id}"), &body).in_section("").into_response())
}
