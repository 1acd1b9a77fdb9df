//! The layer that the coordinator's and the site owner's consoles share: sessions, one-time links, forms and
//! downloads.
//!
//! A request that changes something passes four checks in [`Console::read_form`]: its `Host`, its `Origin`, its
//! session cookie and its CSRF token. The cookie alone is not enough, because browsers also send it with requests from
//! other ports and from sibling host names.

mod download;
mod form;
mod tokens;

pub(crate) use download::DownloadSize;
pub use download::{csv_download, download, streamed_download};
pub use form::Form;
pub use tokens::{LINK_LIFETIME, OneTimeLinks, SESSION_LIFETIME, Session};

use crate::http::{PublicUrl, failure, is_local};
use axum::{
    extract::Request,
    http::{
        HeaderMap, HeaderValue, StatusCode,
        header::{COOKIE, HOST, ORIGIN, SET_COOKIE},
        uri::Authority,
    },
    response::{IntoResponse, Redirect, Response},
};
use causes::{CommandError, FailureCode};
use std::time::Duration;
use tokens::{Sessions, now_s, random_token};

/// The name of the form field with the CSRF token.
pub(crate) const CSRF_FIELD: &str = "csrf";
/// The name of the cookie with the session's token.
const SESSION_COOKIE: &str = "session";
/// Maximum size of a form that is read before sign-in, in bytes.
const SIGN_IN_BYTES: usize = 4096;

/// Returns the link that redeems `token` at the console whose overview is at `base_url`.
pub fn link_url(base_url: &str, token: &str) -> String {
    format!("{}/sign-in?token={token}", base_url.trim_end_matches('/'))
}

/// A request that is answered with an error page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    status: StatusCode,
    reason: String,
}

impl Refusal {
    /// Creates a refusal. `reason` states the problem and the next step.
    pub fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self { status, reason: reason.into() }
    }

    /// Reports a failure of the server itself.
    pub fn internal(error: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    }

    /// Returns the HTTP status.
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// Returns the explanation.
    pub fn reason(&self) -> &str {
        &self.reason
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        failure(self.status, &self.reason)
    }
}

/// The sessions of one server, and the addresses at which browsers may use them. `T` identifies a person.
#[derive(Debug)]
pub struct Console<T> {
    sessions: Sessions<T>,
    /// Distinguishes this server's cookies from those of others on the same host.
    instance: String,
    public_url: Option<PublicUrl>,
    /// Host names that are accepted besides `localhost`, IP addresses and that of `public_url`.
    hosts: Vec<String>,
    is_https: bool,
}

impl<T: Clone> Console<T> {
    /// Creates a console without sessions. `tls_hosts` holds the names in its certificate, if it serves HTTPS.
    pub fn new(public_url: Option<PublicUrl>, tls_hosts: Option<Vec<String>>) -> Self {
        Self {
            sessions: Sessions::default(),
            instance: random_token()[..8].to_owned(),
            is_https: tls_hosts.is_some() || public_url.as_ref().is_some_and(PublicUrl::is_https),
            hosts: tls_hosts.unwrap_or_default(),
            public_url,
        }
    }

    /// Starts a session and redirects to `location`. It replaces any session that the browser had. `holder` names the
    /// person, whose number of sessions is limited.
    pub fn sign_in(&self, headers: &HeaderMap, holder: &str, person: T, location: &str) -> Response {
        self.end_session(headers);
        let token = self.sessions.start(holder, person, now_s());
        let mut response = Redirect::to(location).into_response();
        self.set_cookie(&mut response, SESSION_COOKIE, &token, SESSION_LIFETIME);
        response
    }

    /// Ends the request's session and redirects to `location`.
    pub fn sign_out(&self, headers: &HeaderMap, location: &str) -> Response {
        self.end_session(headers);
        let mut response = Redirect::to(location).into_response();
        self.set_cookie(&mut response, SESSION_COOKIE, "", Duration::ZERO);
        response
    }

    /// Ends the request's session, if it has one.
    pub fn end_session(&self, headers: &HeaderMap) {
        if let Some(token) = self.cookie(headers, SESSION_COOKIE) {
            self.sessions.end(token);
        }
    }

    /// Returns the request's session, unless it has none, it has expired, or the request is for another host.
    pub fn session(&self, headers: &HeaderMap) -> Option<Session<T>> {
        self.check_host(headers).ok()?;
        self.sessions.find(self.cookie(headers, SESSION_COOKIE)?, now_s())
    }

    /// Reads a form of at most `limit` bytes that a signed-in person has submitted from this console's own pages.
    pub async fn read_form(&self, request: Request, limit: usize) -> Result<(Session<T>, Form), Refusal> {
        self.check_origin(request.headers())?;
        let session = self.session(request.headers()).ok_or_else(|| {
            let reason = "you are not signed in, or your session has expired. Nothing was changed. Sign in and try again.";
            Refusal::new(StatusCode::FORBIDDEN, reason)
        })?;
        let form = Form::read(request, limit).await?;
        if !session.has_csrf_token(form.get(CSRF_FIELD)) {
            let reason = "the form is not from your current session. Nothing was changed. Reload the page and try again.";
            return Err(Refusal::new(StatusCode::FORBIDDEN, reason));
        }
        Ok((session, form))
    }

    /// Reads a form that needs no session, because it starts one.
    pub async fn read_sign_in_form(&self, request: Request) -> Result<Form, Refusal> {
        self.check_origin(request.headers())?;
        Form::read(request, SIGN_IN_BYTES).await
    }

    /// Returns the value of one of this server's cookies.
    pub fn cookie<'a>(&self, headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
        let prefix = format!("starling-{name}-{}=", self.instance);
        let lines = headers.get_all(COOKIE).iter().filter_map(|line| line.to_str().ok());
        lines.flat_map(|line| line.split(';')).find_map(|cookie| cookie.trim().strip_prefix(&prefix))
    }

    /// Sets a cookie. It has no `Path`, so a response to a top-level route scopes it to the console's path prefix,
    /// even if a proxy hides that prefix. `Lax` lets the browser send it when it returns from a sign-in provider.
    pub fn set_cookie(&self, response: &mut Response, name: &str, value: &str, lifetime: Duration) {
        let (instance, seconds) = (&self.instance, lifetime.as_secs());
        let secure = if self.is_https { "; Secure" } else { "" };
        let cookie =
            format!("starling-{name}-{instance}={value}; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}");
        if let Ok(cookie) = HeaderValue::try_from(cookie) {
            response.headers_mut().append(SET_COOKIE, cookie);
        }
    }

    /// Refuses a request for a host name that is not this console's.
    pub fn check_host(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        let host = header(headers, &HOST);
        let is_certified =
            |authority: Authority| self.hosts.iter().any(|name| name.eq_ignore_ascii_case(authority.host()));
        if is_local(headers)
            || self.public_url.as_ref().is_some_and(|url| url.matches_host(host))
            || host.parse().is_ok_and(is_certified)
        {
            return Ok(());
        }
        let reason = format!(
            "`{host}` is not an address of this console. If it should be, set `dashboard.public_url`."
        );
        Err(Refusal::new(StatusCode::MISDIRECTED_REQUEST, reason))
    }

    fn check_origin(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        self.check_host(headers)?;
        let origin = header(headers, &ORIGIN);
        let authority = origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://"));
        let is_own = match &self.public_url {
            Some(url) if url.has_origin(origin) => true,
            // A proxy may have removed the port from `Host`, so only the configured origin counts.
            Some(url) if url.matches_host(header(headers, &HOST)) && !is_local(headers) => false,
            _ => authority.is_some_and(|authority| authority.eq_ignore_ascii_case(header(headers, &HOST))),
        };
        if is_own {
            return Ok(());
        }
        let reason = format!(
            "the form was sent from `{}`, which is not this console. Nothing was changed. Behind a reverse proxy, set \
             `dashboard.public_url` to the address in the browser.",
            if origin.is_empty() { "an unknown origin" } else { origin }
        );
        Err(Refusal::new(StatusCode::FORBIDDEN, reason))
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &axum::http::HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

impl From<CommandError> for Refusal {
    fn from(error: CommandError) -> Self {
        let is_missing = matches!(error.code, FailureCode::NotFound | FailureCode::Failed);
        Self::new(
            if is_missing { StatusCode::NOT_FOUND } else { StatusCode::INTERNAL_SERVER_ERROR },
            error.message,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;

    /// Signs in, and returns the cookie and the CSRF token.
    fn signed_in(console: &Console<u8>) -> (String, String) {
        let response = console.sign_in(&HeaderMap::new(), "ada", 7, "./");
        let cookie = header(response.headers(), &SET_COOKIE).split(';').next().unwrap().to_owned();
        let session = console.session(post("localhost", "", &cookie, "").headers()).unwrap();
        (cookie, session.csrf_token().to_owned())
    }

    fn post(host: &str, origin: &str, cookie: &str, body: &str) -> Request {
        let request = Request::post("/").header(HOST, host).header(ORIGIN, origin).header(COOKIE, cookie);
        request
            .header("content-type", "application/x-www-form-urlencoded")
            .body(Body::from(body.to_owned()))
            .unwrap()
    }

    #[tokio::test]
    async fn a_form_needs_the_right_host_origin_cookie_and_token() {
        let console = Console::new("https://fl.example.org:443/a/".to_owned().try_into().ok(), None);
        let ((cookie, token), (other_cookie, _)) = (signed_in(&console), signed_in(&console));
        let body = format!("csrf={token}");
        for (host, origin, cookie, body, status) in [
            ("localhost:9", "http://localhost:9", &*cookie, &*body, 200),
            ("127.0.0.1:9", "https://fl.example.org", &cookie, &body, 200),
            ("fl.example.org", "https://fl.example.org", &cookie, &body, 200),
            ("fl.example.org", "http://fl.example.org", &cookie, &body, 403),
            ("fl.example.org", "https://fl.example.org:8443", &cookie, &body, 403),
            ("localhost:9", "http://localhost:10", &cookie, &body, 403),
            ("localhost:9", "null", &cookie, &body, 403),
            ("localhost:9", "", &cookie, &body, 403),
            ("other.example.org", "https://other.example.org", &cookie, &body, 421),
            ("localhost:9", "http://localhost:9", "", &body, 403),
            ("localhost:9", "http://localhost:9", &other_cookie, &body, 403),
            ("localhost:9", "http://localhost:9", &cookie, "", 403),
            ("localhost:9", "http://localhost:9", &cookie, &body.repeat(2), 413),
        ] {
            let outcome = console.read_form(post(host, origin, cookie, body), 100).await;
            assert_eq!(
                outcome.map_or_else(|why| why.status().as_u16(), |_| 200),
                status,
                "{host} {origin} {body}"
            );
        }
    }

    #[test]
    fn signing_out_ends_the_session_on_the_server() {
        let console = Console::new(None, Some(vec!["hub.example.org".into()]));
        let request = post("hub.example.org:8", "", &signed_in(&console).0, "");
        assert_eq!(console.session(request.headers()).map(|session| *session.person()), Some(7));
        let response = console.sign_out(request.headers(), "./");
        assert!(
            header(response.headers(), &SET_COOKIE).ends_with("Max-Age=0; HttpOnly; SameSite=Lax; Secure")
        );
        assert!(console.session(request.headers()).is_none());
    }
}
