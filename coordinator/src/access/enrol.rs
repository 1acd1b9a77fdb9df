//! Join tokens, enrolment and renewal. Each change is stored in one transaction with its audit
//! entry.

use super::{
    AccessControl, TlsState, audit_note, caller_name,
    revocation::{is_blocked, is_name_blocked},
    transport::RemotePeer,
};
use crate::{
    Clock,
    projects::PERSON,
    store::{AccessTables, CertificateSubject, StoreError, SubjectRecord, TokenRecord, audit::AuditAction},
};
use identity::{CertificateOrigin, Identity, Role, Token, ValidityPeriod, sign_for_store};
use page::view::CertificateExpiry;
use platform::sync::lock;
use proto::{
    limits,
    v1::{self, ErrorCode},
};
use spec::names::WorkerName;
use std::{collections::BTreeMap, sync::atomic::Ordering};
use tonic::Status;

/// The allowed clock skew in seconds. A certificate dated further in the future was issued by a clock that
/// ran ahead.
pub(super) const MAX_CLOCK_SKEW_S: u64 = 300;

/// A token bucket that limits enrolments to `per_minute`, with bursts of the same size.
#[derive(Debug)]
pub(super) struct EnrolmentLimiter {
    per_minute: u32,
    /// The remaining allowance, in sixtieths of an enrolment.
    tokens: u64,
    at: u64,
}

impl EnrolmentLimiter {
    pub(super) fn full(per_minute: u32) -> Self {
        Self { per_minute, tokens: u64::from(per_minute) * 60, at: 0 }
    }

    /// Takes one enrolment from the allowance at time `now` (in seconds). Returns false if none is left.
    fn take(&mut self, now: u64) -> bool {
        let most = u64::from(self.per_minute) * 60;
        let gained = now.saturating_sub(self.at).saturating_mul(u64::from(self.per_minute));
        self.tokens = self.tokens.saturating_add(gained).min(most);
        self.at = now;
        if self.tokens < 60 {
            return false;
        }
        self.tokens -= 60;
        true
    }
}

/// Returns the protobuf role of a certificate subject, and the name by which people know it.
pub(super) fn subject_to_proto(role: Role, name: &str) -> (i32, String) {
    let (label, name) = Identity::describe_subject(role, name);
    let role = v1::Role::from_str_name(&format!("ROLE_{}", label.to_uppercase()));
    (role.unwrap_or_default().into(), name.to_owned())
}

/// Returns the subject that a request names. The name is not validated.
pub(super) fn subject_from(role: v1::Role, name: &str) -> Result<CertificateSubject, Status> {
    let role = match role {
        v1::Role::Worker => Role::Worker,
        v1::Role::Operator => Role::Operator,
        v1::Role::Observer => Role::Observer,
        v1::Role::Relay => Role::Relay,
        v1::Role::Member => {
            let (role, name) = Identity::member_subject(name);
            return Ok(CertificateSubject { role, name });
        }
        v1::Role::Unspecified => {
            return Err(
                ErrorCode::Malformed.status("role: expected worker, operator, observer, relay or member")
            );
        }
    };
    Ok(CertificateSubject { role, name: name.to_owned() })
}

/// Names a subject as the audit log does.
pub(super) fn describe(role: Role, name: &str) -> String {
    let (role, name) = Identity::describe_subject(role, name);
    format!("{role} {name}")
}

pub(super) fn name_from(name: &str) -> Result<String, Status> {
    let name: WorkerName = name
        .parse()
        .map_err(|error: spec::names::NameError| ErrorCode::Malformed.status(error.to_string()))?;
    Ok(name.into())
}

fn refused(why: impl Into<String>) -> Status {
    ErrorCode::Unauthenticated.status(why)
}

/// The outcome of an enrolment.
struct Enrolment {
    certificate: v1::Certificate,
    /// The subject whose earlier certificates have ended, and the issue time up to which they have.
    replaced: Option<(CertificateSubject, u64)>,
}

impl AccessControl {
    /// Returns whether a subject has a certificate that works, other than one that was issued by hand.
    fn is_enrolled(&self, holder: &CertificateSubject, now: u64) -> Result<bool, Status> {
        let closed = self.closed()?;
        let works = |issued, not_after| not_after > now && !closed.is_revoked(holder, issued, now);
        let newest = self.store.access().newest_certificate(holder)?;
        if newest.is_some_and(|newest| works(newest.issued, newest.not_after)) {
            return Ok(true);
        }
        // After a restore or a confirmed loss, the store knows a certificate only from its use.
        Ok(self.used_certificates()?.values().any(|used| {
            let origin = CertificateOrigin::from_serial(&used.serial, closed.lineage.id);
            (used.role, &used.name) == (holder.role, &holder.name)
                && matches!(origin, CertificateOrigin::ThisStore | CertificateOrigin::OtherStore)
                && works(used.issued, used.not_after)
        }))
    }

    /// Creates a join token. If it names a subject that is enrolled, its use ends that subject's certificates.
    pub(crate) fn create_token(
        &self,
        peer: &RemotePeer,
        request: &v1::CreateTokenRequest,
    ) -> Result<v1::JoinToken, Status> {
        let closed = self.closed()?;
        let CertificateSubject { role, name } = subject_from(request.role(), &request.name)?;
        let name = match request.name.strip_suffix('*') {
            // A holder who could choose the name could take another member's roles.
            _ if request.role() == v1::Role::Member => {
                let text = "a member's token needs --name with the exact name that projects list";
                name_from(&request.name).map(|_| Some(name)).map_err(|_| ErrorCode::Malformed.status(text))?
            }
            _ if request.name.is_empty() => None,
            // Validate the prefix by replacing the star with a sample character.
            Some(beginning) => name_from(&format!("{beginning}0")).map(|_| Some(request.name.clone()))?,
            None => Some(name_from(&request.name)?),
        };
        let uses = request.uses.max(1);
        if uses > 1 && name.as_ref().is_some_and(|name| !name.ends_with('*')) {
            let text =
                "a token for several machines cannot name one: expected a name that ends with `*`, or none";
            return Err(ErrorCode::Malformed.status(text));
        }
        if !(1..=limits::TOKEN_MAX_S).contains(&request.valid_s) {
            let text =
                format!("valid_s is {}, expected 1 to {} seconds", request.valid_s, limits::TOKEN_MAX_S);
            return Err(ErrorCode::Malformed.status(text));
        }
        let token = Token::create(closed.authority.fingerprint());
        let now = closed.time()?;
        let (mut replaces, mut warnings) = (false, Vec::new());
        if let Some(name) = name.clone().filter(|name| !name.ends_with('*')) {
            let (who, holder) = (describe(role, &name), CertificateSubject { role, name });
            replaces = self.is_enrolled(&holder, now)?;
            if replaces {
                warnings.push(format!(
                    "{who} is enrolled already; enrolling with the new token replaces its certificate, and the old one \
                     then stops working"
                ));
            } else if is_name_blocked(self, &holder)? {
                warnings.push(format!("{who} was revoked, and this token admits that name again"));
            }
        }
        let record = TokenRecord {
            digest: Token::digest(token.secret()),
            role,
            name,
            expires: now + request.valid_s,
            creator: caller_name(peer),
            used: None,
            uses,
            keys: BTreeMap::new(),
        };
        let subject =
            format!("{} for {}", token.id(), describe(role, record.name.as_deref().unwrap_or("(any name)")));
        let note = audit_note(peer, AuditAction::TokenCreated, subject);
        self.store.access().change::<_, Status>(|tables| {
            tables.drop_tokens(now)?;
            tables.write_token(&token.id(), &record, replaces)?;
            // A site behind a relay never enrols here, so creating its token is what admits it again.
            if let Some(name) = record.name.clone().filter(|name| role == Role::Worker && name.contains('.'))
            {
                let holder = CertificateSubject { role, name };
                if let Some(until) = closed.revoked_until(&holder)
                    && tables.holder(&holder)?.is_none_or(|known| !known.has_certificate())
                {
                    tables.lift_revocation(&holder, until)?;
                }
            }
            Ok(tables.note(note, Clock::unix_ms())?)
        })?;
        Ok(v1::JoinToken { token: token.text(), id: token.id(), expires: record.expires, warnings })
    }

    /// Returns the sites that an unexpired token names. A used token counts too, because its site may not have connected yet.
    pub(crate) fn invited_sites(&self) -> std::collections::BTreeSet<String> {
        let now = Clock::wall_s();
        if self.is_open() {
            return std::collections::BTreeSet::new();
        }
        let tokens = self.store.access().expected_tokens().unwrap_or_else(|error| {
            tracing::error!(%error, "the invitations cannot be read");
            Vec::new()
        });
        let open = tokens.into_iter().filter(|token| token.role == Role::Worker && token.expires > now);
        open.filter_map(|token| {
            let site = token.name.filter(|name| !name.ends_with('*'))?;
            (token.used.is_none() || !self.was_revoked(&site)).then_some(site)
        })
        .collect()
    }

    /// Issues a certificate in exchange for a join token.
    pub(crate) fn enrol(
        &self,
        peer: &RemotePeer,
        request: &v1::EnrolRequest,
    ) -> Result<v1::Certificate, Status> {
        let done = self.try_enrol(peer, request);
        if done.is_err() {
            self.enrolments_refused.fetch_add(1, Ordering::Relaxed);
        }
        done
    }

    /// Returns the number of rejected enrolments since startup.
    pub(crate) fn enrolments_refused(&self) -> u64 {
        self.enrolments_refused.load(Ordering::Relaxed)
    }

    fn try_enrol(&self, peer: &RemotePeer, request: &v1::EnrolRequest) -> Result<v1::Certificate, Status> {
        let closed = self.closed()?;
        closed.count_enrolment(self.clock)?;
        let id: String = request.token_id.chars().take(32).collect();
        let done = self.store.access().change(|tables| Self::enrol_in(tables, closed, peer, request));
        if let Err(status) = &done {
            let note = audit_note(peer, AuditAction::Enrolled, format!("with token {id}"));
            self.audit_refusal(&note.with_outcome(status.message()));
        }
        let Enrolment { certificate, replaced } = done?;
        if let Some((holder, until)) = replaced {
            closed.set_revoked(&holder, until);
            let cut = self.connections.close_all(&holder);
            tracing::warn!(
                cut,
                "{} has enrolled again, which ends its earlier certificates",
                describe(holder.role, &holder.name)
            );
        }
        Ok(certificate)
    }

    fn enrol_in(
        tables: &mut AccessTables<'_>,
        closed: &TlsState,
        peer: &RemotePeer,
        request: &v1::EnrolRequest,
    ) -> Result<Enrolment, Status> {
        let now = Clock::wall_s();
        let key = key_of(&request.request)?;
        let unknown = || refused("the token is not known here, or has expired; ask an operator for another");
        let token = tables.token(&request.token_id)?.ok_or_else(unknown)?;
        // Compare digests, so that timing reveals nothing about the secret.
        if token.digest != Token::digest(&request.secret) || token.expires < now {
            return Err(unknown());
        }
        let (role, wanted) =
            Identity::describe_subject(token.role, token.name.as_deref().unwrap_or_default());
        let name = match &token.name {
            Some(name)
                if name.strip_suffix('*').is_some_and(|beginning| request.name.starts_with(beginning)) =>
            {
                name_from(&request.name)?
            }
            Some(name) if !name.ends_with('*') && (request.name.is_empty() || request.name == wanted) => {
                name.clone()
            }
            Some(_) => {
                let text = format!("the token is for {role} `{wanted}`, the caller is `{}`", request.name);
                return Err(ErrorCode::Forbidden.status(text));
            }
            None => name_from(&request.name)?,
        };
        if !token.admits(&key, &name) {
            let many = if token.uses > 1 { format!("{} machines", token.uses) } else { "one machine".into() };
            return Err(refused(format!("the token was used already; it enrols only {many}")));
        }
        let holder = CertificateSubject { role: token.role, name };
        // A used token admits the same key again, which must not undo a revocation.
        let is_new_for_name = token.name.as_ref() == Some(&holder.name) && token.left() > 0;
        if !is_new_for_name && is_blocked(closed.revoked_until(&holder), tables.holder(&holder)?.as_ref()) {
            let text =
                format!("{} `{}` was revoked; it needs a token for that name", holder.role, holder.name);
            return Err(ErrorCode::Forbidden.status(text));
        }
        let mut validity = closed.validity(&holder, closed.settings.certificate_s)?;
        let mut replaced = None;
        if tables.is_replacement(&request.token_id)? {
            // If the clock is behind, the current time may precede the last issue time.
            let until = validity.from.max(tables.holder(&holder)?.map_or(0, |known| known.issued));
            tables.end_certificates(&holder, until)?;
            let note = audit_note(peer, AuditAction::Revoked, describe(holder.role, &holder.name));
            tables.note(note.with_outcome("ok; replaced by a new enrolment"), Clock::unix_ms())?;
            validity = ValidityPeriod::lasting(until + 1, closed.settings.certificate_s);
            replaced = Some((holder.clone(), until));
        } else if let Some(known) = tables.holder(&holder)?
            && known.key != key
            && known.not_after > now
            && !closed.is_revoked(&holder, known.issued, now)
        {
            let text = format!(
                "{role} `{}` has a certificate already; choose another name, or ask an operator for a new \
                 invitation or token for exactly this name",
                Identity::describe_subject(holder.role, &holder.name).1
            );
            return Err(ErrorCode::Name.status(text));
        }
        // A retry with the same key replaces a certificate that never arrived.
        if tables.holder(&holder)?.is_some_and(|known| known.key != key) {
            tables.keep_predecessor(&holder, now)?;
        }
        let certificate = closed.certify(tables, &holder, &request.request, validity)?;
        tables.put_token(&request.token_id, &token.enrolled(key, holder.name.clone()))?;
        let subject = format!("{} with token {}", describe(holder.role, &holder.name), request.token_id);
        tables.note(audit_note(peer, AuditAction::Enrolled, subject), Clock::unix_ms())?;
        Ok(Enrolment { certificate, replaced })
    }

    /// Issues a new certificate to a caller that the access layer has authenticated.
    pub(crate) fn renew(
        &self,
        peer: &RemotePeer,
        request: &v1::RenewRequest,
    ) -> Result<v1::Certificate, Status> {
        let closed = self.closed()?;
        let identity = peer.identity.as_ref().ok_or_else(|| refused("renewal requires a certificate"))?;
        let holder = CertificateSubject { role: identity.role, name: identity.name.clone() };
        if identity.member().is_some_and(|member| member.starts_with(PERSON)) {
            return Err(ErrorCode::Forbidden
                .status("a certificate from a sign-in cannot be renewed; run `starling login` again"));
        }
        if holder.role == Role::Coordinator && identity.member().is_none() {
            return Err(ErrorCode::Forbidden.status("a coordinator renews its own certificate"));
        }
        self.store.access().change(|tables| {
            // The caller may have been revoked or replaced while this call waited for the store.
            if tables.revoked_until(&holder)?.is_some_and(|until| identity.issued <= until) {
                return Err(refused(identity::IdentityError::Revoked(identity.to_string()).to_string()));
            }
            tables.keep_predecessor(&holder, Clock::wall_s())?;
            let validity = closed.validity(&holder, closed.settings.certificate_s)?;
            let certificate = closed.certify(tables, &holder, &request.request, validity)?;
            tables.note(audit_note(peer, AuditAction::Renewed, identity.to_string()), Clock::unix_ms())?;
            Ok(certificate)
        })
    }

    /// Lists the valid certificates of the CA, the coordinator, workers and relays. The list is empty without
    /// TLS. A worker with an expired certificate is left out, because it must enrol again.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateExpiry>, StoreError> {
        let Some(closed) = &self.closed else { return Ok(Vec::new()) };
        let authority =
            CertificateExpiry { role: "authority", name: String::new(), ends_s: closed.authority.until() };
        let now = Clock::wall_s();
        let counts = |holder: &CertificateSubject, record: &SubjectRecord| {
            matches!(holder.role, Role::Worker | Role::Relay)
                && record.not_after > now
                && !closed.is_revoked(holder, record.issued, now)
        };
        let holders =
            self.store.access().holders()?.into_iter().filter(|(holder, record)| counts(holder, record));
        let workers = holders.map(|(CertificateSubject { role, name }, record)| CertificateExpiry {
            role: role.label(),
            name,
            ends_s: record.not_after,
        });
        let own = closed.current.identity().map(CertificateExpiry::from);
        Ok(std::iter::once(authority).chain(own).chain(workers).collect())
    }
}

impl TlsState {
    /// Returns the issue time for a token or certificate, in seconds since 1970.
    ///
    /// # Errors
    /// Fails if the system clock has not been set yet. This is temporary, and callers retry.
    fn time(&self) -> Result<u64, Status> {
        let now = Clock::wall_s();
        if now >= self.authority.since() {
            return Ok(now);
        }
        let text = format!(
            "the coordinator's clock shows {}, before its certificate authority was made; set it",
            page::table::instant(now)
        );
        Err(ErrorCode::Limit.status(text))
    }

    /// Counts an attempt to enrol or to sign in, and refuses it if there were too many.
    pub(super) fn count_enrolment(&self, clock: Clock) -> Result<(), Status> {
        if lock(&self.enrolments).take(clock.now() / 1_000) {
            return Ok(());
        }
        let most = self.settings.enrolments_per_minute;
        Err(ErrorCode::Limit
            .status(format!("more than {most} enrolments a minute, `enrolments_per_minute`; try later")))
    }

    /// Returns the validity of a new certificate. It starts after any revocation, which would otherwise cover it.
    pub(super) fn validity(
        &self,
        holder: &CertificateSubject,
        lifetime_s: u64,
    ) -> Result<ValidityPeriod, Status> {
        let from = self.time()?.max(self.revoked_until(holder).map_or(0, |until| until + 1));
        Ok(ValidityPeriod::lasting(from, lifetime_s))
    }

    pub(super) fn certify(
        &self,
        tables: &mut AccessTables<'_>,
        holder: &CertificateSubject,
        request: &[u8],
        validity: ValidityPeriod,
    ) -> Result<v1::Certificate, Status> {
        let key = key_of(request)?;
        let certificate =
            sign_for_store(&self.authority, self.lineage.id, request, holder.role, &holder.name, validity)
                .map_err(|error| ErrorCode::State.status(error.to_string()))?;
        let Identity { serial, not_after, .. } = Identity::from_certificate(&certificate)
            .map_err(|error| ErrorCode::State.status(error.to_string()))?;
        tables.put_holder(holder, &SubjectRecord { key, serial, issued: validity.from, not_after })?;
        let authority = self.authority.certificate().to_vec();
        Ok(v1::Certificate { certificate: certificate.to_vec(), authority })
    }

    /// Returns whether a certificate issued at `issued` is revoked. This includes one that only appears newer
    /// than the revocation because the clock ran ahead when it was issued.
    pub(super) fn is_revoked(&self, holder: &CertificateSubject, issued: u64, now: u64) -> bool {
        self.revoked_until(holder)
            .is_some_and(|until| issued <= until || (until <= now && issued > now + MAX_CLOCK_SKEW_S))
    }
}

/// Returns the digest that identifies the key in a signing request.
pub(super) fn key_of(request: &[u8]) -> Result<String, Status> {
    if request.len() > limits::REQUEST_BYTES {
        let text = format!("a signing request of {} bytes, at most {}", request.len(), limits::REQUEST_BYTES);
        return Err(ErrorCode::Malformed.status(text));
    }
    let key =
        identity::request_key(request).map_err(|error| ErrorCode::Malformed.status(error.to_string()))?;
    Ok(blake3::hash(&key).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_limit_bucket_refills() {
        let mut bucket = EnrolmentLimiter::full(2);
        assert_eq!([0, 0, 0, 0].map(|now| bucket.take(now)), [true, true, false, false]);
        assert_eq!([29, 30, 30].map(|now| bucket.take(now)), [false, true, false]);
        assert_eq!([10_000, 10_000, 10_000].map(|now| bucket.take(now)), [true, true, false]);
    }
}
