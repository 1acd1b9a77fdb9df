//! `starling login` and `starling logout`: sign-in through the coordinator's OpenID Connect provider, and one-time links
//! for a browser.
//!
//! The certificate is stored under the coordinator's address, so it is never presented to another coordinator.

use super::{
    identity::identity_file_json,
    invitation::{Invitation, Invitee},
};
use crate::{
    client::{
        OperatorConnection, RemoteArgs, project_failure, request_with_deadline,
        sign_in::{self, certificate_file, is_from_sign_in},
    },
    runtime::lifecycle,
    table,
    terminal::output,
};
use ::identity::{Fingerprint, IdentityBundle, ProxyDialer, SigningRequest};
use causes::{CommandError, FailureCode};
use oidc::{OidcError, Provider, ProviderSettings};
use proto::{
    leader::LeaderChannel,
    v1::{
        CreateSignInLinkRequest, ReadSignInSettingsRequest, SignInRequest, SignInSettings,
        access_client::AccessClient,
    },
};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::json;
use site::config::addresses;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};
use worker::access::CoordinatorRoute;

/// Signs in with an invitation or through an identity provider, or creates a link for a browser.
///
/// After an invitation, later commands need neither --coordinator nor --identity.
///
/// With a provider, prints an address and a code to confirm in any browser. With --browser, or if the provider refuses that
/// flow, prints an address to open on this machine. Later commands to the same coordinator then need no --identity for eight hours.
///
/// JSON fields: role, name, not_after, file, display_name, projects (your role in each). With --web: url, expires.
#[derive(Debug, clap::Args)]
pub(crate) struct LoginArgs {
    /// An analyst's invitation from `starling init federation`; with --web, also prints a link
    #[arg(value_name = "INVITATION", conflicts_with_all = ["to", "provider_ca"])]
    invitation: Option<PathBuf>,
    /// Prints a link that signs one browser in to the web pages with your certificate; needs no provider
    #[arg(long, conflicts_with_all = ["to", "provider_ca"])]
    web: bool,
    /// Signs in with the authorisation code flow and PKCE, in a browser on this machine
    #[arg(long, conflicts_with_all = ["invitation", "web"])]
    browser: bool,
    /// The federation's ca.pem, or its fingerprint [default: that of your last sign-in]
    #[arg(long, value_name = "FILE", env = "STARLING_AUTHORITY")]
    authority: Option<String>,
    /// Certificate authority of the provider, if the system does not trust it
    #[arg(long, value_name = "FILE")]
    provider_ca: Option<PathBuf>,
    /// Writes the certificate to this file, for use with --identity
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Deletes the certificate that `starling login` stored for a coordinator.
///
/// JSON fields: removed.
#[derive(Debug, clap::Args)]
pub(crate) struct LogoutArgs {
    /// Coordinator URL, or several separated by commas
    #[arg(long, value_name = "URL", env = "STARLING_COORDINATOR", default_value_t = sign_in::default_url())]
    coordinator: String,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

pub(crate) fn main(args: &LoginArgs) -> Result<(), CommandError> {
    lifecycle::runtime()?.block_on(async {
        match &args.invitation {
            Some(file) => accept(file, args).await,
            None if args.web => print_link(&args.remote).await,
            None => sign_in(args).await,
        }
    })
}

/// Enrols with an invitation, and makes its coordinator the default.
async fn accept(file: &Path, args: &LoginArgs) -> Result<(), CommandError> {
    let (Invitation { name, terms, .. }, token) = Invitation::read(file, Invitee::Analyst)?;
    let url = &terms.coordinator;
    let given = &args.remote.target.coordinator;
    if given != url && *given != sign_in::default_url() {
        return Err(CommandError::usage(format!(
            "the invitation is for {url}, not {given}; leave out --coordinator and STARLING_COORDINATOR"
        )));
    }
    let (to, address) = certificate_file(url)
        .zip(sign_in::address_file())
        .ok_or_else(|| CommandError::usage("neither HOME nor XDG_CONFIG_HOME is set; set one"))?;
    let cannot =
        |error| CommandError::new(FailureCode::Create, format!("cannot write {}: {error}", to.display()));
    to.parent().map_or(Ok(()), std::fs::create_dir_all).map_err(cannot)?;
    let earlier = IdentityBundle::load(&to).ok().flatten();
    let enrolling =
        worker::access::enrol(url, Arc::new(ProxyDialer::from_environment()), &token, name.as_str(), &to);
    let bundle = enrolling.await.map_err(|status| crate::client::failure(url, &status))?;
    output::write_file(&address, true, &[url.as_bytes()])?;
    if let Some(file) = sign_in::dataset_file() {
        output::write_file(&file, true, &[terms.dataset.as_str().as_bytes()])?;
    }
    if let Some(other) =
        earlier.as_ref().and_then(|bundle| bundle.identity().member()).filter(|other| *other != name.as_str())
    {
        output::note(format!("warning: this replaces the sign-in of {other}, who needs a new invitation"));
    }
    if let Some(local) = sign_in::local_url() {
        output::note(format!("note: in this folder, commands still act as the operator of {local}"));
    }
    if args.remote.json {
        output::line(identity_file_json(bundle.identity(), &to))?;
    } else {
        output::line(format!(
            "signed in to {url} as {name}; the sites call their data set `{}`",
            terms.dataset
        ))?;
    }
    if !args.web {
        return Ok(());
    }
    let target =
        crate::client::CoordinatorTarget { coordinator: url.clone(), identity: Some(to), insecure: false };
    print_link(&RemoteArgs { target, json: args.remote.json }).await
}

pub(crate) fn logout(LogoutArgs { coordinator, json }: &LogoutArgs) -> Result<(), CommandError> {
    let file = certificate_file(coordinator).filter(|file| file.exists());
    if let Some(file) = &file {
        std::fs::remove_file(file).map_err(|error| {
            CommandError::new(FailureCode::Create, format!("{}: {error}", file.display()))
        })?;
    }
    if let Some(address) = sign_in::address_file().filter(|address| {
        std::fs::read_to_string(address).is_ok_and(|url| url == coordinator.trim_end_matches('/'))
    }) {
        // A remaining file only keeps a default.
        let _ = std::fs::remove_file(address);
        let _ = sign_in::dataset_file().map(std::fs::remove_file);
    }
    match (json, file) {
        (true, file) => output::line(json!({ "removed": file.is_some() })),
        (false, Some(_)) => output::line(format!(
            "signed out of {coordinator}; to sign in again, you need a new invitation or your identity provider"
        )),
        (false, None) => output::line(format!("you were not signed in to {coordinator}")),
    }
}

async fn print_link(remote: &RemoteArgs) -> Result<(), CommandError> {
    let mut operator = OperatorConnection::connect(&remote.target).await?;
    let reply = operator.access.create_sign_in_link(request_with_deadline(CreateSignInLinkRequest {})).await;
    let link = operator.project_reply(reply)?;
    if remote.json {
        return output::line(json!({ "url": link.url, "expires": link.expires }));
    }
    output::note(format!(
        "open this link before {}; it works once, for anyone who has it",
        table::instant(link.expires)
    ));
    output::line(link.url)
}

/// Returns the authority that the coordinator's certificate must come from.
fn trusted_authority(
    given: Option<&str>,
    earlier: Option<&IdentityBundle>,
) -> Result<Fingerprint, CommandError> {
    let Some(given) = given else {
        return earlier.map(|bundle| Fingerprint::from_certificate(bundle.authority())).ok_or_else(|| {
            CommandError::usage(
                "the first sign-in needs --authority with the federation's ca.pem or its fingerprint, so that the \
                 coordinator can be verified; ask an operator for it",
            )
        });
    };
    if let Some(fingerprint) = Fingerprint::parse(given) {
        return Ok(fingerprint);
    }
    let certificate = CertificateDer::from_pem_slice(output::read_settings(Path::new(given))?.as_bytes());
    certificate.map(|certificate| Fingerprint::from_certificate(&certificate)).map_err(|error| {
        CommandError::usage(format!(
            "--authority {given}: {error}; expected the ca.pem that `starling ca init` wrote"
        ))
    })
}

/// Connects without a certificate. The coordinator soon closes such a connection, so each call gets its own.
fn anonymous_client(url: &str, authority: Fingerprint) -> Result<AccessClient<LeaderChannel>, CommandError> {
    let dial = Arc::new(ProxyDialer::from_environment());
    let route = CoordinatorRoute::for_enrolment(url, dial, authority).map_err(CommandError::usage)?;
    Ok(AccessClient::new(route.leader_channel(route.endpoint().map_err(CommandError::usage)?)))
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(super) fn provider_failure(error: OidcError) -> CommandError {
    CommandError::new(
        if error.is_unavailable() { FailureCode::Unavailable } else { FailureCode::Denied },
        error,
    )
}

/// Runs the device flow, and returns the ID token.
async fn obtain_token(provider: &Provider) -> Result<String, OidcError> {
    let started = provider.start_device_sign_in().await?;
    let url = started.complete_url().unwrap_or(started.url());
    output::note(format!("open {url} and confirm the code {}", started.user_code()));
    provider.finish_device_sign_in(&started).await
}

/// Signs in at the provider. Returns a request that still lacks the key.
async fn authenticate(
    offered: SignInSettings,
    ca_file: Option<PathBuf>,
    uses_browser: bool,
) -> Result<SignInRequest, CommandError> {
    let provider = |client: &str| {
        let mut settings = ProviderSettings::new(&offered.issuer, client);
        (settings.scopes, settings.ca_file) = (offered.scopes.clone(), ca_file.clone());
        Provider::new(&settings).map_err(CommandError::usage)
    };
    if !uses_browser {
        match obtain_token(&provider(&offered.client_id)?).await {
            Err(OidcError::NoDeviceFlow(why)) if !offered.browser_client_id.is_empty() => {
                output::note(format!(
                    "note: the provider refused the device flow ({why}); continuing as with --browser"
                ));
            }
            token => {
                return Ok(SignInRequest {
                    id_token: token.map_err(provider_failure)?,
                    ..SignInRequest::default()
                });
            }
        }
    }
    if offered.browser_client_id.is_empty() {
        return Err(CommandError::new(
            FailureCode::Unavailable,
            "this coordinator does not support --browser; upgrade it",
        ));
    }
    let code = super::browser::obtain_code(&provider(&offered.browser_client_id)?).await?;
    Ok(SignInRequest { authorisation: Some(code), ..SignInRequest::default() })
}

async fn sign_in(
    LoginArgs { authority, provider_ca, to, remote, browser, .. }: &LoginArgs,
) -> Result<(), CommandError> {
    let url = &remote.target.coordinator;
    if !cfg!(feature = "connectors") {
        return Err(CommandError::usage(
            "sign-in needs a binary built with `--features connectors`; or ask an operator for a member's join token",
        ));
    }
    if !addresses::split(url).all(|url| url.starts_with("https://")) {
        return Err(CommandError::usage(format!(
            "--coordinator {url}: expected https://, because sign-in needs TLS"
        )));
    }
    let file = to.clone().or_else(|| certificate_file(url));
    let file =
        file.ok_or_else(|| CommandError::usage("neither HOME nor XDG_CONFIG_HOME is set; give --to FILE"))?;
    let earlier =
        IdentityBundle::load(&file).ok().flatten().filter(|bundle| is_from_sign_in(bundle.identity()));
    if to.is_some() && earlier.is_none() {
        output::refuse_existing_secret(&file)?;
    }
    let authority = trusted_authority(authority.as_deref(), earlier.as_ref())?;
    let failure = |status| project_failure(url, &status);
    let asking = request_with_deadline(ReadSignInSettingsRequest {});
    let offered = anonymous_client(url, authority)?.read_sign_in_settings(asking).await.map_err(failure)?;
    let cannot_write = |error| CommandError::new(FailureCode::Create, error);
    let key = SigningRequest::open(&file).map_err(cannot_write)?;
    let request = key.der().map_err(CommandError::internal)?;
    let proof = authenticate(offered.into_inner(), provider_ca.clone(), *browser).await?;
    let request = request_with_deadline(SignInRequest { request, ..proof });
    let reply = anonymous_client(url, authority)?.sign_in(request).await.map_err(failure)?.into_inner();
    let issued = reply.certificate.unwrap_or_default();
    let bundle = key.complete(issued.certificate, issued.authority, authority).map_err(cannot_write)?;
    for warning in &reply.warnings {
        output::note(format!("warning: {warning}"));
    }
    if to.is_none() && remote.target.identity.is_some() {
        output::note("note: --identity and STARLING_IDENTITY take precedence over this sign-in");
    }
    if remote.json {
        let mut fields = identity_file_json(bundle.identity(), &file);
        (fields["display_name"], fields["projects"]) = (json!(reply.name), json!(reply.roles));
        return output::line(fields);
    }
    let roles: Vec<String> =
        reply.roles.iter().map(|(project, role)| format!("{role} in {project}")).collect();
    let until = table::instant(bundle.identity().not_after);
    output::line(format!("signed in as {} until {until}: {}", reply.name, roles.join(", ")))
}
