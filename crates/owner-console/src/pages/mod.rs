//! The site owner's web page.
//!
//! It reads and writes the state directory, like the owner's commands. It shares nothing with the connection to the
//! coordinator, which therefore cannot approve anything.

mod approvals;
mod code;
mod comparison;
mod records;
mod results;

use crate::LocalSite;
use axum::{
    Router,
    extract::{Request, State},
    http::{StatusCode, Uri},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use causes::CommandError;
use identity::{Identity, IdentityError};
use maud::html;
use page::{
    console::{Console, Form, OneTimeLinks, Refusal, link_url},
    html::{Frame, Page},
    http::{self, AccessPolicy, PublicUrl},
};
use site::Config;
use std::{sync::Arc, time::Duration};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// Maximum size of a form, in bytes. The largest is an edited log of 64 KiB, which encoding can triple.
const FORM_BYTES: usize = 256 * 1024;
const NAVIGATION: [(&str, &str); 5] = [
    ("Approvals", ""),
    ("Code", "code"),
    ("History", "history"),
    ("Budgets", "budgets"),
    ("Results", "results"),
];

struct SiteConsole {
    site: Box<dyn LocalSite>,
    approver: Option<String>,
    /// The name in the header.
    name: String,
    /// The overview's URL. Its path is secret, because browsers send a cookie to every port of a host, but only for the
    /// cookie's path.
    url: PublicUrl,
    sessions: Console<()>,
    links: OneTimeLinks<()>,
    comparisons: comparison::Comparisons,
}

type ConsoleState = State<Arc<SiteConsole>>;
type Answer = Result<Response, Refusal>;

impl SiteConsole {
    /// Runs `work` on a blocking thread. Like a command, it sees the configuration file as it is now.
    async fn with_config<T: IntoResponse + Send + 'static>(
        self: Arc<Self>,
        work: impl FnOnce(&Self, Config) -> Result<T, Refusal> + Send + 'static,
    ) -> Answer {
        let done = tokio::task::spawn_blocking(move || work(&self, self.site.load()?)).await;
        done.map_err(Refusal::internal)?.map(IntoResponse::into_response)
    }
}

struct LoopbackAccess(PublicUrl);

impl AccessPolicy for LoopbackAccess {
    fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        None
    }

    fn admit(&self, _: Option<&Identity>) -> Result<(), IdentityError> {
        Ok(())
    }

    /// An approval text may have to read the site's table.
    fn patience(&self) -> Duration {
        Duration::from_mins(5)
    }

    fn public_url(&self) -> Option<PublicUrl> {
        Some(self.0.clone())
    }
}

/// Issues one-time links to a running console.
pub struct SignInLinks(Arc<SiteConsole>);

impl SignInLinks {
    /// Returns a new link.
    pub fn issue(&self) -> String {
        link_url(&self.0.url.base(), &self.0.links.issue(()))
    }
}

/// Returns the console's links, and a future that serves it until `stop` is cancelled.
pub fn serve(
    listener: TcpListener,
    site: Box<dyn LocalSite>,
    approver: Option<String>,
    stop: CancellationToken,
) -> Result<(SignInLinks, impl Future<Output = ()> + Send + 'static), CommandError> {
    let address = listener.local_addr().map_err(CommandError::internal)?;
    let url = format!("http://{address}/{:032x}/", u128::from_le_bytes(identity::random()));
    let url = PublicUrl::try_from(url).map_err(CommandError::internal)?;
    let (sessions, links) = (Console::new(None, None), OneTimeLinks::default());
    let name = site.site_name().map_or_else(|| "site".to_owned(), |name| format!("site {name}"));
    let comparisons = comparison::Comparisons::default();
    let console =
        Arc::new(SiteConsole { site, approver, name, url: url.clone(), sessions, links, comparisons });
    let serving = http::serve(listener, router(&console), LoopbackAccess(url), stop);
    Ok((SignInLinks(console), serving))
}

fn router(console: &Arc<SiteConsole>) -> Router {
    Router::new()
        .route("/", get(approvals::overview))
        .route("/requests/{id}", get(approvals::request).post(approvals::decide))
        .route("/code", get(code::overview))
        .route("/code/{digest}/revoke", post(code::revoke))
        .route("/logs/{run}", get(code::log).post(code::release_log))
        .route("/history", get(records::history))
        .route("/budgets", get(records::budgets))
        .route("/results", get(results::overview))
        .route("/results/{run}", get(results::run).post(comparison::start))
        .route("/results/{run}/{file}", get(results::file))
        .route("/sign-out", post(sign_out))
        .fallback(http::not_found)
        .layer(middleware::from_fn_with_state(Arc::clone(console), require_session))
        .route("/sign-in", get(confirm_link).post(sign_in))
        .with_state(Arc::clone(console))
}

/// The token that a page's forms must include.
#[derive(Clone)]
struct CsrfToken(String);

async fn require_session(State(console): ConsoleState, mut request: Request, next: Next) -> Response {
    let Some(session) = console.sessions.session(request.headers()) else {
        return (StatusCode::FORBIDDEN, signed_out_page()).into_response();
    };
    request.extensions_mut().insert(CsrfToken(session.csrf_token().to_owned()));
    let mut response = next.run(request).await;
    let name = console.approver.as_deref().unwrap_or("Site owner");
    response.extensions_mut().insert(
        Frame::new("site", &NAVIGATION).named(console.name.clone()).signed_in(name, session.csrf_token()),
    );
    response
}

fn signed_out_page() -> Page {
    let body = html! {
        p { "Open a one-time link to sign in." }
        p { code { "starling worker console" } " prints one when it starts, and another whenever you press Enter in its terminal." }
    };
    Page::dialog("You are signed out", &body)
}

async fn confirm_link(uri: Uri) -> Page {
    match Form::from_query(&uri).get("token") {
        "" => signed_out_page(),
        token => Page::confirm_link(token),
    }
}

async fn sign_in(State(console): ConsoleState, request: Request) -> Answer {
    let headers = request.headers().clone();
    let form = console.sessions.read_sign_in_form(request).await?;
    console.links.redeem(form.get("token")).ok_or_else(|| {
        let reason = "this link has been used or has expired. Press Enter in the terminal of `starling worker console`, \
                      or restart it, to get a new one.";
        Refusal::new(StatusCode::FORBIDDEN, reason)
    })?;
    Ok(console.sessions.sign_in(&headers, "owner", (), "./"))
}

async fn sign_out(State(console): ConsoleState, request: Request) -> Answer {
    let headers = request.headers().clone();
    console.sessions.read_form(request, FORM_BYTES).await?;
    Ok(console.sessions.sign_out(&headers, "./sign-in"))
}
