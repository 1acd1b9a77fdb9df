//! The questions that `starling init site --invitation` asks a site's owner.

use crate::terminal::{exit::CommandError, output};
use masks::FederationSecret;

/// The variable from which the worker would read the masking secret.
const SECRET_VARIABLE: &str = "STARLING__SECURE__SECRET";

/// Returns the owner's answer, or `None` at the end of the input.
fn ask(question: &str) -> Option<String> {
    output::prompt(question);
    Some(std::io::stdin().lines().next()?.ok()?.trim().to_owned())
}

/// Asks until the answer is yes or no. Enter means yes, and the end of the input means no.
pub(super) fn confirm(question: &str) -> bool {
    loop {
        match ask(&format!("{question} [Y/n] ")).as_deref() {
            None => return false,
            Some("") => return true,
            Some(word) => {
                if let Some(answer) = spec::schema::parse_bool(word) {
                    return answer;
                }
            }
        }
    }
}

/// Returns the masking secret from the environment, or else from the owner if `may_ask`.
pub(super) fn masking_secret(may_ask: bool) -> Result<Option<FederationSecret>, CommandError> {
    let question = "Masking secret from another owner (`new` creates one, Enter skips secure aggregation): ";
    match std::env::var(SECRET_VARIABLE).ok().or_else(|| may_ask.then(|| ask(question))?).as_deref() {
        None | Some("") => Ok(None),
        Some("new") => {
            let secret = FederationSecret(identity::random());
            output::note(format!(
                "Send this secret to the other site owners, but never to the operator:\n  {}",
                secret.text()
            ));
            Ok(Some(secret))
        }
        Some(text) => text
            .parse()
            .map(Some)
            .map_err(|error| CommandError::usage(format!("masking secret: {error}; nothing was written"))),
    }
}
