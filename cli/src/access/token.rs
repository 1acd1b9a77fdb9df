//! `starling token create`: creates a join token for enrolling a machine or a person.

use crate::{
    client::{OperatorConnection, RemoteArgs},
    runtime::lifecycle,
    table,
    terminal::output,
};
use causes::{CommandError, FailureCode};
use clap::Subcommand;
use proto::{
    limits,
    v1::{CreateTokenRequest, IdentityList, Page, Role},
};
use serde_json::json;
use std::io::{IsTerminal, stdin};

/// Creates join tokens for enrolling with a coordinator.
#[derive(Debug, clap::Args)]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    what: TokenCommand,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// Creates a join token, which is single-use by default.
    ///
    /// Enrolling with a token for exactly one name replaces that name's certificate, or lifts its revocation. In a terminal, a
    /// revoked name needs a confirmation.
    ///
    /// JSON fields: token, id, expires.
    Create {
        /// Role to enrol as: worker, operator, observer, relay, or member (of projects)
        #[arg(long, default_value = "worker", value_parser = parse_role)]
        role: Role,
        /// The holder's name, or a prefix pattern such as 'edge-*' [default: the holder chooses]
        #[arg(long)]
        name: Option<String>,
        /// Number of machines that can enrol with the token
        #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
        uses: u32,
        /// Validity of the token, such as 90s, 30m, 12h or 7d (at most 30d)
        #[arg(long, default_value = "1h", value_name = "TIME", value_parser = seconds)]
        valid: u64,
        #[command(flatten)]
        remote: RemoteArgs,
    },
}

/// Parses a duration such as `12h` into seconds.
pub(crate) fn seconds(text: &str) -> Result<u64, String> {
    let wrong = || format!("`{text}`: expected a time such as 90s, 30m, 12h or 7d");
    let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 24 * 3600)];
    let parsed = units.into_iter().find_map(|(unit, scale)| {
        let number = text.strip_suffix(unit)?.parse::<u64>().ok()?;
        number.checked_mul(scale)
    });
    let seconds = parsed.ok_or_else(wrong)?;
    if (1..=limits::TOKEN_MAX_S).contains(&seconds) {
        return Ok(seconds);
    }
    Err(format!(
        "`{text}`: expected at least 1 second and at most {} days",
        limits::TOKEN_MAX_S / (24 * 3600)
    ))
}

/// Parses the role of a holder that can enrol with a token.
pub(crate) fn parse_role(text: &str) -> Result<Role, String> {
    const EXPECTED: &str = "expected worker, operator, observer, relay or member";
    let roles = [Role::Worker, Role::Operator, Role::Observer, Role::Relay, Role::Member];
    roles.into_iter().find(|role| role_label(*role) == text).ok_or_else(|| match text {
        "coordinator" | "peer" => format!("a {text} needs no token: it has the authority's file; {EXPECTED}"),
        "lead" | "analyst" | "viewer" | "metrics" => {
            format!(
                "`{text}` is a role in a project; use `member` here, and then `starling project add-member`"
            )
        }
        _ => EXPECTED.to_owned(),
    })
}

pub(crate) fn role_label(role: Role) -> &'static str {
    match role {
        Role::Worker => "worker",
        Role::Operator => "operator",
        Role::Observer => "observer",
        Role::Relay => "relay",
        Role::Member => "member",
        Role::Unspecified => "unknown",
    }
}

/// Returns whether a request is for exactly one name, and that name is blocked.
pub(crate) fn is_for_revoked_name(request: &CreateTokenRequest, known: &IdentityList) -> bool {
    known
        .identities
        .iter()
        .any(|holder| holder.is_blocked && holder.role == request.role && holder.name == request.name)
}

async fn confirm_if_revoked(
    operator: &mut OperatorConnection,
    request: &CreateTokenRequest,
) -> Result<(), CommandError> {
    // A caller who may not list the identities gets the answer of `create_token`.
    let known = operator.identities(&Page::default()).await;
    if !known.is_ok_and(|known| is_for_revoked_name(request, &known)) {
        return Ok(());
    }
    let holder = format!("{} {}", role_label(request.role()), request.name);
    output::prompt(&format!("{holder} was revoked. Admit that name again? [y/N] "));
    let answer = stdin().lines().next().and_then(Result::ok).unwrap_or_default();
    if spec::schema::parse_bool(answer.trim()) == Some(true) {
        return Ok(());
    }
    Err(CommandError::new(FailureCode::Failed, format!("no token was created, and {holder} stays revoked")))
}

/// Runs `starling token create`.
pub(crate) fn main(args: TokenArgs) -> Result<(), CommandError> {
    let TokenCommand::Create { role, name, uses, valid, remote } = args.what;
    lifecycle::runtime()?.block_on(async {
        let name = name.unwrap_or_default();
        let request = CreateTokenRequest { role: role.into(), name, valid_s: valid, uses };
        let mut operator = OperatorConnection::connect(&remote.target).await?;
        // Scripts revoke a name in order to enrol it again, so they get only the warning.
        if !remote.json && stdin().is_terminal() && platform::process::is_in_foreground() {
            confirm_if_revoked(&mut operator, &request).await?;
        }
        let made = operator.create_token(request).await?;
        for warning in &made.warnings {
            output::note(format!("warning: {warning}"));
        }
        if remote.json {
            return output::line(json!({ "token": made.token, "id": made.id, "expires": made.expires }));
        }
        // Print only the token on stdout, so that it can be piped. It cannot be shown again.
        let role = role_label(role);
        let whom = if uses == 1 { format!("one {role}") } else { format!("{uses} {role}s") };
        output::note(format!("valid until {}, for {whom}", table::instant(made.expires)));
        output::line(made.token)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_and_validated() {
        assert_eq!(["90s", "30m", "12h", "7d"].map(|t| seconds(t).unwrap()), [90, 1_800, 43_200, 604_800]);
        for wrong in ["", "5", "h", "-1h", "0s", "31d", "99999999999999999d", "1h30m"] {
            assert!(seconds(wrong).is_err(), "{wrong}");
        }
    }
}
