//! Enforces the terms of a signature: its expiry, its single use and its initial weights.

use super::{
    STORE_FAILED,
    store::{ConsentStore, SignatureUse, StoreError},
    verdict::{VerifiedSignature, check_signature},
    verdict::{refusal, signature_needed},
};
use crate::{
    Config,
    admission::JobKind,
    config::policy::{RequiredTerm, SitePolicy},
    unix_time,
};
use causes::PublicMessage;
use platform::sync::lock;
use proto::{
    digest::Digest,
    signature::{SignatureTerms, SignedWeights},
};
use spec::{RunSpec, names::RunId};
use std::sync::Mutex;

/// Offers and jobs are handled on different threads, which must not both find an id unused.
static USES: Mutex<()> = Mutex::new(());

const ENDED_RUN: &str = "a run that has ended";

/// Rejects a signature that has expired or lacks a required term.
pub(crate) fn check(policy: &SitePolicy, spec: &RunSpec, terms: &SignatureTerms) -> Result<(), String> {
    let command = if spec.pipeline().has_peers() { "starling peer propose" } else { "starling run sign" };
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
    let missing: Vec<&str> = policy.signature_terms.iter().filter_map(flag).collect();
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
) -> Result<(), PublicMessage> {
    let Some(name) = use_name(signature) else { return Ok(()) };
    let failed = |error| store_failure(run, &error);
    let store = ConsentStore::new(&config.state_dir);
    let _one_at_a_time = lock(&USES);
    let earlier = match (store.signature_use(name).map_err(failed)?, round) {
        (Some(used), _) if used.run != *run => format!("run {}", used.run),
        (Some(used), Some(_)) if used.has_ended => ENDED_RUN.to_owned(),
        (Some(used), Some(round)) if round < used.round => format!("the rounds up to {}", used.round),
        (Some(used), _) if round <= Some(used.round) => return Ok(()),
        _ => {
            let used = SignatureUse { run: run.clone(), round: round.unwrap_or(0), has_ended: false };
            return store.save_signature_use(name, &used).map_err(failed);
        }
    };
    Err(already_used(&earlier))
}

/// Names the record of a single-use signature. With the key in the name, one submitter cannot use up the id of another.
fn use_name(signature: &VerifiedSignature) -> Option<Digest> {
    signature.terms.id.map(|id| Digest::hash(format!("{} {id}", signature.key).as_bytes()))
}

fn already_used(earlier: &str) -> PublicMessage {
    signature_needed(format!(
        "the single-use signature was already used for {earlier}; ask the submitter to sign this run again, and to resume it if it has failed"
    ))
}

fn store_failure(run: &RunId, error: &StoreError) -> PublicMessage {
    tracing::error!(%run, %error, "the run is refused");
    refusal(STORE_FAILED)
}

/// Uses up the single-use signatures of runs that have finished, or were cancelled or deleted.
pub fn record_end(config: &Config, runs: &[String]) {
    let _one_at_a_time = lock(&USES);
    if let Err(error) = ConsentStore::new(&config.state_dir).end_signature_uses(runs) {
        tracing::error!(%error, "cannot record the end of a run, so its single-use signature stays valid for it");
    }
}

/// Verifies the signature of a run's latest offer, if the site lists its submitters.
fn stored_signature(
    config: &Config,
    run: &RunId,
    spec: &RunSpec,
) -> Result<Option<VerifiedSignature>, PublicMessage> {
    let policy = &config.policy;
    if policy.submitters.is_empty() {
        return Ok(None);
    }
    let signature = ConsentStore::new(&config.state_dir).request(run).and_then(|request| request.signature);
    check_signature(policy, spec, signature.as_ref())
}

/// Records a coordinator's job. Refuses a replay of a single-use signature, and a run that started from other weights
/// than the signed ones.
pub(crate) fn record_job(
    config: &Config,
    run: &RunId,
    spec: &RunSpec,
    round: u64,
    kind: JobKind,
) -> Result<(), PublicMessage> {
    let Some(signature) = stored_signature(config, run, spec)? else { return Ok(()) };
    let store = ConsentStore::new(&config.state_dir);
    let failed = |error| store_failure(run, &error);
    let still_applies =
        |earlier: &SignedWeights| signature.terms.weights.is_none_or(|signed| signed == *earlier);
    if let Some(signed) = store.weight_mismatches(run).map_err(failed)?.into_iter().find(still_applies) {
        return Err(other_weights(signed));
    }
    if kind == JobKind::Training {
        return record_use(config, &signature, run, Some(round));
    }
    let Some(name) = use_name(&signature) else { return Ok(()) };
    // The evaluation of the last training round can follow the end.
    let may_trail = kind == JobKind::Evaluation && !spec.pipeline().is_evaluation();
    match store.signature_use(name).map_err(failed)? {
        Some(used) if used.has_ended && !(may_trail && round >= used.round) => Err(already_used(ENDED_RUN)),
        _ => Ok(()),
    }
}

/// Records that a run did not start from the `signed` weights, which later rounds do not show. Returns the refusal.
pub(crate) fn record_weight_mismatch(config: &Config, run: &RunId, signed: SignedWeights) -> PublicMessage {
    if let Err(error) = ConsentStore::new(&config.state_dir).add_weight_mismatch(run, signed) {
        tracing::error!(%run, %error, "cannot record that the run starts from unsigned weights; use `starling worker refuse`");
    }
    other_weights(signed)
}

/// Returns the initial weights that a run's signature names.
pub fn signed_weights(
    config: &Config,
    run: &RunId,
    spec: &RunSpec,
) -> Result<Option<SignedWeights>, PublicMessage> {
    Ok(stored_signature(config, run, spec)?.and_then(|signature| signature.terms.weights))
}

/// Returns the refusal of initial weights that differ from the signed ones.
pub fn other_weights(signed: SignedWeights) -> PublicMessage {
    let expected = match signed {
        // This digest also covers names and shapes, so it would not match the one that `run export` prints.
        SignedWeights::Digest(_) => "the weights of a file",
        _ => "the weights that follow from `seed`",
    };
    signature_needed(format!(
        "the submitter signed {expected}, but the run starts from others; sign it with its own `--weights`"
    ))
}
