//! Consent rules, as pure functions of the policy, the run and the owner's decision.

use super::store::ConsentDecision;
use crate::config::policy::SitePolicy;
use causes::{Code, PublicMessage};
use identity::SubmitterKey;
use proto::{approval::covers, limits::SIGNED_SPEC_BYTES, signature::SignatureTerms, v1::RunSignature};
use spec::RunSpec;
use std::fmt::Display;

/// Whether the site takes part in a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsentVerdict {
    /// The site takes part. `submitter` is the listed key that signed the run.
    Accepted { submitter: Option<SubmitterKey> },
    /// The owner has to decide.
    Pending,
    /// The site does not take part. The reason is sent to the coordinator.
    Refused(PublicMessage),
}

/// Returns a refusal that has no more specific code.
pub(super) fn refusal(text: impl Display) -> PublicMessage {
    PublicMessage::new(Code::PolicyRefused, text)
}

/// Returns a refusal that a new signature would lift.
pub(super) fn signature_needed(text: impl Display) -> PublicMessage {
    PublicMessage::new(Code::SignatureNeeded, text)
}

/// The key and the terms of a valid signature.
#[derive(Debug, Clone, Copy)]
pub(super) struct VerifiedSignature {
    pub(super) key: SubmitterKey,
    pub(super) terms: SignatureTerms,
}

/// Verifies a signature of `spec`, or of the run file from which `spec` was completed.
pub(super) fn verify(spec: &RunSpec, signature: &RunSignature) -> Option<VerifiedSignature> {
    let key: SubmitterKey =
        signature.key.parse().ok().filter(|_| signature.spec.len() <= SIGNED_SPEC_BYTES)?;
    let terms = SignatureTerms::verify(signature, |text, bytes| key.verifies(text, bytes))?;
    covers(&RunSpec::from_json(&signature.spec).ok()?, spec).then_some(VerifiedSignature { key, terms })
}

pub(super) fn is_listed(policy: &SitePolicy, key: SubmitterKey) -> bool {
    policy.submitters.iter().any(|listed| listed.parse() == Ok(key))
}

/// Applies `policy.submitters` and `policy.signature_terms`, and returns the signature of a listed key.
pub(super) fn check_signature(
    policy: &SitePolicy,
    spec: &RunSpec,
    signature: Option<&RunSignature>,
) -> Result<Option<VerifiedSignature>, PublicMessage> {
    if policy.submitters.is_empty() {
        return Ok(None);
    }
    let Some(signature) = signature else {
        if spec.pipeline().has_peers() {
            return Err(signature_needed(
                "this site takes part only in signed runs; use `starling peer propose --signing-key`",
            ));
        }
        return Err(signature_needed(
            "this site takes part only in signed runs and has received no signature; use `starling run submit \
                    --signing-key` or `starling run sign`",
        ));
    };
    match verify(spec, signature) {
        Some(signed) if is_listed(policy, signed.key) => {
            crate::config::policy::projects::check_submitter(policy, spec, &signed.key.to_string())
                .map_err(signature_needed)?;
            super::terms::check(policy, spec, &signed.terms).map(|()| Some(signed)).map_err(signature_needed)
        }
        Some(VerifiedSignature { key, .. }) => Err(signature_needed(format!(
            "the run is signed by {key}, which this site's owner has not listed under `policy.submitters`"
        ))),
        None => Err(signature_needed(
            "the signature is not valid for the run's current settings; sign them with `starling run sign`",
        )),
    }
}

/// Applies the owner's decision to a run that has passed the signature check.
pub(super) fn decide(
    needs_approval: bool,
    spec: &RunSpec,
    signed: Option<VerifiedSignature>,
    decision: Option<&ConsentDecision>,
) -> ConsentVerdict {
    // Where runs need no approval, a changed run must not escape its refusal.
    let applies =
        |decision: &&ConsentDecision| !needs_approval || covers(&decision.request.spec.parsed, spec);
    match decision.filter(applies) {
        Some(decision) if !decision.is_approved => ConsentVerdict::Refused(owners_refusal(decision)),
        None if needs_approval => ConsentVerdict::Pending,
        _ => ConsentVerdict::Accepted { submitter: signed.map(|signed| signed.key) },
    }
}

/// Returns the message for a run that the owner has refused, with the owner's reason.
pub(super) fn owners_refusal(decision: &ConsentDecision) -> PublicMessage {
    let reason = decision.records.last().and_then(|record| record.reason.as_ref());
    let reason = reason.map_or_default(|reason| format!(": {reason}"));
    refusal(format!("this site's owner has refused the run{reason}"))
}
