//! The site owner's consent to runs. `policy.submitters` requires a signature, and `policy.runs = "approved"`
//! requires the owner's approval.
//!
//! [`check`] enforces both for every job, whether or not the coordinator sent an offer. The submodules are:
//!
//! * `verdict`: the consent rules.
//! * `terms`: a signature's expiry, single use and initial weights.
//! * `store`: requests and decisions in the state directory.
//! * `claims`: a run's purpose, submitter and other sites.
//! * `offers`: answers to the coordinator.
//! * `review`: the owner's commands.
//! * `summary`: a description of a run for the owner.

mod claims;
mod offers;
mod review;
mod review_details;
mod store;
mod study;
mod summary;
mod terms;
#[cfg(test)]
mod tests;
mod verdict;

pub use claims::record_claims;
pub use offers::{ConsentEvent, ConsentWork, RunOffers};
pub use review::refuse_with_reason;
pub use review::{ConsentReview, ReviewError, ReviewState, Submitter, approve, list, refuse};
pub use store::{DecisionRecord, StoreError};
pub use summary::RunSummary;
pub use terms::{other_weights, record_end, signed_weights};
pub(crate) use terms::{record_job, record_weight_mismatch};
pub use verdict::ConsentVerdict;

use crate::{
    Config, code,
    config::policy::{AllowedRuns, code::CodePolicy},
};
use causes::{Code, Message, PublicMessage};
use proto::{approval::covers, v1::RunSignature};
use spec::{RunSpec, names::RunId};
use store::{ConsentRequest, ConsentStore};
use verdict::decide;

/// Sent instead of a [`StoreError`], which names paths of the site.
const STORE_FAILED: &str = "this worker cannot read or write its owner's approvals; its log has the details";

/// Returns whether the owner requires approval or a signature for any run.
pub fn is_required(config: &Config) -> bool {
    config.policy.runs == AllowedRuns::Approved
        || !config.policy.submitters.is_empty()
        || CodePolicy::from_config(config).is_some()
}

/// Returns the id, the run file and the arrival time of each run that the owner has approved, newest first.
pub(crate) fn approved_runs(config: &Config) -> Result<Vec<(String, RunSpec, u64)>, StoreError> {
    let store = ConsentStore::new(&config.state_dir);
    let (mut decisions, versions) = (store.decisions()?, store.decision_versions()?);
    decisions.retain(|decision| decision.is_approved);
    decisions.sort_by_key(|decision| std::cmp::Reverse(versions.get(&decision.request.run).copied()));
    let requests = decisions.into_iter().map(|decision| decision.request);
    Ok(requests.map(|request| (request.run.to_string(), request.spec.parsed, request.received)).collect())
}

/// Returns the digests of the code that is offered or approved.
pub(crate) fn referenced_code(config: &Config) -> Result<Vec<String>, StoreError> {
    let offered =
        ConsentStore::new(&config.state_dir).requests()?.into_iter().map(|request| request.spec.parsed);
    let specs = offered.chain(approved_runs(config)?.into_iter().map(|(_, spec, _)| spec));
    Ok(specs.filter_map(|spec| spec::code::digest(&spec).map(str::to_owned)).collect())
}

/// Returns whether a run waits until the owner approves it, either for itself or for its code.
fn needs_approval(config: &Config, spec: &RunSpec) -> bool {
    config.policy.runs == AllowedRuns::Approved || code::needs_review(config, spec)
}

/// Decides whether the owner consents to a job of a run, and returns the listed key that has signed the run, if any.
///
/// A run that needs a decision is stored for `starling worker pending`. This blocks on the state directory and opens
/// no other file.
///
/// # Errors
/// The refusal to send to the coordinator.
pub(crate) fn check_job(
    config: &Config,
    run: &RunId,
    spec: &RunSpec,
) -> Result<Option<String>, PublicMessage> {
    if !is_required(config) {
        return Ok(None);
    }
    let stored = ConsentStore::new(&config.state_dir).request(run);
    let signature = stored.and_then(|request| request.signature);
    match decide_and_store(config, run, spec, signature, RequestOrigin::Job) {
        ConsentVerdict::Accepted { submitter } => Ok(submitter.map(|key| key.to_string())),
        ConsentVerdict::Pending => Err(Message::new(Code::ApprovalPending).public("run", run).into_public()),
        ConsentVerdict::Refused(reason) => Err(reason),
    }
}

/// Decides on a run that a peer could take part in, and stores it for the owner's review.
pub fn offer_to_peer(
    config: &Config,
    run: &RunId,
    spec: &RunSpec,
    signature: Option<RunSignature>,
) -> ConsentVerdict {
    if let Err(refusal) = crate::admission::check_run_on(spec::plan::Target::Peer, config, spec) {
        return ConsentVerdict::Refused(refusal.message());
    }
    if is_required(config) {
        return decide_and_store(config, run, spec, signature, RequestOrigin::Offer);
    }
    let accepted = ConsentVerdict::Accepted { submitter: None };
    let stored = store_request(
        &ConsentStore::unreviewed(&config.state_dir),
        ConsentRequest::new(run, spec, signature, true),
        &accepted,
    );
    match stored.and_then(|()| ConsentStore::new(&config.state_dir).decision(run)) {
        Ok(Some(decision)) if !decision.is_approved => {
            ConsentVerdict::Refused(verdict::owners_refusal(&decision))
        }
        Ok(_) => accepted,
        Err(error) => {
            tracing::error!(%run, %error, "the run is refused");
            ConsentVerdict::Refused(verdict::refusal(STORE_FAILED))
        }
    }
}

/// Decides on a check of a run file. The owner is asked only if `asks_owner`, because most checks are of drafts.
pub(crate) fn for_check(
    config: &Config,
    id: &RunId,
    spec: &RunSpec,
    signature: Option<RunSignature>,
    asks_owner: bool,
) -> ConsentVerdict {
    if !is_required(config) {
        return ConsentVerdict::Accepted { submitter: None };
    }
    decide_and_store(
        config,
        id,
        spec,
        signature,
        if asks_owner { RequestOrigin::Job } else { RequestOrigin::Check },
    )
}

/// Removes the request of a run that is no longer on offer. The owner's decision stays.
pub fn withdraw_offer(config: &Config, run: &RunId) {
    if let Err(error) = ConsentStore::new(&config.state_dir).remove_request(run) {
        tracing::warn!(%run, %error, "a request cannot be removed");
    }
}

/// The message in which a worker learns of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestOrigin {
    Offer,
    Job,
    /// A check that does not ask for approval.
    Check,
}

/// Decides on a run, and stores the request unless its signature rules it out.
fn decide_and_store(
    config: &Config,
    run: &RunId,
    spec: &RunSpec,
    signature: Option<RunSignature>,
    origin: RequestOrigin,
) -> ConsentVerdict {
    let policy = &config.policy;
    let submitter = match verdict::check_signature(policy, spec, signature.as_ref()) {
        Ok(submitter) => submitter,
        Err(reason) => return ConsentVerdict::Refused(reason),
    };
    if let Some(Err(reason)) = submitter.map(|signed| terms::record_use(config, &signed, run, None)) {
        return ConsentVerdict::Refused(reason);
    }
    let store = ConsentStore::new(&config.state_dir);
    let decided = store.decision(run).and_then(|decision| {
        let verdict = decide(needs_approval(config, spec), spec, submitter, decision.as_ref());
        if origin == RequestOrigin::Offer
            || (origin == RequestOrigin::Job && verdict == ConsentVerdict::Pending)
        {
            store_request(
                &store,
                ConsentRequest::new(run, spec, signature, origin == RequestOrigin::Offer),
                &verdict,
            )?;
        }
        Ok(verdict)
    });
    decided.unwrap_or_else(|error| {
        tracing::error!(%run, %error, "the run is refused");
        ConsentVerdict::Refused(verdict::refusal(STORE_FAILED))
    })
}

/// Stores a request. If the coordinator has only filled in derived settings, the request keeps its id,
/// because the owner may be reviewing it.
fn store_request(
    store: &ConsentStore,
    new: ConsentRequest,
    verdict: &ConsentVerdict,
) -> Result<(), StoreError> {
    let Some(old) = store.request(&new.run).filter(|old| covers(&old.spec.parsed, &new.spec.parsed)) else {
        store.save_request(&new)?;
        if *verdict == ConsentVerdict::Pending {
            tracing::warn!(run = %new.run, "a run waits for your approval: see `starling worker pending`");
        }
        return Ok(());
    };
    let is_offered = old.is_offered || new.is_offered;
    if old.signature == new.signature && old.is_offered == is_offered {
        return Ok(());
    }
    store.save_request(&ConsentRequest { signature: new.signature, is_offered, ..old })
}
