//! Determines who sent a request: a signed-in person, the holder of a client certificate, or an anonymous reader.
//!
//! A session holds only an identity. Its rights are looked up for every request, so a revocation or a removal from a
//! project takes effect at once.

use super::{ConsoleState, WebConsole, refusal, sign_in};
use crate::access::{Action, Caller, Resource, authorise};
use axum::{
    Extension,
    extract::{Request, State},
    http::{Method, StatusCode},
    middleware::Next,
    response::{IntoResponse, Response},
};
use identity::Identity;
use page::{
    console::{Form, Refusal, Session},
    html::Frame,
};
use std::net::SocketAddr;

/// The sender of a request.
#[derive(Clone)]
pub(super) struct Visitor {
    pub(super) caller: Caller,
    session: Option<Session<Identity>>,
}

impl Visitor {
    /// Returns the caller if it may perform `action` in at least one project.
    pub(super) fn allowed(&self, action: Action) -> Result<&Caller, Refusal> {
        authorise(&self.caller, action, Resource::AnyProject).map_err(refusal)?;
        Ok(&self.caller)
    }

    /// Returns whether the visitor has a session. Without one, nothing can be changed.
    pub(super) fn is_signed_in(&self) -> bool {
        self.session.is_some()
    }

    /// Returns the token that forms must include.
    pub(super) fn csrf_token(&self) -> Result<&str, Refusal> {
        let token = self.session.as_ref().map(Session::csrf_token);
        token.ok_or_else(|| Refusal::new(StatusCode::FORBIDDEN, "this page needs a session. Sign in first."))
    }

    /// Returns whether to offer a form for an action.
    pub(super) fn is_offered(&self, action: Action, resource: Resource<'_>) -> bool {
        self.is_signed_in() && self.caller.may(action, resource)
    }

    fn frame(&self, can_sign_in: bool) -> Frame {
        let Some(session) = &self.session else {
            return if can_sign_in { Frame::dashboard().signed_out() } else { Frame::dashboard() };
        };
        let links = [
            (Action::Read, ("Runs", "")),
            (Action::Submit, ("New run", "new-run")),
            (Action::Read, ("Catalogue", "catalogue")),
            (Action::Read, ("Compare", "compare")),
            (Action::Read, ("Workers", "workers")),
        ];
        let allowed = links.into_iter().filter(|(action, _)| self.caller.may(*action, Resource::AnyProject));
        let links: Vec<_> = allowed.map(|(_, link)| link).collect();
        Frame::new("", &links).signed_in(self.caller.display_name(), session.csrf_token())
    }
}

/// Adds the [`Visitor`] to a request, and their navigation to its response.
pub(super) async fn identify(
    State(console): ConsoleState,
    Extension(address): Extension<SocketAddr>,
    mut request: Request,
    next: Next,
) -> Response {
    let access = &console.service.parts.access;
    let session = console.sessions.session(request.headers());
    let identity = session.as_ref().map(Session::person).or(request.extensions().get());
    let (is_anonymous, wanted) = (identity.is_none(), sign_in::destination(request.uri()));
    let caller = match identity {
        None if console.has_tls => return sign_in::required(&console, &wanted),
        None => access.dashboard_visitor(address),
        Some(identity) => match access.caller(address, Some(identity)) {
            Ok(caller) if session.is_some() => caller,
            Ok(caller) => {
                access.record_first_use(identity);
                caller
            }
            Err(status) => {
                console.sessions.end_session(request.headers());
                return (Extension(Frame::default().signed_out()), refusal(status)).into_response();
            }
        },
    };
    let (visitor, is_read) = (Visitor { caller, session }, request.method() == Method::GET);
    let frame = visitor.frame(access.tls().is_some());
    request.extensions_mut().insert(visitor);
    let response = next.run(request).await;
    if is_anonymous && is_read && response.status() == StatusCode::FORBIDDEN {
        return sign_in::required(&console, &wanted);
    }
    (Extension(frame), response).into_response()
}

/// Reads a form that the visitor has submitted in their session.
pub(super) async fn read_form(console: &WebConsole, request: Request, limit: usize) -> Result<Form, Refusal> {
    Ok(console.sessions.read_form(request, limit).await?.1)
}
