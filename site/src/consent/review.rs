//! The site owner's side of consent: listing requests, approving and refusing. These work on the state directory alone,
//! whether or not the worker is running.

use super::{
    is_required,
    store::{ConsentDecision, ConsentRequest, ConsentStore, DecisionRecord, StoreError},
    verdict::{ConsentVerdict, check_signature, decide, is_listed, verify},
};
use crate::{Config, config::policy::SitePolicy};
use platform::access::account;
use proto::approval::covers;
use serde::Serialize;
use spec::{RunSpec, names::RunId};
use std::path::PathBuf;

/// A request to join a run, as shown to the site owner.
#[derive(Debug, Clone, PartialEq)]
pub struct ConsentReview {
    /// Identifies the run together with its exact settings.
    pub id: String,
    /// Run id.
    pub run: RunId,
    /// Whether the site takes part.
    pub state: ReviewState,
    /// Time at which the request arrived, in Unix seconds.
    pub received: u64,
    /// The signer, if the run has a valid signature.
    pub submitter: Option<Submitter>,
    /// The run's settings. Strings in them are untrusted.
    pub spec: RunSpec,
}

impl ConsentReview {
    /// Returns the recorded decisions on this run, oldest first.
    pub fn decisions(&self, config: &Config) -> Result<Vec<DecisionRecord>, ReviewError> {
        let decision = ConsentStore::new(&config.state_dir).decision(&self.run)?;
        Ok(decision.map_or_default(|decision| decision.records))
    }

    /// Approves or refuses this request, which the console has displayed to `approver`.
    ///
    /// # Errors
    /// Returns [`ReviewError::Unknown`] instead of approving a run whose settings have changed since.
    pub fn decide_in_console(
        &self,
        config: &Config,
        is_approved: bool,
        approver: Option<&str>,
    ) -> Result<Self, ReviewError> {
        // An earlier decision keeps its request listed, even if the coordinator now offers other settings.
        let current = ConsentStore::new(&config.state_dir).request(&self.run);
        if is_approved && current.is_some_and(|current| !covers(&self.spec, &current.spec.parsed)) {
            return Err(ReviewError::Unknown(self.id.clone()));
        }
        record_decision(config, &self.id, is_approved, Channel::Console { approver }, "")
    }

    /// Refuses this request in the console, with a reason that may be empty.
    pub fn refuse_in_console(
        &self,
        config: &Config,
        approver: Option<&str>,
        reason: &str,
    ) -> Result<Self, ReviewError> {
        record_decision(config, &self.id, false, Channel::Console { approver }, reason)
    }
}

/// How a decision was made.
#[derive(Clone, Copy)]
enum Channel<'a> {
    Command,
    Console { approver: Option<&'a str> },
}

/// The state of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReviewState {
    /// The owner has to decide.
    Pending,
    /// The owner has approved it, or a listed submitter's signature is enough.
    Approved,
    /// The owner has refused it.
    Refused,
}

impl ReviewState {
    /// Returns the state as a lower-case word.
    pub fn label(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Approved => "approved",
            Self::Refused => "refused",
        }
    }
}

/// The signer of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Submitter {
    /// The public key.
    pub key: String,
    /// Whether the key is in `policy.submitters`.
    pub listed: bool,
}

/// Error in listing requests or recording a decision.
#[derive(Debug, thiserror::Error)]
pub enum ReviewError {
    /// The worker asks for no consent, so a decision would have no effect.
    #[error(
        "this worker takes part in runs without approval; set `runs = \"approved\"` under [policy] and restart it"
    )]
    NotRequired,
    /// The worker has never run with this state directory.
    #[error(
        "the state directory {} does not exist; run this command in the worker's working directory, or give --state-dir",
        .0.display()
    )]
    NoStateDir(PathBuf),
    /// No request has this id.
    #[error(
        "no request has the id `{}`; the run may have changed or ended, and `starling worker pending` shows the \
         current ids",
        .0.escape_debug()
    )]
    Unknown(String),
    /// A run id was given instead of a request id. The run's settings may have changed since the owner read
    /// them.
    #[error(
        "`{0}` is a run's id, which does not identify its settings; give the request id that `starling worker pending` \
         shows"
    )]
    NotARequest(RunId),
    /// The state directory cannot be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Lists the requests of active runs and the owner's decisions, oldest first.
pub fn list(config: &Config) -> Result<Vec<ConsentReview>, ReviewError> {
    let mut reviews: Vec<ConsentReview> = load(config)?.into_iter().map(|(_, review)| review).collect();
    reviews.sort_by(|a, b| (a.received, &a.run).cmp(&(b.received, &b.run)));
    Ok(reviews)
}

/// Approves the request with this id, even if it was refused before.
pub fn approve(config: &Config, id: &str) -> Result<ConsentReview, ReviewError> {
    record_decision(config, id, true, Channel::Command, "")
}

/// Refuses the request with this id, or the run with this id. This withdraws any approval of the run.
pub fn refuse(config: &Config, id: &str) -> Result<ConsentReview, ReviewError> {
    refuse_with_reason(config, id, "")
}

/// Like [`refuse`], with a reason that the coordinator receives.
pub fn refuse_with_reason(config: &Config, id: &str, reason: &str) -> Result<ConsentReview, ReviewError> {
    record_decision(config, id, false, Channel::Command, reason)
}

fn record_decision(
    config: &Config,
    id: &str,
    is_approved: bool,
    channel: Channel<'_>,
    reason: &str,
) -> Result<ConsentReview, ReviewError> {
    let all = load(config)?;
    let by_id = all.iter().find(|(_, review)| review.id == id);
    let by_run = all.iter().find(|(request, _)| request.run.as_str() == id);
    let (request, review) = match (by_id, by_run) {
        (None, Some((request, _))) if is_approved => {
            return Err(ReviewError::NotARequest(request.run.clone()));
        }
        (Some(found), _) | (None, Some(found)) => found.clone(),
        (None, None) => {
            let run = id.parse::<RunId>().ok().filter(|_| !is_approved);
            let request = run
                .and_then(|run| ConsentStore::unreviewed(&config.state_dir).request(&run))
                .ok_or_else(|| ReviewError::Unknown(id.to_owned()))?;
            let review = review(&config.policy, &request, ReviewState::Refused);
            (request, review)
        }
    };
    let (in_console, approver) = match channel {
        Channel::Command => (false, None),
        Channel::Console { approver } => (true, approver.map(str::to_owned)),
    };
    let (digest, time) = (review.id.clone(), crate::unix_time());
    let mut records = review.decisions(config)?;
    let reason = Some(reason.trim().to_owned()).filter(|reason| !reason.is_empty());
    records.push(DecisionRecord {
        is_approved,
        digest,
        time,
        account: account(),
        approver,
        in_console,
        reason,
    });
    let claims = review.claims(config);
    ConsentStore::new(&config.state_dir).save_decision(&ConsentDecision {
        is_approved,
        request,
        records,
        claims,
    })?;
    Ok(ConsentReview { state: decided(is_approved), ..review })
}

/// Loads the requests that have no applicable decision, followed by the decided ones.
fn load(config: &Config) -> Result<Vec<(ConsentRequest, ConsentReview)>, ReviewError> {
    if !is_required(config) {
        return Err(ReviewError::NotRequired);
    }
    if !config.state_dir.is_dir() {
        return Err(ReviewError::NoStateDir(config.state_dir.clone()));
    }
    let policy = &config.policy;
    let store = ConsentStore::new(&config.state_dir);
    let decisions = store.decisions()?;
    let undecided = store.requests()?.into_iter().filter_map(|request| {
        // The list of submitters may have changed since the request was stored.
        let submitter = check_signature(policy, &request.spec.parsed, request.signature.as_ref()).ok()?;
        let decision = decisions.iter().find(|decision| decision.request.run == request.run);
        match decide(
            super::needs_approval(config, &request.spec.parsed),
            &request.spec.parsed,
            submitter,
            decision,
        ) {
            ConsentVerdict::Pending => Some((request, ReviewState::Pending)),
            _ if decision.is_none() => Some((request, ReviewState::Approved)),
            _ => None,
        }
    });
    let past = decisions.iter().map(|decision| (decision.request.clone(), decided(decision.is_approved)));
    let with_review = |(request, state)| {
        let review = review(policy, &request, state);
        (request, review)
    };
    Ok(undecided.chain(past).map(with_review).collect())
}

fn decided(is_approved: bool) -> ReviewState {
    if is_approved { ReviewState::Approved } else { ReviewState::Refused }
}

fn review(policy: &SitePolicy, request: &ConsentRequest, state: ReviewState) -> ConsentReview {
    let key =
        request.signature.as_ref().and_then(|signature| Some(verify(&request.spec.parsed, signature)?.key));
    ConsentReview {
        id: request.id(),
        run: request.run.clone(),
        state,
        received: request.received,
        submitter: key.map(|key| Submitter { key: key.to_string(), listed: is_listed(policy, key) }),
        spec: request.spec.parsed.clone(),
    }
}
