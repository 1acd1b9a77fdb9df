//! `starling worker console`: the site owner's web page.
//!
//! It reads and writes the state directory, like the owner's commands. It shares nothing with the connection to the
//! coordinator, which therefore cannot approve anything.

mod approvals;
mod code;
mod comparison;
mod records;
mod results;

use super::approval::ApprovalArgs;
use crate::{
    runtime::lifecycle::{self, ShutdownArgs},
    terminal::{
        exit::{CommandError, FailureCode},
        output,
    },
};
use ::site::Config;
use axum::{
    Router,
    extract::{Request, State},
    http::{StatusCode, Uri},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use identity::{Identity, IdentityError};
use maud::html;
use page::{
    console::{Console, Form, LINK_LIFETIME, OneTimeLinks, Refusal, link_url},
    html::{Frame, Page},
    http::{self, AccessPolicy, PublicUrl},
};
use std::{convert::Infallible, io::IsTerminal, net::SocketAddr, sync::Arc, time::Duration};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// Maximum size of a form, in bytes. The largest is an edited log of 64 KiB, which encoding can triple.
const FORM_BYTES: usize = 256 * 1024;
/// Maximum number of characters in the approver's name.
const APPROVER_LENGTH: usize = 100;
const NAVIGATION: [(&str, &str); 5] = [
    ("Approvals", ""),
    ("Code", "code"),
    ("History", "history"),
    ("Budgets", "budgets"),
    ("Results", "results"),
];

/// Serves the site owner's web page on this machine, and prints a one-time link to it.
///
/// The page shows the runs and code that await approval, the history of disclosures, privacy budgets and results. The
/// worker does not have to be running. The link works once, within ten minutes. In a terminal, Enter prints a new one.
///
/// JSON fields: url.
#[derive(Debug, clap::Args)]
pub(super) struct ConsoleArgs {
    /// Loopback address to listen on; port 0 chooses a free port
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Name of the person who uses the link, which is recorded with each decision [default: your account]
    #[arg(long, value_name = "NAME")]
    approver: Option<String>,
    #[command(flatten)]
    site: ApprovalArgs,
    #[command(flatten)]
    life: ShutdownArgs,
}

struct SiteConsole {
    site: ApprovalArgs,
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

    fn print_link(&self) -> Result<(), CommandError> {
        let url = link_url(&self.url.base(), &self.links.issue(()));
        if self.site.json { output::line(serde_json::json!({ "url": url })) } else { output::line(url) }
    }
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

pub(super) fn main(ConsoleArgs { listen, approver, site, life }: ConsoleArgs) -> Result<(), CommandError> {
    if !listen.ip().is_loopback() {
        return Err(CommandError::usage(format!(
            "--listen: {listen} is not a loopback address. Use one such as 127.0.0.1:8470, and reach it from another \
             machine with `ssh -L`"
        )));
    }
    if let Some(name) = approver.as_ref().filter(|name| !is_valid_approver(name)) {
        return Err(CommandError::usage(format!(
            "--approver: {name:?} is not a name of 1 to {APPROVER_LENGTH} printable characters"
        )));
    }
    let state_dir = site.load()?.state_dir;
    if !state_dir.is_dir() {
        return Err(CommandError::new(
            FailureCode::NotFound,
            ::site::consent::ReviewError::NoStateDir(state_dir),
        ));
    }
    lifecycle::runtime()?.block_on(async {
        let stop = CancellationToken::new();
        let serving = start(listen, approver, site, stop.clone()).await?;
        lifecycle::supervise(life, stop, async {
            serving.await;
            Ok::<_, Infallible>(())
        })
        .await
    })
}

/// Listens and prints the first link. The returned future serves until `stop` is cancelled.
pub(super) async fn start(
    listen: SocketAddr,
    approver: Option<String>,
    site: ApprovalArgs,
    stop: CancellationToken,
) -> Result<impl Future<Output = ()> + Send + 'static, CommandError> {
    let unavailable = |error| {
        CommandError::new(
            FailureCode::Unavailable,
            format!("cannot listen on {listen}: {error}; change --listen"),
        )
    };
    let listener = TcpListener::bind(listen).await.map_err(unavailable)?;
    let address = listener.local_addr().map_err(unavailable)?;
    let url = format!("http://{address}/{:032x}/", u128::from_le_bytes(identity::random()));
    let url = PublicUrl::try_from(url).map_err(CommandError::internal)?;
    let (sessions, links) = (Console::new(None, None), OneTimeLinks::default());
    let name = site.site_name().map_or_else(|| "site".to_owned(), |name| format!("site {name}"));
    let comparisons = comparison::Comparisons::default();
    let console =
        Arc::new(SiteConsole { site, approver, name, url: url.clone(), sessions, links, comparisons });
    let serving = http::serve(listener, router(&console), LoopbackAccess(url), stop);
    announce(console).map(|()| serving)
}

fn is_valid_approver(name: &str) -> bool {
    !name.trim().is_empty() && name.chars().count() <= APPROVER_LENGTH && !name.contains(char::is_control)
}

/// Prints the first link, and another one for each line that is entered in a terminal.
fn announce(console: Arc<SiteConsole>) -> Result<(), CommandError> {
    let minutes = LINK_LIFETIME.as_secs() / 60;
    output::note(format!("Open this link to your console within {minutes} minutes. It works once."));
    console.print_link()?;
    if std::io::stdin().is_terminal() && platform::process::is_in_foreground() {
        output::note("Press Enter for a new link, or Ctrl-C to stop.");
        std::thread::spawn(move || {
            std::io::stdin().lines().map_while(Result::ok).try_for_each(|_| console.print_link())
        });
    }
    Ok(())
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
