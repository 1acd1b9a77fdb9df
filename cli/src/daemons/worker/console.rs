//! `starling worker console`: starts the site owner's web page.

use super::approval::ApprovalArgs;
use crate::{
    runtime::lifecycle::{self, ShutdownArgs},
    terminal::output,
};
use causes::{CommandError, FailureCode};
use owner_console::{LocalSite, pages::SignInLinks};
use page::console::LINK_LIFETIME;
use std::{convert::Infallible, io::IsTerminal, net::SocketAddr};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// Maximum number of characters in the approver's name.
const APPROVER_LENGTH: usize = 100;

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

fn is_valid_approver(name: &str) -> bool {
    !name.trim().is_empty() && name.chars().count() <= APPROVER_LENGTH && !name.contains(char::is_control)
}

/// Prints the first link, and another one for each line that is entered in a terminal.
fn announce(links: SignInLinks, json: bool) -> Result<(), CommandError> {
    let minutes = LINK_LIFETIME.as_secs() / 60;
    output::note(format!("Open this link to your console within {minutes} minutes. It works once."));
    let print_link = move || {
        let url = links.issue();
        if json { output::line(serde_json::json!({ "url": url })) } else { output::line(url) }
    };
    print_link()?;
    if std::io::stdin().is_terminal() && platform::process::is_in_foreground() {
        output::note("Press Enter for a new link, or Ctrl-C to stop.");
        std::thread::spawn(move || {
            std::io::stdin().lines().map_while(Result::ok).try_for_each(|_| print_link())
        });
    }
    Ok(())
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
    let json = site.json;
    let (links, serving) = owner_console::pages::serve(listener, Box::new(site), approver, stop)?;
    announce(links, json).map(|()| serving)
}
