//! Pausing, resuming and cancelling a run.

use super::{Answer, ConsoleState, Visitor, refusal, run_pages::find, visitor::read_form};
use crate::{
    access::{Action, Resource},
    projects::RunOwner,
};
use axum::{
    Extension,
    extract::{Path, Request, State},
    http::StatusCode,
    response::{IntoResponse, Redirect},
};
use maud::{Html, html};
use page::{
    console::{Form, Refusal},
    html::{Page, csrf_field},
};
use proto::v1::{ControlRunRequest, RunCommand, RunState, RunSummary, operator_server::Operator};

/// Maximum size of the form, in bytes.
const FORM_BYTES: usize = 1024;

/// Renders the actions that the visitor may perform, for the run's own page.
pub(super) fn buttons(visitor: &Visitor, run: &RunSummary, owner: &RunOwner) -> Html {
    let (id, state) = (&run.id, run.state());
    let is_progressing = matches!(state, RunState::Waiting | RunState::Running);
    html! {
        @if let Ok(token) = visitor.csrf_token() {
            @if visitor.is_offered(Action::Control, Resource::Run(owner)) {
                form method="post" action={ "./" (id) "/control" } {
                    (csrf_field(token))
                    @if is_progressing { button name="command" value="pause" { "Pause" } }
                    @if matches!(state, RunState::Paused | RunState::Failed) { button class="primary" name="command" value="resume" { "Resume" } }
                }
                @if is_progressing || state == RunState::Paused { a class="button danger" href={ "./" (id) "/cancel" } { "Cancel" } }
            }
            @if visitor.is_offered(Action::Submit, Resource::AnyProject) {
                a class="button" href=(Form::url("../run-file", &[("copy", id)])) { "Copy" }
            }
        }
    }
}

pub(super) async fn confirm_cancel(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    Path(id): Path<String>,
) -> Answer {
    let token = visitor.csrf_token()?;
    find(&console, &visitor, Action::Control, &id).await?;
    let body = html! {
        p { "A cancelled run cannot be resumed. Its committed rounds are kept, and their privacy cost stays charged." }
        form class="actions" method="post" action="./control" {
            (csrf_field(token))
            button class="danger" name="command" value="cancel" { "Cancel the run" }
            a class="button" href={ "../" (id) } { "Keep it" }
        }
    };
    Ok(Page::dialog(&format!("Cancel {id}?"), &body).in_section("").into_response())
}

pub(super) async fn control(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    Path(id): Path<String>,
    request: Request,
) -> Answer {
    let command = match read_form(&console, request, FORM_BYTES).await?.get("command") {
        "pause" => RunCommand::Pause,
        "resume" => RunCommand::Resume,
        "cancel" => RunCommand::Cancel,
        _ => {
            return Err(Refusal::new(
                StatusCode::BAD_REQUEST,
                "expected the command pause, resume or cancel",
            ));
        }
    };
    find(&console, &visitor, Action::Control, &id).await?;
    let request = visitor.caller.request(ControlRunRequest { run: id.clone(), command: command.into() });
    console.service.control_run(request).await.map_err(refusal)?;
    console.data.invalidate(&id).await;
    Ok(Redirect::to(&format!("../{id}")).into_response())
}
