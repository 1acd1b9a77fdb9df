//! The authorisation code flow with PKCE for `starling login`, in which the browser returns to loopback (RFC 8252).

use crate::terminal::output;
use axum::{
    Router,
    http::{StatusCode, Uri},
    response::{IntoResponse, Response},
    routing::get,
};
use causes::{CommandError, FailureCode};
use oidc::{OidcError, Provider};
use page::{
    console::Form,
    http::{self, OpenAccess},
};
use proto::v1::AuthorisationCode;
use std::{net::Ipv4Addr, time::Duration};
use tokio::{net::TcpListener, sync::mpsc};
use tokio_util::sync::CancellationToken;

/// The port is fixed, because some providers compare it with that of the registered redirect URL.
const PORT: u16 = 7083;
const TIMEOUT: Duration = Duration::from_mins(10);

/// Prints the provider's URL, and waits until the browser returns with a code.
pub(super) async fn obtain_code(provider: &Provider) -> Result<AuthorisationCode, CommandError> {
    let cannot_listen =
        |error| CommandError::new(FailureCode::Unavailable, format!("cannot listen on loopback: {error}"));
    let listener = if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, PORT)).await {
        listener
    } else {
        output::note(format!(
            "note: port {PORT} is in use; if the provider refuses the redirect URL, free that port"
        ));
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(cannot_listen)?
    };
    let redirect_url =
        format!("http://localhost:{}/signed-in", listener.local_addr().map_err(cannot_listen)?.port());
    let (url, started) =
        provider.start_browser_sign_in(&redirect_url).await.map_err(super::login::provider_failure)?;
    let (secrets, (sender, mut answers)) = (started.encode(), mpsc::channel(1));
    let receive = move |uri: Uri| {
        let query = Form::from_query(&uri);
        let page = if started.has_state(query.get("state")) {
            let _ = sender.try_send(read_answer(&query));
            "You can close this page. The terminal shows the result of the sign-in.".into_response()
        } else {
            http::failure(
                StatusCode::BAD_REQUEST,
                "this address does not belong to the current `starling login`",
            )
        };
        std::future::ready::<Response>(page)
    };
    let stop = CancellationToken::new();
    let _stopped_if_dropped = stop.clone().drop_guard();
    tokio::spawn(http::serve(listener, Router::new().route("/signed-in", get(receive)), OpenAccess, stop));
    output::note(format!("open this address in a browser on this machine: {url}"));
    let answer = tokio::time::timeout(TIMEOUT, answers.recv()).await.ok().flatten().ok_or_else(|| {
        let text = format!(
            "the browser did not return; check that the provider allows the redirect URL {redirect_url}"
        );
        CommandError::new(FailureCode::Denied, text)
    })?;
    // Let the page reach the browser.
    tokio::time::sleep(Duration::from_millis(100)).await;
    Ok(AuthorisationCode { code: answer.map_err(super::login::provider_failure)?, redirect_url, secrets })
}

fn read_answer(query: &Form) -> Result<String, OidcError> {
    if !query.has("error") {
        return Ok(query.get("code").to_owned());
    }
    let text = format!("{}: {}", query.get("error"), query.get("error_description"));
    let printable =
        text.trim_end_matches([':', ' ']).chars().filter(|character| !character.is_control()).take(500);
    Err(OidcError::from_refusal(query.get("error"), printable.collect()))
}
