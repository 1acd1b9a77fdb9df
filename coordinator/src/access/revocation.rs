//! Revokes and restores names, and lists each holder with its present state.
//!
//! A revocation invalidates the certificates issued so far. It also blocks the name, which stops the holders that need
//! no certificate from this coordinator: sites behind a relay, and people of the identity provider.

use super::{
    AccessControl, audit_note, caller_name,
    enrol::{describe, name_from, subject_from, subject_to_proto},
    transport::RemotePeer,
};
use crate::{
    Clock,
    projects::{GROUP, member_key},
    store::{CertificateSubject, StoreError, SubjectRecord, audit::AuditAction},
};
use identity::{Identity, Role};
use proto::v1::{self, ErrorCode, IdentityList, IdentitySummary, RevokeIdentityRequest};
use spec::nearest::suggestion;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::PoisonError,
};
use tonic::Status;

/// Returns whether a name was revoked at `until`, and has been neither enrolled nor restored since.
pub(super) fn is_blocked(until: Option<u64>, newest: Option<&SubjectRecord>) -> bool {
    until.is_some_and(|until| newest.is_none_or(|record| record.issued <= until))
}

/// Returns whether a name is blocked. It reads the store only for a name that was ever revoked.
pub(super) fn is_name_blocked(
    access: &AccessControl,
    holder: &CertificateSubject,
) -> Result<bool, StoreError> {
    let Some(until) = access.closed.as_ref().and_then(|closed| closed.revoked_until(holder)) else {
        return Ok(false);
    };
    Ok(is_blocked(Some(until), access.store.access().newest_certificate(holder)?.as_ref()))
}

/// Returns whether a run's submitter, named as in the audit log, is blocked.
pub(crate) fn is_submitter_blocked(access: &AccessControl, submitter: &str) -> bool {
    let Some(closed) = &access.closed else { return false };
    let revoked = closed.revoked.read().unwrap_or_else(PoisonError::into_inner);
    let holder = revoked.keys().find(|holder| describe(holder.role, &holder.name) == submitter).cloned();
    drop(revoked);
    holder.is_some_and(|holder| is_name_blocked(access, &holder).unwrap_or(true))
}

/// Returns the name of a listed holder in the audit log.
pub(crate) fn audit_name(holder: &IdentitySummary) -> Result<String, Status> {
    let subject = subject_from(holder.role(), &holder.name)?;
    Ok(describe(subject.role, &subject.name))
}

/// Refuses a revoked site that a relay speaks for. Other callers are checked by their own certificates.
pub(crate) fn check_not_revoked(
    access: &AccessControl,
    peer: &RemotePeer,
    worker: &str,
) -> Result<(), (ErrorCode, String)> {
    let is_relayed = peer.identity.as_ref().is_some_and(|identity| identity.role == Role::Relay);
    let holder = CertificateSubject { role: Role::Worker, name: worker.to_owned() };
    if is_relayed
        && is_name_blocked(access, &holder).map_err(|error| (ErrorCode::Store, error.to_string()))?
    {
        let why = format!("worker `{worker}` was revoked at the coordinator; ask an operator to restore it");
        return Err((ErrorCode::Forbidden, why));
    }
    Ok(())
}

fn member(name: &str) -> CertificateSubject {
    let (role, name) = Identity::member_subject(name);
    CertificateSubject { role, name }
}

/// Returns the people whom the identity provider gives this name or email address.
fn people_called(access: &AccessControl, name: &str) -> Vec<String> {
    let people = access.store.projects.people.read();
    people.iter().filter(|(_, person)| person.is_called(name)).map(|(id, _)| id.clone()).collect()
}

/// Returns every holder that has a certificate, has signed in, is listed in a project or has an unused token.
fn known_holders(access: &AccessControl, sites: &[String]) -> Result<BTreeSet<CertificateSubject>, Status> {
    let (store, registry) = (access.store.access(), &access.store.projects);
    let mut known: BTreeSet<_> = store.holders()?.into_keys().collect();
    let used = access.used_certificates()?.into_values();
    known.extend(used.map(|Identity { role, name, .. }| CertificateSubject { role, name }));
    let tokens = store.tokens()?.into_values();
    known.extend(tokens.filter_map(|token| Some(CertificateSubject { role: token.role, name: token.name? })));
    known.extend(registry.people.read().keys().map(|id| member(id)));
    for project in registry.projects.read().values() {
        known.extend(project.members.keys().filter(|name| !name.starts_with(GROUP)).map(|name| member(name)));
    }
    known.extend(sites.iter().map(|name| CertificateSubject { role: Role::Worker, name: name.clone() }));
    Ok(known)
}

/// Suggests the holder that a request probably meant, in the words of the command.
fn suggest<'a>(
    access: &AccessControl,
    request: &RevokeIdentityRequest,
    known: impl Iterator<Item = &'a CertificateSubject>,
) -> String {
    let mut names = BTreeMap::new();
    for holder in known {
        let (role, name) = Identity::describe_subject(holder.role, &holder.name);
        let person = access.store.projects.people.get(name);
        let others = person.iter().flat_map(|person| [person.name.clone(), person.email.clone()]);
        for name in others.chain([name.to_owned()]).filter(|name| !name.is_empty()) {
            names.insert(name, role);
        }
    }
    // Allowed text match: the prefix of a member's name.
    let given = request.name.strip_prefix("subject:").unwrap_or(&request.name);
    match names.get(given) {
        Some(role) => format!(" (did you mean `{role} {}`?)", given.escape_debug()),
        None => suggestion(given, names.keys().map(String::as_str)),
    }
}

/// Finds the holder that a request names. A person can also be named as `identity list` shows them.
fn resolve(
    access: &AccessControl,
    request: &RevokeIdentityRequest,
    known: &BTreeSet<CertificateSubject>,
) -> Result<CertificateSubject, Status> {
    let name = &request.name;
    if request.role() != v1::Role::Member || name.starts_with(GROUP) {
        return subject_from(request.role(), &name_from(name)?);
    }
    let exact = member_key(name, access.sign_in.issuer()).map(|(key, _)| member(&key));
    // A project may list a name that no certificate has, by mistake for the person.
    let has_certificate =
        |holder| access.store.access().newest_certificate(holder).is_ok_and(|own| own.is_some());
    let people =
        if exact.as_ref().is_ok_and(has_certificate) { Vec::new() } else { people_called(access, name) };
    match &people[..] {
        [only] => Ok(member(only)),
        [] => exact.map_err(|why| ErrorCode::Malformed.status(why + &suggest(access, request, known.iter()))),
        several => Err(ErrorCode::Malformed.status(format!(
            "{} people are called `{}`; name each one that you mean: {}",
            several.len(),
            name.escape_debug(),
            several.join(", ")
        ))),
    }
}

/// Revokes all certificates of a subject, blocks its name and closes its connections. `sites` are the known workers.
pub(crate) fn revoke(
    access: &AccessControl,
    peer: &RemotePeer,
    request: &RevokeIdentityRequest,
    sites: &[String],
) -> Result<IdentitySummary, Status> {
    let closed = access.closed()?;
    let known = known_holders(access, sites)?;
    let holder = resolve(access, request, &known)?;
    let (until, voided_tokens) = access.store.access().change::<_, Status>(|tables| {
        // If the clock is behind, the current time may precede the last issue time.
        let issued = tables.holder(&holder)?.map_or(0, |record| record.issued);
        let until = Clock::wall_s().max(issued);
        let voided = tables.revoke(&holder, until)?;
        let note = audit_note(peer, AuditAction::Revoked, describe(holder.role, &holder.name));
        tables.note(note, Clock::unix_ms())?;
        Ok((until, voided))
    })?;
    closed.set_revoked(&holder, until);
    let cut = access.connections.close_all(&holder);
    let (role, name) = Identity::describe_subject(holder.role, &holder.name);
    tracing::warn!(role, name, cut, voided_tokens, by = caller_name(peer), "revoked");
    let record = access.store.access().newest_certificate(&holder)?;
    let mut revoked =
        IdentitySummary { revoked: until, connections: cut as u32, ..row(access, &holder, record.as_ref()) };
    if !known.contains(&holder) {
        // A certificate from `starling ca operator` is unknown until its first use, so the name is blocked anyway.
        let near = suggest(access, request, known.iter());
        revoked.warnings.push(format!(
            "no {role} `{}` is known here, so no one has lost access{near}; the name is now blocked",
            request.name.escape_debug()
        ));
    }
    if known.contains(&holder) {
        revoked.warnings.extend(other_roles(access, &holder)?);
    }
    let mut namesakes =
        people_called(access, if revoked.display_name.is_empty() { name } else { &revoked.display_name });
    namesakes.retain(|id| id != name && !is_name_blocked(access, &member(id)).unwrap_or(false));
    if !namesakes.is_empty() && request.role() == v1::Role::Member {
        revoked.warnings.push(format!(
            "these people have the same name, and keep their access: {}",
            namesakes.join(", ")
        ));
    }
    Ok(revoked)
}

/// Describes the holders that have the same name in another role, and a certificate that still works.
fn other_roles(access: &AccessControl, revoked: &CertificateSubject) -> Result<Vec<String>, Status> {
    let (own_role, own_name) = Identity::describe_subject(revoked.role, &revoked.name);
    let mut holders: BTreeSet<_> = access.store.access().holders()?.into_keys().collect();
    holders.extend(
        access
            .used_certificates()?
            .into_values()
            .map(|Identity { role, name, .. }| CertificateSubject { role, name }),
    );
    let describe = |holder: &CertificateSubject| {
        let (role, name) = Identity::describe_subject(holder.role, &holder.name);
        (name == own_name && role != own_role && !is_name_blocked(access, holder).unwrap_or(false)).then(
            || {
                format!(
                    "{role} {name} keeps its access; end it with `starling identity revoke {role} {name}`"
                )
            },
        )
    };
    Ok(holders.iter().filter_map(describe).collect())
}

/// Lifts the block on a name. Its revoked certificates stay invalid.
pub(crate) fn restore(
    access: &AccessControl,
    peer: &RemotePeer,
    request: &RevokeIdentityRequest,
) -> Result<IdentitySummary, Status> {
    let closed = access.closed()?;
    let mut blocked: BTreeSet<_> = access.store.access().revoked()?.into_keys().collect();
    blocked.retain(|holder| is_name_blocked(access, holder).unwrap_or(true));
    let holder = resolve(access, request, &blocked)?;
    let subject = describe(holder.role, &holder.name);
    let until = closed.revoked_until(&holder).filter(|_| blocked.contains(&holder)).ok_or_else(|| {
        ErrorCode::NotFound
            .status(format!("{subject} is not revoked{}", suggest(access, request, blocked.iter())))
    })?;
    access.store.access().change::<_, Status>(|tables| {
        tables.keep_predecessor(&holder, Clock::wall_s())?;
        tables.lift_revocation(&holder, until)?;
        let note = audit_note(peer, AuditAction::Released, subject).with_outcome("ok; revocation lifted");
        Ok(tables.note(note, Clock::unix_ms())?)
    })?;
    Ok(row(access, &holder, None))
}

/// Describes a holder that is not revoked.
fn row(
    access: &AccessControl,
    holder: &CertificateSubject,
    record: Option<&SubjectRecord>,
) -> IdentitySummary {
    let (role, name) = subject_to_proto(holder.role, &holder.name);
    IdentitySummary {
        role,
        display_name: access.store.projects.people.get(&name).map_or_default(|person| person.name.clone()),
        name,
        serial: record.map_or_default(|record| record.serial.to_string()),
        not_after: record.map_or(0, |record| record.not_after),
        is_blocked: is_name_blocked(access, holder).unwrap_or(true),
        connections: u32::try_from(access.connections.count_for(holder)).unwrap_or(u32::MAX),
        ..IdentitySummary::default()
    }
}

/// Lists the newest certificate of each enrolled subject, all others that were used, the people who have signed in, the
/// blocked names and the unused tokens.
pub(crate) fn identities(access: &AccessControl) -> Result<IdentityList, Status> {
    let (closed, now) = (access.closed()?, Clock::wall_s());
    let holders = access.store.access().holders()?;
    let revoked = |holder: &CertificateSubject, issued| {
        closed.revoked_until(holder).filter(|_| closed.is_revoked(holder, issued, now)).unwrap_or(0)
    };
    let (mut identities, mut used) = (Vec::new(), access.used_certificates()?);
    let mut without_row: BTreeSet<_> = access.store.access().revoked()?.into_keys().collect();
    without_row.retain(|holder| is_blocked(closed.revoked_until(holder), holders.get(holder)));
    for (holder, record) in holders.iter().filter(|(_, record)| record.has_certificate()) {
        used.remove(&record.serial);
        without_row.remove(holder);
        identities.push(IdentitySummary {
            revoked: revoked(holder, record.issued),
            ..row(access, holder, Some(record))
        });
    }
    let mut used: Vec<Identity> = used.into_values().collect();
    used.sort_by_key(|identity| (identity.role, identity.name.clone(), identity.issued));
    for Identity { role, name, serial, issued, not_after } in used {
        let holder = CertificateSubject { role, name };
        let revoked = revoked(&holder, issued);
        identities.push(IdentitySummary {
            serial: serial.0,
            not_after,
            revoked,
            ..row(access, &holder, None)
        });
        without_row.remove(&holder);
    }
    // A person who uses only a browser has no certificate.
    let people: Vec<_> = access.store.projects.people.read().keys().map(|id| member(id)).collect();
    let needs_row =
        |holder: &CertificateSubject| holders.get(holder).is_none_or(|record| !record.has_certificate());
    without_row.extend(people.into_iter().filter(needs_row));
    for holder in &without_row {
        let revoked = revoked(holder, holders.get(holder).map_or(0, |record| record.issued));
        identities.push(IdentitySummary { revoked, ..row(access, holder, None) });
    }
    let tokens = access.store.access().tokens()?.into_iter();
    let tokens = tokens.filter(|(_, token)| token.left() > 0 && token.expires >= now).map(|(id, token)| {
        let (role, name) = subject_to_proto(token.role, token.name.as_deref().unwrap_or_default());
        v1::TokenSummary {
            id,
            role,
            uses: token.left(),
            name,
            expires: token.expires,
            creator: token.creator,
        }
    });
    Ok(IdentityList { identities, tokens: tokens.collect(), next: String::new() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, TlsConfig, store::Store};
    use identity::{CertificateAuthority, SerialNumberHex, ValidityPeriod};
    use std::sync::Arc;

    #[test]
    fn a_revocation_takes_effect_even_if_the_clock_is_behind() {
        let folder = tempfile::tempdir().unwrap();
        let (now, file) = (Clock::wall_s(), folder.path().join("authority.pem"));
        CertificateAuthority::create("test", ValidityPeriod::lasting(now, 9_000))
            .unwrap()
            .save(&file)
            .unwrap();
        let store = Arc::new(Store::open(&folder.path().join("data")).unwrap());
        let config = Config { tls: Some(TlsConfig::new(file)), ..Config::default() };
        let access = AccessControl::open(&config, Arc::clone(&store), Clock::new()).unwrap();
        let holder = CertificateSubject { role: Role::Worker, name: "w".into() };
        let issued = now + 1_000;
        let serial = SerialNumberHex("01".into());
        let record = SubjectRecord { key: "k".into(), serial, issued, not_after: issued + 500 };
        store.access().change::<_, StoreError>(|tables| tables.put_holder(&holder, &record)).unwrap();

        let peer = RemotePeer::new(([127, 0, 0, 1], 1).into(), None);
        let request = v1::RevokeIdentityRequest { role: v1::Role::Worker.into(), name: "w".into() };
        revoke(&access, &peer, &request, &[]).unwrap();
        let closed = access.closed().unwrap();
        let is_revoked = |issued| closed.is_revoked(&holder, issued, now + 1_100);
        assert_eq!([issued, issued + 1].map(is_revoked), [true, false]);
        assert_eq!(store.access().revoked().unwrap()[&holder], issued, "after a restart, too");
    }
}
