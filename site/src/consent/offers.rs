//! Answers the coordinator's run offers: immediately, and again whenever the owner decides. Every method does
//! blocking I/O on the state directory.

use super::{
    RequestOrigin, decide_and_store,
    store::{ConsentStore, FileVersion, StoreError},
    verdict::{ConsentVerdict, check_signature, refusal},
};
use crate::{Config, admission, message::RunOffer};
use proto::v1::{ApprovalState, OfferAnswer};
use spec::names::RunId;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Maximum number of tracked offers, equal to the limit on stored requests.
const OFFERS_MAX: usize = super::store::REQUESTS_MAX;

/// Work for the owner's consent to runs, in order of arrival.
#[derive(Debug, Clone, PartialEq)]
pub enum ConsentWork {
    /// A new session has started, in which the coordinator repeats its offers.
    Connected,
    /// Answer an offer, then report `Answered`.
    Offered(Box<RunOffer>),
    /// The run has ended, so its request is no longer shown to the owner.
    Ended(RunId),
}

/// What the session must do after an offer or a decision.
#[derive(Debug, PartialEq)]
pub enum ConsentEvent {
    /// Send this answer.
    Answered(OfferAnswer),
    /// Stop the jobs of this run.
    Withdrawn(RunId),
    /// Reconnect, for this reason.
    Reconnect(String),
}

/// The offers of the current session.
#[derive(Debug)]
pub struct RunOffers {
    config: Arc<Config>,
    store: ConsentStore,
    /// The version of each run's offer, if the owner's decision can change the answer to it.
    versions: BTreeMap<RunId, u64>,
    /// Last observed version of each decision file.
    decisions: BTreeMap<RunId, FileVersion>,
}

impl RunOffers {
    pub fn new(config: Arc<Config>) -> Self {
        let store = ConsentStore::new(&config.state_dir);
        let decisions = store.decision_versions().unwrap_or_default();
        Self { config, store, versions: BTreeMap::new(), decisions }
    }

    /// Handles one consent work item and returns the resulting session events.
    pub fn handle(&mut self, work: ConsentWork) -> Vec<ConsentEvent> {
        match work {
            ConsentWork::Connected => self.versions.clear(),
            ConsentWork::Offered(offer) => return vec![ConsentEvent::Answered(self.answer(*offer))],
            // A job without an offer is declined, which can fail the run. Keep the request, so that the run can be
            // approved and resumed.
            ConsentWork::Ended(run) if !self.versions.contains_key(&run) => {}
            ConsentWork::Ended(run) => self.drop_request(&run),
        }
        Vec::new()
    }

    fn answer(&mut self, offer: RunOffer) -> OfferAnswer {
        let RunOffer { run, spec, signature, version } = offer;
        let allowed = spec.map_err(refusal).and_then(|spec| {
            let policy = &self.config.policy;
            check_signature(policy, &spec, signature.as_ref())?;
            admission::check_run(&self.config, &spec).map_err(|error| refusal(error.detail))?;
            // The owner is not asked about a run that exceeds the budget. A known run is checked at each job instead.
            if matches!(self.store.decision(&run), Ok(None))
                && self.store.request(&run).is_none()
                && let Ok(Some(cost)) = crate::budget::preview(&self.config, run.as_str(), &spec)
                && let Some(why) = cost.refusal
            {
                return Err(refusal(why));
            }
            if self.versions.len() >= OFFERS_MAX && !self.versions.contains_key(&run) {
                return Err(refusal(format!("this worker has {OFFERS_MAX} offers of active runs already")));
            }
            Ok(spec)
        });
        let verdict = match allowed {
            Ok(spec) => {
                self.versions.insert(run.clone(), version);
                decide_and_store(&self.config, &run, &spec, signature, RequestOrigin::Offer)
            }
            // The configuration forbids the run, so do not ask the owner.
            Err(reason) => {
                tracing::warn!(%run, reason = reason.text, "the run is refused");
                self.drop_request(&run);
                ConsentVerdict::Refused(reason)
            }
        };
        to_offer_answer(&run, version, verdict)
    }

    fn drop_request(&mut self, run: &RunId) {
        self.versions.remove(run);
        super::withdraw_offer(&self.config, run);
    }

    /// Returns the events that follow from the owner's decisions since the last call.
    pub fn poll(&mut self) -> Vec<ConsentEvent> {
        // Ignore an unreadable folder here. Jobs and offers report it.
        let Ok(current) = self.store.decision_versions() else { return Vec::new() };
        let before = std::mem::replace(&mut self.decisions, current);
        let runs = before.keys().chain(self.decisions.keys());
        let changed: BTreeSet<_> = runs.filter(|run| before.get(run) != self.decisions.get(run)).collect();
        let mut events: Vec<_> = changed.iter().flat_map(|run| self.follow_decision(run)).collect();
        if !changed.is_empty() {
            let others = self.versions.iter().filter(|(run, _)| !changed.contains(run));
            events.extend(others.flat_map(|(run, version)| self.follow_code_decision(run, *version)));
        }
        events
    }

    /// Answers an offer with code again, because a decision on another run may have approved or revoked that code.
    fn follow_code_decision(&self, run: &RunId, version: u64) -> Vec<ConsentEvent> {
        let Some(request) =
            self.store.request(run).filter(|request| spec::code::digest(&request.spec.parsed).is_some())
        else {
            return Vec::new();
        };
        let verdict = decide_and_store(
            &self.config,
            run,
            &request.spec.parsed,
            request.signature,
            RequestOrigin::Offer,
        );
        let is_accepted = matches!(verdict, ConsentVerdict::Accepted { .. });
        let withdrawn = (!is_accepted).then(|| ConsentEvent::Withdrawn(run.clone()));
        withdrawn
            .into_iter()
            .chain([ConsentEvent::Answered(to_offer_answer(run, version, verdict))])
            .collect()
    }

    fn follow_decision(&self, run: &RunId) -> Vec<ConsentEvent> {
        let is_approved = matches!(self.store.decision(run), Ok(Some(decision)) if decision.is_approved);
        let mut events = Vec::from_iter((!is_approved).then(|| ConsentEvent::Withdrawn(run.clone())));
        let Some(request) = self.store.request(run) else { return events };
        if let Some(version) = self.versions.get(run) {
            let verdict = decide_and_store(
                &self.config,
                run,
                &request.spec.parsed,
                request.signature,
                RequestOrigin::Offer,
            );
            events.push(ConsentEvent::Answered(to_offer_answer(run, *version, verdict)));
        } else if is_approved && !request.is_offered && !proto::site_check::is_check_id(run.as_str()) {
            // Force a reconnect, which makes a coordinator that sends no offers repeat its job.
            events.push(ConsentEvent::Reconnect(format!(
                "run {run} was approved, and the coordinator has to ask again"
            )));
        }
        events
    }

    /// Removes the requests of runs that have ended while the worker was away. To be called once the coordinator has
    /// had time to repeat its offers.
    pub fn prune(&self) -> Result<(), StoreError> {
        let requests = self.store.requests()?;
        let mut ended =
            requests.iter().filter(|request| request.is_offered && !self.versions.contains_key(&request.run));
        ended.try_for_each(|request| self.store.remove_request(&request.run))
    }
}

fn to_offer_answer(run: &RunId, version: u64, verdict: ConsentVerdict) -> OfferAnswer {
    let (state, detail, cause) = match verdict {
        ConsentVerdict::Accepted { .. } => (ApprovalState::Accepted, String::new(), None),
        ConsentVerdict::Pending => (ApprovalState::Pending, String::new(), None),
        ConsentVerdict::Refused(reason) => {
            (ApprovalState::Refused, reason.text, Some((&reason.cause).into()))
        }
    };
    OfferAnswer { run: run.to_string(), version, state: state.into(), detail, cause }
}
