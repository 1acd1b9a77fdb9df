//! Enforces the terms of a signature: its expiry, its single use and its initial weights.

use super::{
    STORE_FAILED,
    store::{ConsentStore, SignatureUse},
    verdict::{VerifiedSignature, check_signature},
};
use crate::{Config, policy::SitePolicy, site::unix_time};
use proto::{
    digest::Digest,
    names::RunId,
    signature::{SignatureTerms, SignedWeights},
    spec::RunSpec,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::{Mutex, PoisonError};

/// Offers and jobs are handled on different threads, which must not both find an id unused.
static USES: Mutex<()> = Mutex::new(());

/// A term that the site's owner requires of each signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RequiredTerm {
    /// The signature expires.
    Expiry,
    /// The signature is valid for one run.
    SingleUse,
    /// The signature names the initial weights. An analysis has none.
    Weights,
}

/// Rejects a signature that has expired or lacks a required term.
pub(super) fn check(policy: &SitePolicy, spec: &RunSpec, terms: &SignatureTerms) -> Result<(), String> {
    let command = if spec.pipeline().is_gossip() { "starling peer propose" } else { "starling run sign" };
    if let Some(expired) = terms.expired(unix_time()) {
        let expired = page::table::instant(expired);
        return Err(format!(
            "the signature expired at {expired} by this site's clock; renew it with `{command}`"
        ));
    }
    let flag = |term: &RequiredTerm| match term {
        RequiredTerm::Expiry => terms.expires.is_none().then_some("--valid TIME"),
        RequiredTerm::SingleUse => terms.id.is_none().then_some("--single-use"),
        RequiredTerm::Weights => {
            (terms.weights.is_none() && !spec.pipeline().is_analysis()).then_some("--sign-weights")
        }
    };
    let missing: Vec<&str> = policy.added_keys().signature_terms.iter().filter_map(flag).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(format!(
        "this site's `policy.signature_terms` requires a signature with `{}`; sign again with `{command}`",
        missing.join(" ")
    ))
}

/// Durably binds a single-use signature to `run`. Its training rounds must not go back either, because a coordinator
/// can give a second run the same id.
pub(super) fn record_use(
    config: &Config,
    signature: &VerifiedSignature,
    run: &RunId,
    round: Option<u64>,
) -> Result<(), String> {
    let Some(id) = signature.terms.id else { return Ok(()) };
    // With the key in the name, one submitter cannot use up the id of another.
    let name = Digest::hash(format!("{} {id}", signature.key).as_bytes());
    let failed = |error| {
        tracing::error!(%run, %error, "the run is refused");
        STORE_FAILED.to_owned()
    };
    let store = ConsentStore::new(&config.state_dir);
    let _one_at_a_time = USES.lock().unwrap_or_else(PoisonError::into_inner);
    let earlier = match (store.signature_use(name).map_err(failed)?, round) {
        (Some(used), _) if used.run != *run => format!("run {}", used.run),
        (Some(used), Some(round)) if round < used.round => format!("the rounds up to {}", used.round),
        (Some(used), _) if round <= Some(used.round) => return Ok(()),
        _ => {
            let used = SignatureUse { run: run.clone(), round: round.unwrap_or(0) };
            return store.save_signature_use(name, &used).map_err(failed);
        }
    };
    Err(format!(
        "the single-use signature was already used for {earlier}; ask the submitter to sign this run again"
    ))
}

/// Verifies the signature of a run's latest offer, if the site lists its submitters.
fn stored_signature(
    config: &Config,
    run: &RunId,
    spec: &RunSpec,
) -> Result<Option<VerifiedSignature>, String> {
    let Some(policy) = config.policy.as_ref().filter(|policy| !policy.submitters.is_empty()) else {
        return Ok(None);
    };
    let signature = ConsentStore::new(&config.state_dir).request(run).and_then(|request| request.signature);
    check_signature(policy, spec, signature.as_ref())
}

/// Records that a coordinator has assigned a training round, and refuses a replay of a single-use signature.
pub(crate) fn record_round(config: &Config, run: &RunId, spec: &RunSpec, round: u64) -> Result<(), String> {
    stored_signature(config, run, spec)?
        .map_or(Ok(()), |signature| record_use(config, &signature, run, Some(round)))
}

/// Returns the initial weights that a run's signature names.
pub(crate) fn signed_weights(
    config: &Config,
    run: &RunId,
    spec: &RunSpec,
) -> Result<Option<SignedWeights>, String> {
    Ok(stored_signature(config, run, spec)?.and_then(|signature| signature.terms.weights))
}

/// Returns the refusal of initial weights that differ from the signed ones.
pub(crate) fn other_weights(signed: SignedWeights) -> String {
    let expected = match signed {
        SignedWeights::Digest(digest) => format!("the weights {digest}"),
        _ => "the weights that follow from `seed`".to_owned(),
    };
    format!(
        "the submitter signed {expected}, but the run starts from others; sign it with its own `--weights`"
    )
}
