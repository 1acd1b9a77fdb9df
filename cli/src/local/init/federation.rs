//! `starling init federation`: writes the authority, the coordinator's configuration and the invitations.

use super::entry;
use crate::{
    access::{
        ca::create_authority,
        invitation::{FederationTerms, Invitation, Invitee},
        token::{is_for_revoked_name, role_label, seconds},
    },
    client::{
        CoordinatorTarget, OperatorConnection, request_with_deadline,
        sign_in::{COORDINATOR_FILE, OPERATOR_FILE, TERMS_FILE, local_url},
    },
    inputs::site_file::Preset,
    runtime::{config::ConfigLayers, lifecycle},
    terminal::output,
};
use causes::{CommandError, FailureCode};
use proto::v1::{
    CreateTokenRequest, IdentityList, JoinToken, ListProjectsRequest, Page, ProjectMember, Role,
    SetProjectMemberRequest,
};
use serde_json::json;
use spec::{
    names::{RunId, WorkerName},
    project::DEFAULT,
};
use std::{collections::BTreeSet, path::Path};

const YEAR_S: u64 = 365 * 24 * 3600;

/// Sets up a federation in this folder, or invites more sites and analysts to it.
///
/// The first call writes the certificate authority to ca/, and coordinator.toml. Every call writes NAME.invite for each
/// site and analyst, whether or not the coordinator is running. An invitation holds the address, a single-use token that
/// pins the authority, the data set's name and a proposed policy. Analysts can submit runs to the project `default`.
///
/// Inviting a name again, as after a reinstallation, ends its old certificate when the new invitation is used. A revoked
/// name is refused until you run `starling identity restore`.
///
/// JSON fields: coordinator, dataset, created, invitations (name, role, file, expires).
#[derive(Debug, clap::Args)]
pub(super) struct InitFederationArgs {
    /// Name or IP address by which sites reach this machine, with an optional port [default port: 7077]
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse_host)]
    host: Option<(String, u16)>,
    /// Names of the sites to invite, separated by commas
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    sites: Vec<WorkerName>,
    /// Names of the analysts to invite, separated by commas
    #[arg(long = "analyst", visible_alias = "analysts", value_name = "NAMES", value_delimiter = ',')]
    analysts: Vec<WorkerName>,
    /// Name by which runs refer to the sites' data [default: as in the first call, or in run.toml]
    #[arg(long, value_name = "NAME")]
    dataset: Option<RunId>,
    /// Policy to propose to the site owners [default: as in the first call, or consortium]
    #[arg(long, value_enum)]
    preset: Option<Preset>,
    /// Validity of the invitations, such as 12h or 7d (at most 30d)
    #[arg(long, default_value = "7d", value_name = "TIME", value_parser = seconds)]
    valid: u64,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

fn parse_host(text: &str) -> Result<(String, u16), String> {
    let wrong = || {
        "expected a host name or an IP address with an optional port, such as fl.example.org:7077".to_owned()
    };
    let bare = text.strip_prefix("https://").unwrap_or(text).trim_end_matches('/');
    let bare = if bare.parse::<std::net::Ipv6Addr>().is_ok() { &format!("[{bare}]") } else { bare };
    let (host, port) = match bare.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        // The console uses the next port.
        Some((host, port)) => {
            (host, port.parse().ok().filter(|port| (1..u16::MAX).contains(port)).ok_or_else(wrong)?)
        }
        None => (bare, 7077),
    };
    let is_valid = match host.trim_matches(['[', ']']).parse::<std::net::IpAddr>() {
        Ok(address) => !address.is_unspecified(),
        Err(_) => rustls::pki_types::DnsName::try_from(host).is_ok(),
    };
    is_valid.then(|| (host.to_lowercase(), port)).ok_or_else(wrong)
}

pub(super) fn main(args: &InitFederationArgs) -> Result<(), CommandError> {
    let invited: Vec<_> = (args.sites.iter().map(|name| (name, Invitee::Site)))
        .chain(args.analysts.iter().map(|name| (name, Invitee::Analyst)))
        .collect();
    // Some file systems ignore letter case.
    let mut names = BTreeSet::new();
    if let Some((twice, _)) = invited.iter().find(|(name, _)| !names.insert(name.as_str().to_lowercase())) {
        return Err(CommandError::usage(format!(
            "`{twice}` is given twice; every site and analyst needs its own name"
        )));
    }
    let is_new = !Path::new(TERMS_FILE).exists();
    if !is_new && invited.is_empty() {
        return Err(CommandError::usage(
            "this folder already has a federation; invite more with --sites or --analyst",
        ));
    }
    let terms = if is_new { create(args)? } else { earlier_terms(args)? };
    let request = |(name, role): &(&WorkerName, Invitee)| {
        let role = if *role == Invitee::Site { Role::Worker } else { Role::Member };
        CreateTokenRequest { role: role.into(), name: name.to_string(), valid_s: args.valid, uses: 1 }
    };
    let tokens = create_tokens(&invited.iter().map(request).collect::<Vec<_>>())?;
    let (mut written, mut lines) = (Vec::new(), Vec::new());
    for ((name, role), JoinToken { token, expires, warnings, .. }) in invited.into_iter().zip(tokens) {
        for warning in warnings {
            output::note(format!("warning: {warning}"));
        }
        let file = format!("{name}.invite");
        Invitation { role, name: name.clone(), terms: terms.clone(), token, expires }
            .write(Path::new(&file))?;
        lines.push(match role {
            Invitee::Site => format!("  {name}: starling init site DATA --invitation {file}"),
            Invitee::Analyst => format!("  {name}: starling login {file}"),
        });
        written.push(json!({ "name": name, "role": role, "file": file, "expires": expires }));
    }
    if args.json {
        return output::line(
            json!({ "coordinator": terms.coordinator, "dataset": terms.dataset, "created": is_new, "invitations": written }),
        );
    }
    if is_new {
        let FederationTerms { coordinator, dataset, .. } = &terms;
        output::line(format!(
            "wrote ca/ and {COORDINATOR_FILE} for {coordinator}, with the data set `{dataset}`\n\nStart the coordinator:\n  starling coordinator\n"
        ))?;
    }
    written.first().and_then(|first| first["expires"].as_u64()).map_or(Ok(()), |expires| {
        output::line(format!(
            "Send each invitation privately. It works once, until {}:\n{}",
            crate::table::instant(expires),
            lines.join("\n")
        ))
    })
}

/// Writes the authority and the coordinator's configuration.
fn create(args: &InitFederationArgs) -> Result<FederationTerms, CommandError> {
    let (host, port) = args.host.as_ref().ok_or_else(|| {
        CommandError::usage("a new federation needs --host with the name by which sites reach this machine; use localhost to try it")
    })?;
    let of_run = || crate::inputs::run_file::read_spec(Path::new("run.toml")).ok()?.1.data.name.parse().ok();
    let dataset = args.dataset.clone().or_else(of_run).ok_or_else(|| {
        CommandError::usage("give --dataset with the name by which runs refer to the sites' data, as `data.name` in a run file")
    })?;
    let terms = FederationTerms {
        coordinator: format!("https://{host}:{port}"),
        dataset,
        preset: args.preset.unwrap_or(Preset::Consortium),
    };
    if let Some(file) = [COORDINATOR_FILE, "ca/authority.pem", "starling-data"]
        .into_iter()
        .find(|file| Path::new(file).exists())
    {
        let text = format!(
            "{file} exists already; use an empty folder, or invite to that federation with `starling token create`"
        );
        return Err(CommandError::new(FailureCode::Create, text));
    }
    let absolute = |path: &str| {
        std::path::absolute(path).map(|path| path.to_string_lossy().into_owned()).map_err(CommandError::usage)
    };
    let (is_local, bare) = (site::config::is_loopback(host), host.trim_matches(['[', ']']));
    let interface = match (is_local, host.as_str()) {
        (true, "localhost") => "127.0.0.1",
        (true, address) => address,
        (false, address) if address.starts_with('[') => "[::]",
        (false, _) => "0.0.0.0",
    };
    let hosts: BTreeSet<&str> = [bare, "localhost", "127.0.0.1"].into();
    let mut text = vec![
        entry("listen", format!("{interface}:{port}")),
        entry("data_dir", absolute("starling-data")?),
        format!(
            "\n[tls]\n{}{}",
            entry("authority", absolute("ca/authority.pem")?),
            entry("hosts", Vec::from_iter(hosts))
        ),
        format!(
            "\n[dashboard]  # `starling login --web` prints a link to it\n{}",
            entry("listen", format!("{interface}:{}", port + 1))
        ),
    ];
    if !is_local {
        text.extend([entry("tls", true), entry("public_url", format!("https://{host}:{}/", port + 1))]);
    }
    create_authority(Path::new("ca"), "starling", "admin", 10 * YEAR_S, YEAR_S)?;
    output::write_file(Path::new(COORDINATOR_FILE), false, &[text.concat().as_bytes()])?;
    output::write_file(
        Path::new(TERMS_FILE),
        false,
        &[toml::to_string(&terms).map_err(CommandError::internal)?.as_bytes()],
    )?;
    Ok(terms)
}

fn earlier_terms(args: &InitFederationArgs) -> Result<FederationTerms, CommandError> {
    let earlier: FederationTerms = toml::from_str(&output::read_settings(Path::new(TERMS_FILE))?)
        .map_err(|error| CommandError::new(FailureCode::Data, format!("{TERMS_FILE}: {error}")))?;
    if args.host.as_ref().is_some_and(|(host, port)| format!("https://{host}:{port}") != earlier.coordinator)
    {
        return Err(CommandError::usage(format!(
            "--host: this federation is at {}; leave the flag out, or change the address in {TERMS_FILE} and {COORDINATOR_FILE}",
            earlier.coordinator
        )));
    }
    Ok(FederationTerms {
        dataset: args.dataset.clone().unwrap_or(earlier.dataset),
        preset: args.preset.unwrap_or(earlier.preset),
        ..earlier
    })
}

/// Refuses to invite a revoked name, because an operator who repeats a list of sites may not mean to admit it again.
fn check_not_revoked(requests: &[CreateTokenRequest], known: &IdentityList) -> Result<(), String> {
    let Some(revoked) = requests.iter().find(|request| is_for_revoked_name(request, known)) else {
        return Ok(());
    };
    let holder = format!("{} {}", role_label(revoked.role()), revoked.name);
    Err(format!(
        "{holder} was revoked, so no invitation was written; leave it out, or confirm its return with `starling identity \
         restore {holder}` and repeat this command"
    ))
}

/// Creates the tokens in the coordinator's store, or asks the coordinator if it is running.
fn create_tokens(requests: &[CreateTokenRequest]) -> Result<Vec<JoinToken>, CommandError> {
    let config =
        crate::daemons::coordinator::service_settings(&ConfigLayers::read(Path::new(COORDINATOR_FILE))?)?;
    crate::daemons::coordinator::check_authority(&config, Path::new(COORDINATOR_FILE))?;
    let operator = identity::IdentityBundle::load(Path::new(OPERATOR_FILE)).map_err(CommandError::usage)?;
    let operator = operator.ok_or_else(|| {
        CommandError::new(
            FailureCode::NotFound,
            format!("{OPERATOR_FILE}: no such file; `starling ca operator` issues another"),
        )
    })?;
    let check = |known: &IdentityList| {
        check_not_revoked(requests, known).map_err(|why| CommandError::new(FailureCode::Create, why))
    };
    let offline = coordinator::create_tokens_offline(&config, operator.identity(), requests, check);
    if let Some(tokens) = offline? {
        return Ok(tokens);
    }
    let coordinator = local_url().unwrap_or_else(|| crate::client::DEFAULT_URL.to_owned());
    let target = CoordinatorTarget { coordinator, identity: Some(OPERATOR_FILE.into()), insecure: false };
    lifecycle::runtime()?.block_on(async {
        let mut operator = OperatorConnection::connect(&target).await?;
        check(&operator.identities(&Page::default()).await?)?;
        let listed = operator
            .client
            .list_projects(request_with_deadline(ListProjectsRequest { project: DEFAULT.to_owned() }))
            .await;
        let members: Vec<_> = operator
            .project_reply(listed)?
            .projects
            .into_iter()
            .flat_map(|project| project.members)
            .collect();
        let mut tokens = Vec::new();
        for request in requests {
            tokens.push(operator.create_token(request.clone()).await?);
            if request.role() == Role::Member && members.iter().all(|member| member.name != request.name) {
                let member = Some(ProjectMember {
                    name: request.name.clone(),
                    role: "analyst".to_owned(),
                    label: String::new(),
                });
                let request =
                    request_with_deadline(SetProjectMemberRequest { project: DEFAULT.to_owned(), member });
                let reply = operator.client.set_project_member(request).await;
                operator.project_reply(reply)?;
            }
        }
        Ok(tokens)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_a_name_or_an_address_with_an_optional_port() {
        for (text, host, port) in [
            ("FL.example.org", "fl.example.org", 7077),
            ("https://fl.example.org:443/", "fl.example.org", 443),
            ("192.0.2.1:9000", "192.0.2.1", 9000),
            ("::1", "[::1]", 7077),
            ("[2001:db8::1]:80", "[2001:db8::1]", 80),
        ] {
            assert_eq!(parse_host(text), Ok((host.to_owned(), port)));
        }
        for text in ["", "0.0.0.0", "a b", "http://a", "a:0", "a:65535", "a/b", "a\"\n[x]"] {
            assert!(parse_host(text).is_err(), "{text}");
        }
    }
}
