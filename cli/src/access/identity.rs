//! `starling identity`: lists, revokes, obtains and renews certificates.

use super::token::{parse_role, role_label as role};
use crate::{
    client::{OperatorConnection, RemoteArgs},
    runtime::lifecycle,
    table,
    terminal::output,
};
use ::identity::{Identity, IdentityBundle, ProxyDialer, Token};
use causes::{CommandError, FailureCode};
use clap::Subcommand;
use proto::v1::{self, Page, Role};
use serde_json::{Value, json};
use spec::names::WorkerName;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

/// Lists, revokes, obtains and renews certificates.
#[derive(Debug, clap::Args)]
pub(crate) struct IdentityArgs {
    #[command(subcommand)]
    what: IdentityCommand,
}

#[derive(Debug, Subcommand)]
enum IdentityCommand {
    /// Lists the certificates that the coordinator has issued, the people who have signed in, and unused tokens.
    ///
    /// JSON fields (one object per line) for a holder: role, name, display_name, serial, not_after, revoked,
    /// connections. For a token: token, role, name, expires, creator, uses.
    List {
        #[command(flatten)]
        page: crate::terminal::listing::PageArgs,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Ends a holder's access immediately, by every route, and blocks its name.
    ///
    /// The block lasts until `starling identity restore`, or until a new token is made and used for that name. A name
    /// that matches no known holder is blocked too, with a warning. The holder's runs continue, and a warning names each.
    ///
    /// JSON fields: role, name, display_name, serial, not_after, revoked, connections, warnings.
    Revoke(HolderArgs),
    /// Lifts the block on a revoked name.
    ///
    /// A person can then sign in again, and a site behind a relay can connect. Revoked certificates stay invalid.
    ///
    /// JSON fields: role, name, display_name, serial, not_after, revoked, connections.
    Restore(HolderArgs),
    /// Exchanges a join token for the certificate of an operator, an observer or a member.
    ///
    /// Workers enrol automatically and do not need this command.
    ///
    /// JSON fields: role, name, not_after, file.
    Enrol {
        /// Join token; prefer the environment variable, which keeps it out of the process list
        #[arg(long, env = "STARLING__TOKEN", hide_env_values = true)]
        token: Token,
        /// Name to enrol under, if the token does not specify one
        #[arg(long)]
        name: Option<WorkerName>,
        /// Identity file to write
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
        /// Coordinator URL, or several separated by commas
        #[arg(long, value_name = "URL", env = "STARLING_COORDINATOR", default_value = crate::client::DEFAULT_URL)]
        coordinator: String,
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
    /// Renews your certificate now.
    ///
    /// Other commands renew a certificate automatically when it is close to expiry. Use this command for
    /// certificates that only other programs use, such as Prometheus.
    ///
    /// JSON fields: role, name, not_after, file.
    Renew {
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Shows the details of an identity file.
    ///
    /// JSON fields: role, name, serial, issued, not_after.
    Show {
        /// Identity file with a key and a certificate
        file: PathBuf,
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, clap::Args)]
struct HolderArgs {
    /// Role of the holder: worker, operator, observer, relay or member
    #[arg(value_parser = parse_role)]
    role: Role,
    /// Name of the holder; for a person of the identity provider also an email address, `oidc:ID` or `subject:SUBJECT`
    name: String,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Runs the selected `starling identity` subcommand.
pub(crate) fn main(args: IdentityArgs) -> Result<(), CommandError> {
    match args.what {
        IdentityCommand::Show { file, json } => show(&file, json),
        IdentityCommand::List { page, remote } => lifecycle::runtime()?.block_on(list(&page.into(), &remote)),
        IdentityCommand::Revoke(holder) => lifecycle::runtime()?.block_on(revoke(holder)),
        IdentityCommand::Restore(holder) => lifecycle::runtime()?.block_on(restore(holder)),
        IdentityCommand::Renew { remote } => lifecycle::runtime()?.block_on(renew(&remote)),
        IdentityCommand::Enrol { token, name, to, coordinator, json } => {
            lifecycle::runtime()?.block_on(enrol(&token, name, &to, &coordinator, json))
        }
    }
}

async fn revoke(HolderArgs { role: kind, name, remote }: HolderArgs) -> Result<(), CommandError> {
    let request = v1::RevokeIdentityRequest { role: kind.into(), name };
    let ended = OperatorConnection::connect(&remote.target).await?.revoke(request).await?;
    ended.warnings.iter().for_each(|warning| output::note(format!("warning: {warning}")));
    if remote.json {
        let mut object = holder_json(&ended);
        object["warnings"] = json!(ended.warnings);
        return output::line(object);
    }
    let cut = if ended.connections == 1 {
        "1 connection was".to_owned()
    } else {
        format!("{} connections were", ended.connections)
    };
    output::line(format!("{} {} is revoked; {cut} closed", role(kind), readable_name(&ended)))
}

async fn restore(HolderArgs { role: kind, name, remote }: HolderArgs) -> Result<(), CommandError> {
    let request = v1::RevokeIdentityRequest { role: kind.into(), name };
    let holder = OperatorConnection::connect(&remote.target).await?.restore(request).await?;
    if remote.json {
        return output::line(holder_json(&holder));
    }
    output::line(format!(
        "{} {} is no longer blocked; a certificate that this coordinator has revoked stays invalid",
        role(kind),
        readable_name(&holder)
    ))
}

fn readable_name(holder: &v1::IdentitySummary) -> String {
    match holder.display_name.as_str() {
        "" => holder.name.clone(),
        shown => format!("{shown} ({})", holder.name),
    }
}

async fn enrol(
    token: &Token,
    name: Option<WorkerName>,
    to: &Path,
    coordinator: &str,
    json: bool,
) -> Result<(), CommandError> {
    output::refuse_existing_secret(to)?;
    let name = name.map_or_default(String::from);
    let got =
        worker::access::enrol(coordinator, Arc::new(ProxyDialer::from_environment()), token, &name, to).await;
    let bundle = got.map_err(|status| crate::client::failure(coordinator, &status))?;
    if json {
        return output::line(identity_file_json(bundle.identity(), to));
    }
    let until = table::instant(bundle.identity().not_after);
    output::line(format!("enrolled as {} until {until}; use --identity {}", bundle.identity(), to.display()))
}

async fn renew(RemoteArgs { target, json }: &RemoteArgs) -> Result<(), CommandError> {
    let (route, held) = target.route()?;
    let held = held.ok_or_else(|| {
        let text = format!("{} serves plaintext: there is no certificate to renew", target.coordinator);
        CommandError::usage(text)
    })?;
    let bundle = held.renew(&route, &target.coordinator).await?;
    if *json {
        return output::line(identity_file_json(bundle.identity(), &held.file));
    }
    let until = table::instant(bundle.identity().not_after);
    output::line(format!("the certificate of {} is valid until {until}", bundle.identity()))
}

pub(crate) fn identity_file_json(holder: &Identity, file: &Path) -> Value {
    let (role, name) = holder.subject();
    json!({ "role": role, "name": name, "not_after": holder.not_after, "file": file })
}

fn show(file: &Path, json: bool) -> Result<(), CommandError> {
    let bundle = IdentityBundle::load(file).map_err(CommandError::usage)?;
    let none = || CommandError::new(FailureCode::NotFound, format!("{}: no such file", file.display()));
    let bundle = bundle.ok_or_else(none)?;
    let holder = bundle.identity();
    let (role, name) = holder.subject();
    if json {
        return output::line(json!({
            "role": role, "name": name, "serial": holder.serial, "issued": holder.issued,
            "not_after": holder.not_after,
        }));
    }
    output::line(table::pairs(&[
        ("role", role.to_owned()),
        ("name", name.to_owned()),
        ("serial", holder.serial.to_string()),
        ("issued", table::instant(holder.issued)),
        ("valid until", table::instant(holder.not_after)),
    ]))
}

/// Requests the order of pages even for a whole list. Keys are `NAME/ROLE/SERIAL`, and a shorter `after` skips all
/// certificates that it matches.
fn sorted_page(page: &Page) -> Page {
    let mut after = page.after.clone();
    if !after.is_empty() && after.matches('/').count() < 2 {
        after.push_str(if page.reverse { "/" } else { "/~" });
    }
    Page { limit: if page.limit == 0 { u32::MAX } else { page.limit }, after, reverse: page.reverse }
}

async fn list(page: &Page, remote: &RemoteArgs) -> Result<(), CommandError> {
    let all = OperatorConnection::connect(&remote.target).await?.identities(&sorted_page(page)).await?;
    crate::terminal::listing::note_next_page(&all.next);
    if remote.json {
        all.identities.iter().try_for_each(|holder| output::line(holder_json(holder)))?;
        return all.tokens.iter().try_for_each(|token| output::line(token_json(token)));
    }
    let mut rows: Vec<Vec<String>> = all.identities.iter().map(holder_row).collect();
    rows.extend(all.tokens.iter().map(token_row));
    if rows.is_empty() && page.after.is_empty() {
        return output::line(
            "no identities are enrolled yet; create a join token with `starling token create`",
        );
    }
    output::line(table::table(&["role", "name", "state", "until", "connections", "serial"], &rows))
}

fn holder_json(holder: &v1::IdentitySummary) -> Value {
    json!({
        "role": role(holder.role()), "name": holder.name, "display_name": holder.display_name, "serial": holder.serial,
        "not_after": holder.not_after, "revoked": holder.revoked, "connections": holder.connections,
    })
}

fn token_json(token: &v1::TokenSummary) -> Value {
    json!({
        "token": token.id, "role": role(token.role()), "name": token.name, "expires": token.expires,
        "creator": token.creator, "uses": token.uses.max(1),
    })
}

fn holder_row(holder: &v1::IdentitySummary) -> Vec<String> {
    let has_expired = holder.not_after <= std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let state = match holder.revoked {
        0 if has_expired && !holder.display_name.is_empty() => "may sign in".to_owned(),
        0 if has_expired => "expired".to_owned(),
        0 => "enrolled".to_owned(),
        at => format!("revoked {}", table::instant(at)),
    };
    vec![
        role(holder.role()).into(),
        readable_name(holder),
        state,
        if holder.not_after == 0 { "–".into() } else { table::instant(holder.not_after) },
        holder.connections.to_string(),
        if holder.serial.is_empty() { "–".into() } else { holder.serial.clone() },
    ]
}

fn token_row(token: &v1::TokenSummary) -> Vec<String> {
    let name = if token.name.is_empty() { "(any)".to_owned() } else { token.name.clone() };
    let uses = if token.uses > 1 { format!(" for {}", token.uses) } else { String::new() };
    let state = format!("token {}{uses} by {}", token.id, token.creator);
    vec![role(token.role()).into(), name, state, table::instant(token.expires), "–".into(), "–".into()]
}
