//! Sign-in through an OpenID Connect provider, and one-time links for browsers.
//!
//! A person becomes the member `oidc:ID`, whose roles follow from the groups at the latest sign-in. The provider is asked
//! again after eight hours at the latest, because neither the certificate nor a browser's session can be renewed.

use super::{AccessControl, audit_note, enrol::key_of, revocation::is_name_blocked, transport::RemotePeer};
use crate::{
    Clock, Config,
    projects::{PersonRecord, person_name},
    store::{CertificateSubject, audit::AuditAction, projects::save_person},
};
use identity::{Identity, SerialNumberHex};
use oidc::{Person, Provider, ProviderSettings};
use page::console::{LINK_LIFETIME, OneTimeLinks, link_url};
use platform::sync::lock;
use proto::v1::{ErrorCode, SignInLink, SignInReply, SignInRequest, SignInSettings};
use spec::escape_control_characters;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
};
use tonic::Status;

/// How long a sign-in lasts.
const SIGN_IN_S: u64 = 8 * 3_600;
/// The oldest ID token that is exchanged for a certificate. Each is remembered for this long, so that it works once.
const TOKEN_AGE_S: u64 = 600;
const TOKEN_BYTES: usize = 64 << 10;
const OMITTED_GROUPS: &str = "the provider left your groups out of the ID token, as Entra ID does above 200 groups, so they give \
    you no role; its administrator can send only the groups that are assigned to the application";

/// The ways in which people sign in to one coordinator.
#[derive(Debug, Default)]
pub(crate) struct SignIn {
    provider: Option<(ProviderSettings, Provider)>,
    /// The address of the web pages, with a trailing slash.
    pub(crate) page_url: Option<String>,
    pub(crate) links: OneTimeLinks<Identity>,
    /// Serialises changes to people's records.
    recording: Mutex<()>,
}

impl SignIn {
    /// Reads the `[oidc]` section. `page` is the address to which the web pages are bound.
    pub(crate) fn new(config: &Config, page: Option<SocketAddr>, is_relay: bool) -> Result<Self, String> {
        let settings = config.oidc.clone();
        if is_relay && settings.is_some() {
            return Err("people sign in at the coordinator; remove [oidc] from the relay".into());
        }
        let provider = settings.zip(crate::config::open_provider(config)?);
        // The readiness check of a shared store has read the secret at the start. Its loss must not stop a takeover.
        if let Some((_, provider)) = provider.as_ref().filter(|_| config.store.is_none()) {
            provider.check_secret().map_err(|error| error.to_string())?;
        }
        let page_url = config.page.as_ref().zip(page).map(|(settings, bound)| {
            let scheme = if settings.tls { "https" } else { "http" };
            let host =
                config.tls.as_ref().and_then(|tls| tls.hosts.first()).filter(|_| bound.ip().is_unspecified());
            let address = match host {
                Some(host) if host.contains(':') => format!("[{host}]:{}", bound.port()),
                Some(host) => format!("{host}:{}", bound.port()),
                None => bound.to_string(),
            };
            settings
                .public_url
                .as_ref()
                .map_or_else(|| format!("{scheme}://{address}/"), page::http::PublicUrl::base)
        });
        Ok(Self { provider, page_url, ..Self::default() })
    }

    pub(crate) fn provider(&self) -> Option<&Provider> {
        self.provider.as_ref().map(|(_, provider)| provider)
    }

    pub(crate) fn issuer(&self) -> Option<&str> {
        self.provider.as_ref().map(|(settings, _)| settings.issuer.as_str())
    }

    fn configured(&self) -> Result<&(ProviderSettings, Provider), Status> {
        self.provider.as_ref().ok_or_else(|| {
            ErrorCode::State.status(
                "this coordinator has no identity provider; ask an operator for a member's join token, or to add [oidc] to \
                 the configuration",
            )
        })
    }

    /// Returns what a client needs to start a sign-in.
    pub(crate) fn settings(&self) -> Result<SignInSettings, Status> {
        let (settings, _) = self.configured()?;
        Ok(SignInSettings {
            issuer: settings.issuer.clone(),
            client_id: settings.device_client().to_owned(),
            scopes: settings.scopes.clone(),
            browser_client_id: settings.client_id.clone(),
        })
    }
}

/// Issues a certificate in exchange for an ID token or an authorisation code.
pub(crate) async fn exchange_token(
    access: &Arc<AccessControl>,
    address: SocketAddr,
    SignInRequest { id_token, request, authorisation }: SignInRequest,
) -> Result<SignInReply, Status> {
    let (_, provider) = access.sign_in.configured()?;
    access.closed()?.count_enrolment(access.clock)?;
    key_of(&request)?;
    if id_token.len() > TOKEN_BYTES {
        let text = format!("an ID token of {} bytes, expected at most {TOKEN_BYTES}", id_token.len());
        return Err(ErrorCode::Malformed.status(text));
    }
    let (verified, device_token) = match authorisation {
        Some(code) => {
            (provider.redeem_loopback_code(&code.redirect_url, &code.secrets, &code.code).await, None)
        }
        None => (provider.verify_device_token(&id_token).await, Some(id_token)),
    };
    let verified = verified.map_err(|error| {
        let code = if error.is_unavailable() { ErrorCode::State } else { ErrorCode::Unauthenticated };
        code.status(format!("the coordinator cannot verify the ID token: {error}"))
    });
    let access = Arc::clone(access);
    let issuing = tokio::task::spawn_blocking(move || {
        let person = verified.inspect_err(|status| audit_failure(&access, address, "an ID token", status))?;
        let identity = admit_person(&access, address, &person, device_token.as_deref())?;
        let caller = access.caller(address, Some(&identity))?;
        let holder = CertificateSubject { role: identity.role, name: identity.name };
        let certificate = access.store.access().change(|tables| {
            tables.keep_predecessor(&holder, Clock::wall_s())?;
            let closed = access.closed()?;
            closed.certify(tables, &holder, &request, closed.validity(&holder, SIGN_IN_S)?)
        })?;
        let projects = access.store.projects.projects.read();
        let roles = projects.keys().filter_map(|name| Some((name.clone(), caller.role_in(name)?.to_owned())));
        Ok(SignInReply {
            certificate: Some(certificate),
            name: caller.display_name().to_owned(),
            roles: roles.collect(),
            warnings: Vec::from_iter(person.has_omitted_groups.then(|| OMITTED_GROUPS.to_owned())),
        })
    });
    issuing.await.map_err(|error| ErrorCode::Store.status(error.to_string()))?
}

fn audit_failure(access: &AccessControl, address: SocketAddr, subject: &str, status: &Status) {
    let note =
        audit_note(&RemotePeer::new(address, None), AuditAction::Denied, format!("sign-in with {subject}"));
    access.audit_refusal(&note.with_outcome(escape_control_characters(status.message())));
}

/// Records a person whom the provider has authenticated, and returns the identity. Call on a blocking thread.
pub(super) fn admit_person(
    access: &AccessControl,
    address: SocketAddr,
    person: &Person,
    device_token: Option<&str>,
) -> Result<Identity, Status> {
    let member = person_name(&person.issuer, &person.subject);
    try_admit(access, address, person, &member, device_token)
        .inspect_err(|status| audit_failure(access, address, &member, status))
}

/// Adds an ID token to a person's used tokens. Returns false if it is among them already, or is too old.
fn use_token(used: &mut BTreeMap<String, u64>, token: &str, issued_s: u64, now: u64) -> bool {
    used.retain(|_, until| *until >= now);
    // The signature is left out, because it can have several valid forms.
    let signed = token.rsplit_once('.').map_or(token, |(signed, _)| signed);
    let until = issued_s.saturating_add(TOKEN_AGE_S);
    until >= now && used.insert(blake3::hash(signed.as_bytes()).to_string(), until).is_none()
}

fn try_admit(
    access: &AccessControl,
    address: SocketAddr,
    person: &Person,
    member: &str,
    device_token: Option<&str>,
) -> Result<Identity, Status> {
    let (closed, registry, now) = (access.closed()?, &access.store.projects, Clock::wall_s());
    let (role, name) = Identity::member_subject(member);
    let holder = CertificateSubject { role, name };
    let _one_at_a_time = lock(&access.sign_in.recording);
    if is_name_blocked(access, &holder)? {
        return Err(ErrorCode::Forbidden.status(format!(
            "your access was revoked; an operator can lift that with `starling identity restore member {member}`"
        )));
    }
    let known = registry.people.get(member);
    // Before a first sign-in, an operator can only have revoked the user name.
    if let Some(username) = person.username.as_deref().filter(|_| known.is_none()) {
        let (role, name) = Identity::member_subject(username);
        if is_name_blocked(access, &CertificateSubject { role, name })? {
            return Err(ErrorCode::Forbidden.status(format!(
                "your user name was revoked; an operator can lift that with `starling identity restore member {}`",
                username.escape_debug()
            )));
        }
    }
    let mut used_tokens = known.as_ref().map_or_default(|known| known.used_tokens.clone());
    if let Some(token) = device_token {
        let is_revoked = closed.revoked_until(&holder).is_some_and(|revoked| person.issued_s < revoked);
        if is_revoked || !use_token(&mut used_tokens, token, person.issued_s, now) {
            return Err(ErrorCode::Unauthenticated.status(format!(
                "the ID token was used already, or is older than {TOKEN_AGE_S} s or than a revocation; run `starling login` \
                 again, and check the clocks if that fails too"
            )));
        }
    }
    let shown = |text: &str| escape_control_characters(&text.chars().take(255).collect::<String>());
    let name = [&person.username, &person.email, &person.name]
        .into_iter()
        .flatten()
        .next()
        .unwrap_or(&person.subject);
    let has_role =
        registry.projects.read().values().any(|project| project.role_of(member, &person.groups).is_some());
    let validity = closed.validity(&holder, SIGN_IN_S)?;
    let identity = Identity {
        role,
        name: holder.name,
        serial: SerialNumberHex(String::new()),
        issued: validity.from,
        not_after: validity.until,
    };
    let groups = person.groups.iter().take(20).map(|group| shown(group)).collect::<Vec<_>>().join(", ");
    let no_groups = if person.has_omitted_groups { "omitted by the provider" } else { "none" };
    let groups = if groups.is_empty() { no_groups } else { &groups };
    // Storing a person who has left every group also takes the roles from that person's earlier certificates.
    if has_role || known.is_some() {
        let (issuer, subject) = (person.issuer.clone(), person.subject.clone());
        let described = format!("{} (subject {} at {issuer})", shown(name), shown(&subject));
        let note = audit_note(&RemotePeer::new(address, Some(&identity)), AuditAction::Enrolled, described);
        let note =
            note.with_outcome(format!("{}; groups: {groups}", if has_role { "ok" } else { "no role" }));
        let email = person.email.as_deref().map_or_default(shown);
        let record = PersonRecord {
            issuer,
            subject,
            name: shown(name),
            email,
            groups: person.groups.clone(),
            used_tokens,
        };
        save_person(&access.store, member, record, (note, "signed_in"))?;
    }
    if !has_role && person.has_omitted_groups {
        let subject = shown(&person.subject);
        return Err(
            ErrorCode::Forbidden.status(format!("{OMITTED_GROUPS}, or a lead can add `subject:{subject}`"))
        );
    }
    if !has_role {
        return Err(ErrorCode::Forbidden.status(format!(
            "`{}` has no role in any project; ask a lead to add `subject:{}` or one of your groups ({groups}) with `starling \
             project add-member`",
            shown(name),
            shown(&person.subject)
        )));
    }
    Ok(identity)
}

/// Creates a link that signs one browser in as the holder of a certificate, until that certificate expires.
pub(crate) async fn create_link(access: &AccessControl, peer: &RemotePeer) -> Result<SignInLink, Status> {
    let no_page =
        "this coordinator serves no web pages; ask an operator to add [dashboard] to its configuration";
    let base = access.sign_in.page_url.as_ref().ok_or_else(|| ErrorCode::State.status(no_page))?;
    let Some(identity) = peer.identity.as_deref() else {
        return Err(ErrorCode::State
            .status(format!("this coordinator serves plaintext and has no sign-in; open {base}")));
    };
    access.audit(audit_note(peer, AuditAction::TokenCreated, "a sign-in link for a browser")).await?;
    let url = link_url(base, &access.sign_in.links.issue(identity.clone()));
    Ok(SignInLink { url, expires: Clock::wall_s() + LINK_LIFETIME.as_secs() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_token_works_once_and_only_while_it_is_fresh() {
        let (mut used, issued) = (BTreeMap::new(), 1_000);
        let last = issued + TOKEN_AGE_S;
        assert!(use_token(&mut used, "header.first.signature", issued, issued));
        for now in [issued, last, last + 1] {
            assert!(!use_token(&mut used, "header.first.signature", issued, now));
            assert!(!use_token(&mut used, "header.first.another-signature", issued, now));
        }
        assert!(!use_token(&mut used, "header.old.signature", issued, last + 1));
        assert!(use_token(&mut used, "header.second.signature", last, last + 1));
        assert_eq!(used.len(), 1, "expired tokens are forgotten");
    }
}
