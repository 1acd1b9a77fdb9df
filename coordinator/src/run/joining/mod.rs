//! How a worker joins a run: its site owner's approval, if required, the check of its shard, and the key exchange of a
//! secure run. The state machine learns of the worker only after all three. Workers that cannot join, or that keep the
//! run waiting, are reported as alerts. A private run may also wait for its sites' confirmations, or for the
//! reconciliation of the privacy ledgers. A black-box run waits for the check of their query budgets.

pub(crate) mod approvals;
pub(crate) mod code;
pub(crate) mod confirmation;
pub(crate) mod csv_headers;
pub(crate) mod expected_sites;
pub(crate) mod key_exchange;
pub(crate) mod late_sites;
mod query_check;
pub(crate) mod schema_negotiation;
pub(crate) mod shards;
pub(crate) mod upgrades;

use super::{
    actor::RunActor,
    lifecycle::{persistence::charge_open_round, reset::is_outdated_decline},
    messages,
    status::alerts::{AlertSources, track_pause},
};
use crate::{
    machine::{Event, MachineTimer, RunPhase, query_coverage::RemainingRounds},
    store::ReleaseOutcome,
};
use causes::PublicMessage;
use confirmation::{SiteReply, StartDecision};
use csv_headers::HeaderConflict;
use key_exchange::key_exchange_timeout_ms;
use proto::{
    event::RunEvent,
    v1::{self, CoordinatorMessage, DeclineReason, coordinator_message::Body},
};
use spec::schema::masked::NegotiationStep;

impl RunActor {
    /// Passes a session's event to the machine, unless the worker must first approve the run or send its
    /// keys.
    pub(super) async fn handle_session_event(&mut self, event: Event) {
        if self.is_start_deferred && !matches!(event, Event::Failed { .. }) {
            // `start` reports the connected workers later.
            return;
        }
        if self.record_refused_confirmation(&event) {
            return self.flush();
        }
        let is_for_machine = match &event {
            Event::Described { worker, text } if self.record.history.comparison.is_some() => {
                return late_sites::receive(self, worker.clone(), text.clone()).await;
            }
            Event::Quarantine { .. } => {
                self.hold_for_confirmation().await;
                true
            }
            Event::Joined { worker } => return self.offer_or_join(worker.clone()).await,
            Event::Left { worker } => {
                self.approvals.left(worker, self.parts.clock.now());
                self.dismiss(worker, None).await;
                self.handle(Event::Left { worker: worker.clone() }).await;
                return self.release_shard(worker).await;
            }
            Event::Declined { worker, round: 0, reason: DeclineReason::Secure, detail, .. } => {
                !self.dismiss(worker, Some(detail.clone())).await
            }
            Event::Declined { worker, cause, .. } => !is_outdated_decline(&self.record, worker, cause),
            _ => true,
        };
        if is_for_machine {
            let is_decline = matches!(event, Event::Declined { .. });
            self.handle(event).await;
            if let Some(reason) =
                code::failure_to_start(&self.shared.plan, &self.machine).filter(|_| is_decline)
            {
                let reason = PublicMessage::new(causes::Code::NoInitialWeights, reason);
                self.handle(Event::Failed { reason }).await;
            }
        }
    }

    pub(super) async fn handle_decline(&mut self, event: Event) {
        if let Event::Declined { worker, .. } = &event {
            // The machine ignores a decline of a round that has not opened, so the worker must be asked again.
            self.head_starts.take(worker);
        }
        self.handle_session_event(event).await;
    }

    /// Offers the run to a worker that requires approval. Any other worker joins, as does one that has
    /// already accepted.
    pub(super) async fn offer_or_join(&mut self, worker: String) {
        self.alerts.clear_decline(&worker);
        if !self.parts.fleet.needs_offer(&worker) {
            self.approvals.forget(&worker);
            return self.join(worker).await;
        }
        code::deliver(&self.parts, &self.shared.plan, &worker).await;
        self.send_offer(&worker);
        if self.approvals.has_accepted(&worker) {
            self.join(worker).await;
        }
    }

    /// Offers the run, with what the owner needs to know beyond the run file.
    pub(super) fn send_offer(&mut self, worker: &str) {
        let offer = self.approvals.offer(worker, &self.record, self.parts.clock.now());
        let mut sites = expected_sites::expected_sites(self);
        sites.remove(worker);
        let owner = self.parts.fleet.projects.owner(&self.shared.id);
        let is_revoked =
            crate::access::revocation::is_submitter_blocked(&self.parts.access, &owner.submitter);
        let claims = proto::v1::RunClaims {
            submitter: owner.submitter_name.clone()
                + if is_revoked { ", whose access was revoked" } else { "" },
            site_count: sites.len() as u32,
            sites: sites.into_iter().take(proto::CLAIMED_SITES).collect(),
            shares_result: spec::project::shares_result(&self.record.spec),
        };
        self.send(worker, Body::Offer(proto::v1::RunOffer { claims: Some(claims), ..offer }));
    }

    /// Sends the current claims to the connected workers that were offered the run.
    pub(super) fn repeat_offers(&mut self) {
        for worker in self.approvals.offered() {
            self.send_offer(&worker);
        }
    }

    pub(super) async fn offer_answered(&mut self, worker: String, answer: &v1::OfferAnswer) {
        let Some(change) = self.approvals.answer(&worker, answer, self.parts.clock.now()) else { return };
        if let Some(event) = change.event {
            self.publish(event);
        }
        if change.is_accepted {
            self.join(worker).await;
        } else {
            self.dismiss(&worker, None).await;
            self.handle(Event::Withdrawn { worker: worker.clone() }).await;
            self.release_shard(&worker).await;
        }
        self.flush();
    }

    /// Delays the next round while approvals, confirmations, upgrades or the reconciliation of the ledgers are pending.
    pub(super) async fn update_start_barrier(&mut self) {
        let is_changed = expected_sites::update_required_sites(self);
        if let Some(refusal) = expected_sites::unanimous_refusal(self) {
            return self.handle(Event::Failed { reason: refusal }).await;
        }
        let now = self.parts.clock.now();
        let until = self.approvals.awaited_until(self.machine.phase(), now);
        self.timers.extend(until.map(|at| (at, MachineTimer::Approvals)));
        // The last worker to accept a secure run must still send its keys.
        let on = until.is_some() || (self.machine.awaits_approvals() && self.introductions.is_waiting());
        let begins_to_wait = upgrades::update_awaited_upgrades(self);
        let mut hold =
            self.reconciliation_hold().or_else(|| self.upgrades.reason(self.parts.access.has_authority()));
        if self.machine.is_paused() && self.has_query_costs() {
            self.confirmations.repeat_query_check();
        }
        if hold.is_none() && !on && self.needs_confirmations() {
            hold = self.confirm_sites().await;
        }
        let on = on || hold.is_some();
        if is_changed || on != self.machine.awaits_approvals() || hold != self.display.privacy_hold {
            self.display.privacy_hold = hold;
            self.handle(Event::AwaitApprovals { on }).await;
        }
        if begins_to_wait {
            self.handle(Event::Reopen).await;
        }
    }

    /// Returns why this run must wait after a restore, if it is private.
    pub(super) fn reconciliation_hold(&self) -> Option<String> {
        self.shared.privacy.mechanism().and_then(|_| self.parts.reconciler.reason_to_wait())
    }

    /// Returns whether sites must confirm the run before its next round.
    fn needs_confirmations(&self) -> bool {
        (self.needs_privacy_check() || self.needs_query_check())
            && self.record.has_model()
            && !self.record.has_ended()
    }

    /// Returns whether the next round is the first for which sites are charged.
    fn needs_privacy_check(&self) -> bool {
        self.shared.spec.charges_workers() && self.machine.members().is_empty()
    }

    pub(super) fn has_query_costs(&self) -> bool {
        self.shared.spec.provider().is_some() && !self.shared.plan.pipeline().is_evaluation()
    }

    fn needs_query_check(&self) -> bool {
        // After the first round, a site's budget would show how often it was sampled in secret.
        let is_secret = self.shared.privacy.hides_cohort() && !self.machine.members().is_empty();
        self.has_query_costs() && !self.confirmations.queries.has_passed && !is_secret
    }

    /// Prevents a new candidate from opening the first round before it has confirmed the run.
    async fn hold_for_confirmation(&mut self) {
        if self.needs_confirmations() && !self.machine.awaits_approvals() {
            self.handle(Event::AwaitApprovals { on: true }).await;
        }
    }

    /// Asks the sites to confirm the run once enough are connected, and acts on their replies. Returns why the first
    /// round must wait for them.
    async fn confirm_sites(&mut self) -> Option<String> {
        let checks_queries = self.needs_query_check();
        if checks_queries && *self.machine.phase() != RunPhase::Waiting {
            // A request would replace the job of a worker that is training.
            return Some("waiting for the check of the query budgets".to_owned());
        }
        let (sites, now) = (self.machine.candidates(), self.parts.clock.now());
        if sites.len() < self.machine.needed_workers() {
            return None;
        }
        self.request_confirmations(&sites);
        let mut decision = self.confirmations.decide(&sites, &self.shared.spec, self.machine.rules(), now);
        if checks_queries {
            decision = self.check_queries(decision, &sites);
        }
        match decision {
            StartDecision::Wait(reason) => return Some(reason),
            StartDecision::Fail(reason) => self.handle(Event::Failed { reason }).await,
            StartDecision::Start { without } => {
                for worker in without {
                    self.handle(Event::Withdrawn { worker }).await;
                }
            }
        }
        None
    }

    /// Sends the request for confirmation to the connected sites that have not had it.
    fn request_confirmations(&mut self, sites: &[String]) {
        let checks_queries = self.needs_query_check();
        let Self { machine, confirmations, parts, shared, record, timers, .. } = self;
        let (round, timeout) = (machine.round(), machine.rules().deadline_ms);
        let rounds = RemainingRounds { rules: machine.rules(), first: round, workers: sites };
        for site in sites {
            if confirmations.has_asked(site) || !machine.is_connected(site) || machine.is_paused() {
                continue;
            }
            let mut request =
                messages::assignment(shared, record, round, machine.committed().get(site).copied(), timeout);
            for vector in &mut request.vectors {
                vector.digest.fill(0);
                vector.encoded = None;
            }
            let query_share = checks_queries.then(|| confirmations.queries.share(&rounds));
            request.confirm = Some(v1::ConfirmationRequest { query_share });
            timers.insert((confirmations.ask(site, parts.clock.now() + timeout), MachineTimer::Approvals));
            parts.fleet.send(site, CoordinatorMessage { body: Some(Body::Assignment(request)) });
        }
    }

    /// Applies the sites' query budgets to the `decision` from their confirmations, and logs any shortage.
    fn check_queries(&mut self, decision: StartDecision, sites: &[String]) -> StartDecision {
        let has_started = !self.machine.members().is_empty();
        let decision = match decision {
            // A run that has started continues without the sites that decline, if the others can finish it.
            StartDecision::Fail(_) | StartDecision::Start { .. } if has_started => {
                StartDecision::Start { without: Vec::new() }
            }
            other => other,
        };
        // A private run that has started cannot be resumed after a failure.
        let may_fail = !(has_started && self.shared.plan.pipeline().is_private());
        let rounds =
            RemainingRounds { rules: self.machine.rules(), first: self.machine.round(), workers: sites };
        let (mut check, now) = (std::mem::take(&mut self.confirmations.queries), self.parts.clock.now());
        let (decision, alert) = check.decide(decision, &self.confirmations, &rounds, may_fail, now);
        self.timers.extend(check.fails_at.filter(|at| *at > now).map(|at| (at, MachineTimer::Approvals)));
        self.confirmations.queries = check;
        if let Some(alert) = alert {
            self.publish(RunEvent::Alert { alert, cause: None });
        }
        decision
    }

    pub(super) fn handle_confirmation(&mut self, worker: &str, round: u64, limit: Option<v1::QueryLimit>) {
        self.record_confirmation(worker, round, limit.into());
        self.flush();
    }

    /// Records a site's reply to the request for confirmation. Returns whether one was pending.
    fn record_confirmation(&mut self, worker: &str, round: u64, reply: SiteReply) -> bool {
        round == self.machine.round()
            && self.needs_confirmations()
            && self.confirmations.record(worker, reply)
    }

    /// Records a decline that replies to a request for confirmation. Returns false for any other event.
    fn record_refused_confirmation(&mut self, event: &Event) -> bool {
        let Event::Declined { worker, round, reason, detail, cause } = event else { return false };
        let message = PublicMessage { text: detail.clone(), cause: cause.clone() };
        let was_pending = self.record_confirmation(worker, *round, SiteReply::Declined(message));
        if was_pending {
            let (worker, reason, detail) = (worker.clone(), reason.label().to_owned(), detail.clone());
            self.publish(RunEvent::WorkerDeclined {
                round: *round,
                worker,
                reason,
                detail,
                cause: Some(cause.clone()),
            });
        }
        was_pending
    }

    /// Reports a worker to the machine. In a secure run, this waits until all pending key exchanges are
    /// complete.
    async fn join(&mut self, worker: String) {
        // The site may have left the project while its owner considered the offer.
        if !self.parts.fleet.projects.project_of(&self.shared.spec).has_site(&worker) {
            return;
        }
        let is_member = self.machine.members().contains(&worker);
        let header =
            match Box::pin(self.csv_headers.claim(&self.parts, &self.shared, &self.record, &worker)).await {
                Ok(()) => Ok(()),
                Err(HeaderConflict::Worker(why)) => Err(why),
                Err(HeaderConflict::Run(reason)) => return self.handle(Event::failed(reason)).await,
            };
        if let Err(why) =
            header.and_then(|()| self.shards.claim(&worker, self.parts.fleet.share(&worker), is_member))
        {
            self.mark_ineligible(&worker, why);
            self.dismiss(&worker, None).await;
            return self.handle(Event::Withdrawn { worker }).await;
        }
        // Log an overlap before this worker can open the first round.
        if !self.postpone_refresh() {
            self.refresh_alerts();
        }
        if !self.shared.plan.pipeline().is_masked() {
            self.hold_for_confirmation().await;
            return self.handle(Event::Joined { worker }).await;
        }
        self.groups_sent.remove(&worker);
        self.send(&worker, Body::Introduce(v1::Introduce { run: self.shared.id.clone() }));
        if self.introductions.ask(worker) {
            // The timeout starts with the first request, so reconnecting workers cannot extend it.
            let at = self.parts.clock.now() + key_exchange_timeout_ms(self.machine.rules());
            self.timers.insert((at, MachineTimer::Introductions));
        }
    }

    /// Frees the shard of a worker that has left, and lets the workers that were refused try again.
    async fn release_shard(&mut self, worker: &str) {
        for refused in self.shards.release(worker, self.machine.members().contains(worker)) {
            self.display.note_ineligible(&refused, None);
            self.join(refused).await;
        }
        self.flush();
    }

    /// Compares the run's pending jobs with those of other runs.
    pub(super) fn find_busy_workers(&mut self) {
        let Self { jobs, shared, parts, machine, .. } = self;
        jobs.check(&shared.id, &parts.fleet.queues, parts.clock.now(), |worker| {
            machine.is_waiting_for(worker)
        });
    }

    /// Writes the pending events without syncing, and notifies watchers.
    pub(super) fn flush(&mut self) {
        if self.postpone_refresh() {
            return;
        }
        self.refresh_alerts();
        self.log.write(&self.shared.id, &self.parts.store, &self.parts.health);
        self.announce();
        self.display.mark_refreshed(self.parts.clock.now());
    }

    pub(super) fn announce(&mut self) {
        self.display.refresh(&self.record, &self.machine, &self.approvals, self.alerts.current());
        self.log.announce(self.record.has_ended());
    }

    /// Returns whether the status and the log were refreshed too recently, and then schedules the next refresh.
    fn postpone_refresh(&mut self) -> bool {
        let until =
            self.display.postponed_until(self.parts.fleet.worker_counts().known, self.parts.clock.now());
        let until = until.filter(|_| !self.parts.stop.is_cancelled());
        // The machine ignores this timer, and every timer is followed by a flush.
        self.timers.extend(until.map(|at| (at, MachineTimer::Approvals)));
        until.is_some()
    }

    /// Recomputes the run's alerts and logs the new ones.
    pub(super) fn refresh_alerts(&mut self) {
        let awaited = expected_sites::awaited_sites(self);
        let Self { record, machine, approvals, shards, jobs, display, alerts, .. } = self;
        track_pause(record, machine);
        for worker in machine.take_readmitted() {
            display.note_ineligible(&worker, None);
        }
        let ineligible = display.ineligible();
        let hides_cohort = self.shared.privacy.hides_cohort();
        let is_reachable = &|worker: &str| {
            self.parts.fleet.session_number(worker).is_some() || self.upgrades.contains(worker)
        };
        let events = alerts.refresh(&AlertSources {
            record,
            machine,
            approvals,
            shards,
            jobs,
            ineligible,
            hides_cohort,
            is_reachable,
            projects: &self.parts.fleet.projects,
        });
        self.causes.refresh(alerts, machine);
        display.stall = if *machine.phase() == RunPhase::Waiting {
            self.introductions.reason_to_wait().or(awaited)
        } else {
            alerts.stalls.reason(machine, alerts.current(), hides_cohort)
        };
        for event in events {
            self.publish(event);
        }
    }

    /// Handles the key-exchange timeout: admits the workers that have answered, without the rest.
    pub(super) async fn expire_key_exchange(&mut self) {
        let seconds = key_exchange_timeout_ms(self.machine.rules()) as f64 / 1_000.0;
        for worker in self.introductions.expire() {
            let why = format!(
                "it was asked for its keys and has not answered for {seconds} s; it takes part as soon as it does"
            );
            self.mark_ineligible(&worker, why);
        }
        self.admit_ready_workers().await;
    }

    /// Handles the keys that a worker sent on request.
    pub(super) async fn handle_keys(&mut self, worker: &str, introduction: &v1::Introduction) {
        if !self.introductions.stop_asking(worker) {
            return;
        }
        match self.introductions.accept(worker, introduction, &mut self.record, &self.machine) {
            Ok(()) => self.display.note_ineligible(worker, None),
            Err(why) => self.mark_ineligible(worker, why),
        }
        self.admit_ready_workers().await;
    }

    /// Ends a worker's key exchange without keys, optionally with a reason. Returns whether a request was
    /// pending.
    async fn dismiss(&mut self, worker: &str, why: Option<String>) -> bool {
        let was_asked = self.introductions.dismiss(worker);
        if was_asked {
            if let Some(why) = why {
                self.mark_ineligible(worker, why);
            }
            self.admit_ready_workers().await;
        }
        was_asked
    }

    /// Admits all workers that have sent their keys, once no request is pending. Until then, a run that is starting
    /// stays held, so that it does not report these workers as missing.
    pub(super) async fn admit_ready_workers(&mut self) {
        let Some(ready) = self.introductions.take_ready() else { return self.flush() };
        self.timers.retain(|(_, token)| *token != MachineTimer::Introductions);
        if !ready.is_empty() {
            self.hold_for_confirmation().await;
            self.machine.hold_start();
            for worker in ready {
                self.handle(Event::Joined { worker }).await;
            }
        }
        self.handle(Event::Gathered).await;
    }

    /// Negotiates one schema from the workers' descriptions, and builds the model for it.
    pub(super) async fn negotiate_schema(
        &mut self,
        descriptions: std::collections::BTreeMap<String, String>,
    ) {
        if self.shared.spec.charges_workers() {
            // Surveyed scales are the first release of a private run.
            match charge_open_round(&self.parts, &self.shared, &self.record, 0).await {
                Some(ReleaseOutcome::Done { .. }) => {}
                Some(ReleaseOutcome::Refused(reason)) => return self.handle(Event::failed(reason)).await,
                None => return,
            }
        }
        let sites: Vec<String> = descriptions.keys().cloned().collect();
        let agreed = match schema_negotiation::step(self, descriptions.clone()).await {
            Ok(NegotiationStep::Done(agreed)) => agreed,
            Ok(NegotiationStep::Ask(state)) => {
                self.masked_schema = Some(state);
                return self.handle(Event::SumsNeeded).await;
            }
            Err(reason) => return self.handle(Event::Failed { reason }).await,
        };
        let negotiate =
            || schema_negotiation::adopt(&self.parts, &self.record, agreed.clone(), descriptions.clone());
        let Some(agreed) =
            super::lifecycle::persistence::retry_on_full_disk(&self.parts, &self.shared, negotiate).await
        else {
            return;
        };
        let (record, notes) = match agreed {
            Ok(agreed) => agreed,
            Err(reason) => return self.handle(Event::Failed { reason }).await,
        };
        let Some(schema) = record.spec.data.schema.clone() else { return };
        if let Err(error) = self.reload(record) {
            return self.handle(Event::failed(error)).await;
        }
        self.publish(schema_negotiation::event(&schema, sites, &notes));
        tracing::info!(run = self.shared.id, model = %self.record.vectors[algorithms::MODEL], "built the model from the \
        negotiated schema");
        self.persist().await;
        Box::pin(self.start()).await;
    }

    fn mark_ineligible(&mut self, worker: &str, why: String) {
        tracing::warn!(worker, run = self.shared.id, "cannot take part: {why}");
        self.display.note_ineligible(worker, Some(why));
        self.flush();
    }
}
