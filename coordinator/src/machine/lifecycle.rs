//! The lifecycle of a run up to each commit: workers join and leave, and a round opens, accepts updates and
//! closes. `after_commit` continues from there.

use super::{
    AcceptedUpdate, Action, MemberState, OperatorCommand, RoundMachine, RunOutcome, RunPhase, StoredUpdate,
    UpdateRejection, UpdateStats, UploadDecision,
    attempts::RoundAttempts,
    open_round::MAX_ATTEMPTS,
    relay_sum,
    schedule::RoundSchedule,
    secure::{self, Unmasking},
    states::WorkerDecline,
    tasks::{NextStep, TaskScheduler},
};
use algorithms::cohort;
use proto::{
    event::RunEvent,
    v1::{AbandonReason, DeclineReason, RejectReason},
};

/// Workers joining and leaving.
impl RoundMachine {
    pub(super) fn joined(&mut self, worker: &str, out: &mut Vec<Action>) {
        let was_lost = self.roster.connect(worker);
        self.open.declines.remove(worker);
        self.open.left_out.remove(worker);
        self.open.exclusions.joined(worker, &mut self.roster);
        if let Some(search) = &mut self.search {
            search.ask_again(worker, out);
        }
        if let Some(negotiation) = &mut self.census {
            negotiation.forget(worker);
        }
        if self.phase == RunPhase::Training || self.defers_uploads() {
            match self.open.cohort.get(worker) {
                // A worker whose masks were rejected may have restarted with the correct secret.
                Some(
                    MemberState::Training | MemberState::Lost | MemberState::Rejected(RejectReason::Masks),
                ) => {
                    if was_lost {
                        let round = self.round_of(worker);
                        let worker = worker.to_owned();
                        out.push(Action::Publish(RunEvent::WorkerReturned { round, worker }));
                    }
                    self.open.cohort.insert(worker.to_owned(), MemberState::Training);
                    self.attempts().assign(worker, out);
                }
                // An accepted update is already aggregated. If the worker lost its disk and was assigned
                // again, it would train a different update and keep the client state of that one.
                Some(MemberState::Counted(_)) => {}
                Some(MemberState::Declined | MemberState::Rejected(_)) => self.readmit(worker, out),
                // A round with too few updates uses any new worker as a substitute.
                None => self.try_close(out),
            }
        }
        if self.phase == RunPhase::Closing {
            self.unmasking().request_from_helper(worker, out);
        }
        self.evaluation.discard_offer(worker);
        if self.phase == RunPhase::Evaluating && self.evaluation.awaiting.contains(worker) {
            out.push(Action::Evaluate { worker: worker.to_owned(), round: self.open.round - 1 });
        }
        self.open_if_waiting(out);
    }

    /// Asks a worker again that may have been repaired, and continues the round.
    fn readmit(&mut self, worker: &str, out: &mut Vec<Action>) {
        self.attempts().retry(worker, out);
        self.try_close(out);
    }

    pub(super) fn left(&mut self, worker: &str, out: &mut Vec<Action>) {
        self.open.exclusions.forget(worker);
        if !self.roster.is_connected(worker) {
            return;
        }
        self.roster.lose(worker, self.now, self.rules.rejoin_ms, out);
        if self.phase == RunPhase::Training && self.open.cohort.get(worker) == Some(&MemberState::Training) {
            let round = self.round_of(worker);
            out.push(Action::Publish(RunEvent::WorkerLost { round, worker: worker.to_owned() }));
        }
        self.evaluation.discard_offer(worker);
    }

    /// Stops waiting for a worker that has been disconnected for too long, unless the run requires it.
    pub(super) fn give_up_on(&mut self, worker: &str, out: &mut Vec<Action>) {
        self.roster.give_up(worker);
        if let Some(search) = &mut self.search {
            search.give_up(worker);
        }
        if self.census.as_mut().is_some_and(|negotiation| negotiation.leave_out(worker)) {
            self.close_schema_negotiation(out);
        }
        if self.roster.waits_for(worker) {
            return self.open_if_waiting(out);
        }
        let open = self.phase == RunPhase::Training || self.defers_uploads();
        if open && self.open.cohort.get(worker) == Some(&MemberState::Training) {
            self.open.cohort.insert(worker.to_owned(), MemberState::Lost);
            self.try_close(out);
        }
        self.evaluate_without(worker, out);
        self.open_if_waiting(out);
    }

    pub(super) fn withdrawn(&mut self, worker: &str, out: &mut Vec<Action>) {
        self.open.exclusions.forget(worker);
        if self.roster.waits_for(worker) {
            self.roster.withdraw(worker);
            self.give_up_on(worker, out);
        }
    }

    /// Returns the workers from which the next cohort would be sampled.
    pub(crate) fn candidates(&self) -> Vec<String> {
        self.roster.eligible(self.open.round, &self.rules).into_iter().map(str::to_owned).collect()
    }

    /// Returns the connected workers that may take part in the next round.
    pub(crate) fn eligible_connected(&self) -> impl Iterator<Item = &String> {
        self.roster.connected().filter(|worker| self.roster.is_allowed(worker, self.open.round, &self.rules))
    }

    /// Returns the workers that would take part if they were not quarantined.
    pub fn quarantined(&self) -> impl Iterator<Item = &String> {
        self.roster.quarantined()
    }

    /// Returns whether a connected worker has a job of this run that it has not finished.
    pub fn is_waiting_for(&self, worker: &str) -> bool {
        let has_job = self.open.cohort.get(worker) == Some(&MemberState::Training)
            || self.evaluation.awaiting.contains(worker)
            || self.search.as_ref().is_some_and(|search| search.asked() == Some(worker))
            || self
                .census
                .as_ref()
                .is_some_and(|negotiation| negotiation.asked().any(|asked| asked == worker));
        has_job && self.is_connected(worker)
    }

    pub(super) fn set_quarantine(&mut self, worker: &str, on: bool, out: &mut Vec<Action>) {
        if on {
            self.roster.quarantine(worker);
            if self.awaits(worker, self.round_of(worker)) {
                self.settle(worker, MemberState::Rejected(RejectReason::Quarantined));
                self.try_close(out);
            }
        } else if self.roster.release(worker) {
            match self.phase {
                RunPhase::Waiting => self.try_open(out),
                RunPhase::Training => self.readmit(worker, out),
                _ => {}
            }
        }
    }
}

/// Accepting and rejecting updates for the open round.
impl RoundMachine {
    pub(super) fn update(&mut self, worker: &str, round: u64, stats: UpdateStats, out: &mut Vec<Action>) {
        let decision = self.offer(worker, round);
        if self.emit_decision(worker, round, decision, out) {
            self.open.count(worker, round, stats, &mut self.roster, out);
            self.try_close(out);
        }
    }

    /// Decides whether a relay may upload the sum of these workers' updates for a round.
    pub fn offer_sum<'a>(&self, workers: impl IntoIterator<Item = &'a str>, round: u64) -> UploadDecision {
        relay_sum::offer_sum(workers, |worker| self.offer(worker, round))
    }

    /// Records the updates in a relay's sum. The driver has already aggregated the sum if all of them are
    /// acceptable.
    pub(super) fn count_sum(&mut self, round: u64, updates: Vec<AcceptedUpdate>, out: &mut Vec<Action>) {
        let decision = self.offer_sum(updates.iter().map(|update| update.worker.as_str()), round);
        let worker = updates.first().map_or_default(|update| update.worker.clone());
        let is_accepted = decision == UploadDecision::Accept;
        out.push(Action::Verdict { worker, decision });
        if is_accepted {
            for AcceptedUpdate { worker, facts: stats } in updates {
                self.open.count(&worker, round, stats, &mut self.roster, out);
            }
            self.try_close(out);
        }
    }

    /// Handles a validated update of an asynchronous run, whose values are already on disk.
    pub(super) fn stored(
        &mut self,
        worker: &str,
        version: u64,
        stats: UpdateStats,
        kept: StoredUpdate,
        out: &mut Vec<Action>,
    ) {
        let mut decision = self.offer(worker, version);
        if self.defers_uploads() && decision == UploadDecision::Accept {
            let detail = "the buffer is being committed: send the update again";
            decision = UploadDecision::reject(RejectReason::StaleRound, detail);
        }
        if self.emit_decision(worker, version, decision, out) {
            self.change_tasks(out, |mut tasks| tasks.store(worker, version, stats, kept));
        }
    }

    /// Emits the decision on a worker's update. Returns whether the update was accepted.
    fn emit_decision(
        &mut self,
        worker: &str,
        round: u64,
        decision: UploadDecision,
        out: &mut Vec<Action>,
    ) -> bool {
        if let UploadDecision::Reject(refusal) = &decision {
            self.open.note_rejection(worker, round, refusal, out);
        }
        let is_accepted = decision == UploadDecision::Accept;
        out.push(Action::Verdict { worker: worker.to_owned(), decision });
        is_accepted
    }

    pub(super) fn reject(
        &mut self,
        worker: &str,
        round: u64,
        refusal: UpdateRejection,
        out: &mut Vec<Action>,
    ) {
        let reason = refusal.reason;
        let detail = refusal.detail.clone();
        self.emit_decision(worker, round, UploadDecision::Reject(refusal), out);
        if reason.is_fault() {
            self.roster.strike(worker, self.rules.quarantine_after, out);
        }
        if self.rules.fixed_members && reason.is_fault() && self.awaits(worker, round) {
            let reason = format!("the answer of site `{worker}` is invalid: {detail}");
            return self.interrupt_analysis(reason, out);
        }
        if reason.ends_participation() && self.awaits(worker, round) {
            self.settle(worker, MemberState::Rejected(reason));
            self.note_refusal(worker, &detail);
            self.try_close(out);
        }
    }

    pub(super) fn decline(
        &mut self,
        worker: &str,
        round: u64,
        decline: &WorkerDecline,
        out: &mut Vec<Action>,
    ) {
        let is_asked = || self.census.iter().any(|census| census.asked().any(|asked| asked == worker));
        let is_awaited = || self.awaits(worker, round) && !decline.is_disk_full();
        if decline.ends_analysis(&self.rules) && (is_asked() || is_awaited()) {
            out.push(decline.published(worker, round));
            self.open.declines.start_waiting(self.now, out);
            return self.open.declines.insert_message(worker, &decline.message());
        }
        if self.search.as_mut().is_some_and(|search| search.record_decline(worker, decline, out)) {
            self.open_if_waiting(out);
        } else if self
            .census
            .as_mut()
            .is_some_and(|negotiation| negotiation.record_decline(worker, decline, out))
        {
            self.close_schema_negotiation(out);
        } else if self.awaits(worker, round) {
            self.settle(worker, MemberState::Declined);
            self.open.note_decline(worker, decline);
            if decline.is_lasting() && self.rules.rate.is_none() {
                self.roster.note_unable(worker);
            }
            self.note_refusal(worker, &decline.detail);
            out.push(decline.published(worker, round));
            self.try_close(out);
        }
    }

    /// Stops an analysis that a site has declined, once the other sites have replied or have had time to.
    pub(super) fn stop_if_declined(&mut self, out: &mut Vec<Action>) {
        if self.open.declines.is_empty() {
            return;
        }
        let declines = std::mem::take(&mut self.open.declines);
        let is_silent = |site: &&str| self.is_waiting_for(site) && !declines.contains(site);
        let silent: Vec<&str> = self.connected().map(String::as_str).filter(is_silent).collect();
        if !silent.is_empty() && !declines.is_overdue(self.now) {
            self.open.declines = declines;
        } else if matches!(self.phase, RunPhase::Waiting | RunPhase::Training) {
            self.interrupt_analysis(declines.analysis_failure(&silent), out);
        }
    }

    /// Makes a masked analysis pause when a site cannot answer. A failure would erase the masking keys, without which
    /// the answers that other sites were charged for cannot be sent again.
    pub(crate) fn keep_charged_answers(&mut self) {
        self.keeps_answers = self.rules.secure && self.rules.fixed_members;
    }

    /// Returns, once, why the run has paused itself.
    pub(crate) fn take_pause_reason(&mut self) -> Option<String> {
        self.pause_reason.take()
    }

    fn interrupt_analysis(&mut self, reason: String, out: &mut Vec<Action>) {
        if !self.keeps_answers {
            return self.end(RunOutcome::failed(reason), out);
        }
        self.pause_reason = Some(reason);
        self.command(OperatorCommand::Pause, out);
    }

    /// Handles a failed secure-aggregation check that the site owner can fix while the round is open.
    pub(super) fn handle_objection(
        &mut self,
        worker: &str,
        round: u64,
        detail: String,
        cause: causes::Cause,
        out: &mut Vec<Action>,
    ) {
        let decline = WorkerDecline { reason: DeclineReason::Secure, detail, cause };
        if !self.rules.secure || !self.awaits(worker, round) {
            return self.decline(worker, round, &decline, out);
        }
        self.open.record_objection(worker, round, &decline, self.now, &self.rules, out);
        self.try_close(out);
    }

    fn note_refusal(&mut self, worker: &str, detail: &str) {
        // With Poisson sampling, the cohort must stay secret.
        if self.rules.rate.is_none() {
            self.open.note_refusal(worker, detail);
        }
    }

    /// Returns whether an update from this worker is expected for this round.
    pub(super) fn awaits(&self, worker: &str, round: u64) -> bool {
        let is_open = match &self.pace {
            RoundSchedule::Rounds => round == self.open.round && self.phase == RunPhase::Training,
            RoundSchedule::Buffered(tasks) => tasks.has_task(worker, round),
        };
        is_open && self.open.is_awaited(worker)
    }

    /// Ends a member's work without an update. The member is not assigned this round or version again.
    fn settle(&mut self, worker: &str, how: MemberState) {
        if let RoundSchedule::Buffered(tasks) = &mut self.pace {
            tasks.end_task(worker, &mut self.open);
        }
        self.open.cohort.insert(worker.to_owned(), how);
    }

    /// Returns the round that a worker is training, or in an asynchronous run the model version of its task.
    pub(super) fn round_of(&self, worker: &str) -> u64 {
        self.pace.task_of(worker, &self.open).round
    }

    /// Applies `change` to the tasks of an asynchronous run and performs the step that it returns. Does
    /// nothing in a synchronous run.
    pub(super) fn change_tasks(
        &mut self,
        out: &mut Vec<Action>,
        change: impl FnOnce(TaskScheduler<'_>) -> NextStep,
    ) {
        let RoundSchedule::Buffered(state) = &mut self.pace else { return };
        let next = change(TaskScheduler {
            rules: &self.rules,
            now: self.now,
            phase: &mut self.phase,
            state,
            roster: &mut self.roster,
            open: &mut self.open,
            out,
        });
        match next {
            NextStep::Wait => {}
            NextStep::Commit => self.open.commit(&mut self.phase, &self.pace, &self.roster, out),
            NextStep::Advance => self.advance(out),
            NextStep::Fail(reason) => self.end(RunOutcome::failed(reason), out),
        }
    }
}

/// Opening and closing a round.
impl RoundMachine {
    pub(super) fn open_if_waiting(&mut self, out: &mut Vec<Action>) {
        if self.phase == RunPhase::Waiting {
            self.try_open(out);
        }
    }

    /// Opens the next round if enough workers are available. Otherwise reports once how many are missing.
    pub(super) fn try_open(&mut self, out: &mut Vec<Action>) {
        if self.gathering.is_under_way() || self.reopens(out) {
            return;
        }

        let missing = self.missing().len();
        if missing > 0 {
            let awaited = self.gathering.awaited();
            return self.roster.publish_waiting(awaited - missing, awaited, out);
        }
        let needed = self.roster.needed(&self.rules);
        if let Some(eligible) = self.roster.shortage(self.open.round, needed, &self.rules) {
            return self.roster.publish_waiting(eligible, needed, out);
        }
        if let Some(search) = &mut self.search {
            return search.ask(&self.roster, self.now, self.rules.deadline_ms, out);
        }
        if let Some(negotiation) = &mut self.census {
            negotiation.ask_all(&self.roster, self.now, out);
            // After a pause, all connected workers may have answered already.
            return self.close_schema_negotiation(out);
        }
        if self.pace.is_buffered() {
            return self.change_tasks(out, |mut tasks| tasks.open());
        }
        let eligible = self.roster.eligible_for(self.open.round, needed, &self.rules);
        if self.rules.evaluation_only {
            // A round without a cohort is committed at once. Its evaluation then follows as in any other run, also
            // after a restart.
            let members: Vec<String> = eligible.into_iter().map(str::to_owned).collect();
            self.roster.members.extend(members);
            self.open.opened_at = self.now;
            return self.open.commit(&mut self.phase, &self.pace, &self.roster, out);
        }
        let secret = self.open.secrets.next().filter(|_| self.rules.noised);
        let chosen = if let (Some(rate), Some(secret)) = (self.rules.rate, secret) {
            secret.cohort(&eligible, rate).into_iter().map(str::to_owned).collect()
        } else {
            let size = cohort::cohort_size(eligible.len(), self.rules.fraction, self.rules.size);
            let size = cohort::limit_cohort_size(size, self.rules.min_updates);
            self.roster.observations.sample_cohort(&eligible, size, self.open.round, &self.rules)
        };
        let members: Vec<String> = eligible.into_iter().map(str::to_owned).collect();
        if self.rules.noised {
            self.open.secrets.use_next();
        }
        self.roster.members.extend(members);
        self.roster.end_waiting();
        self.open.set_cohort(chosen);
        if self.rules.secure {
            self.open.circle = self.open.names();
        }
        self.open.attempt = 0;
        self.open.rejected = 0;
        out.push(Action::Persist);
        self.begin_training(out);
        if self.open.cohort.is_empty() {
            // No worker was sampled, so the round releases only noise.
            self.try_close(out);
        }
    }

    /// Reopens a paused secure round with the same cohort, because a worker uploads for only one masking
    /// group per round. Returns false if there is no such round.
    fn reopens(&mut self, out: &mut Vec<Action>) -> bool {
        if self.open.circle.is_empty() {
            return false;
        }
        self.open.set_cohort(self.open.circle.clone());
        self.begin_training(out);
        true
    }

    /// Ends schema negotiation if every worker that was asked has answered.
    pub(super) fn close_schema_negotiation(&mut self, out: &mut Vec<Action>) {
        let may_close = self.phase == RunPhase::Waiting && self.open.declines.is_empty();
        if let Some(negotiation) = self.census.as_mut().filter(|_| may_close) {
            negotiation.close(self.rules.min_workers, out);
        }
    }

    /// Enters `Training` with the current cohort.
    pub(super) fn begin_training(&mut self, out: &mut Vec<Action>) {
        self.phase = RunPhase::Training;
        self.attempts().begin(out);
    }

    /// Once no member is still training, closes the round if it has enough updates and otherwise assigns
    /// substitutes.
    pub(super) fn try_close(&mut self, out: &mut Vec<Action>) {
        if self.pace.is_buffered() {
            return self.change_tasks(out, |mut tasks| tasks.fill(true));
        }
        if self.open.is_any_training() {
            return;
        }
        if self.open.updates() >= self.open.needed(&self.rules) {
            return self.close(out);
        }
        self.attempts().ask_substitutes(out);
    }

    /// Handles the round's deadline. Closes the round if it has enough updates, and otherwise starts another
    /// attempt. Fails the run after repeated attempts in which no worker could help.
    pub(super) fn deadline(&mut self, out: &mut Vec<Action>) {
        let late = self.open.unanswered();
        if !late.is_empty() {
            let round = self.open.round;
            let workers = late.clone();
            let stuck = self.attempts().stuck_among(&late);
            out.push(Action::Publish(RunEvent::Late { round, workers, stuck }));
        }
        if self.open.updates() >= self.open.needed(&self.rules) {
            for worker in late {
                if self.is_connected(&worker) {
                    let reason = AbandonReason::Deadline;
                    out.push(Action::Abandon { worker, round: self.open.round, reason });
                }
            }
            return self.close(out);
        }
        self.open.attempt += 1;
        self.open.count_shortfall();
        if let Some(reason) = self.unmasking().out_of_attempts() {
            if self.keeps_answers && self.open.updates() > 0 {
                return self.interrupt_analysis(reason, out);
            }
            return self.unmasking().void_incomplete(reason, out);
        }
        let substitutes = self.attempts().substitutes();
        if late.is_empty() && substitutes.is_empty() && self.open.shortfalls >= MAX_ATTEMPTS {
            let reason = format!(
                "round {} got {} of {} updates: every worker declined or was rejected {MAX_ATTEMPTS} times{}",
                self.open.round,
                self.open.updates(),
                self.open.needed(&self.rules).max(self.rules.min_updates),
                self.open.last_refusal()
            );
            return self.end(RunOutcome::failed(reason), out);
        }
        self.attempts().ask_again(&substitutes, out);
    }

    /// Returns a secure round to `Training` to collect more updates. This is safe because no worker has been
    /// asked to unmask the set yet.
    pub(super) fn wait_for_neighbours(&mut self, round: u64, out: &mut Vec<Action>) {
        if round != self.open.round || self.phase != RunPhase::Closing {
            return;
        }
        self.phase = RunPhase::Training;
        self.open.gaps = self.open.updates();
        if self.now < self.open.deadline_at { self.try_close(out) } else { self.deadline(out) }
    }

    /// Closes a round that has enough updates.
    fn close(&mut self, out: &mut Vec<Action>) {
        if !self.rules.secure {
            return self.open.commit(&mut self.phase, &self.pace, &self.roster, out);
        }
        self.open.exclude_mismatched_masks();
        self.phase = RunPhase::Closing;
        out.push(Action::Seal { round: self.open.round });
    }

    /// Skips a secure round that workers have already completed. Returns whether the open round is such a
    /// round.
    pub(super) fn skip_lost_round(&mut self, out: &mut Vec<Action>) -> bool {
        let is_lost = self.open.round < self.open.lost;
        if is_lost && let Err(reason) = self.unmasking().skip_completed_round(out) {
            self.end(RunOutcome::failed(reason), out);
        }
        is_lost
    }

    /// Provides the round's set of masked updates once it is durable. Send [`super::Event::Sealed`] next, or
    /// [`super::Event::Start`] after a restart. `counted` names the workers whose updates are in the set.
    pub fn provide_sealed_set(&mut self, closing: masks::UnmaskingPhase, counted: &[String]) {
        self.unmasking().adopt_sealed_set(closing, counted);
    }

    /// Returns the members whose site owners must fix a failed secure-aggregation check, each with the
    /// problem.
    pub fn objections(&self) -> impl Iterator<Item = (&str, &str)> {
        self.open.objections(&self.roster, &self.rules)
    }

    /// Returns the workers that can still help to unmask the sum, and how many of them are needed.
    pub fn awaited_helpers(&self) -> Option<(Vec<String>, usize)> {
        self.closing.as_deref().filter(|_| self.phase == RunPhase::Closing).map(secure::awaited_helpers)
    }

    /// Returns the view that requests updates.
    pub(super) fn attempts(&mut self) -> RoundAttempts<'_> {
        let Self { rules, now, pace, roster, open, .. } = self;
        RoundAttempts { rules, now: *now, pace, roster, open }
    }

    /// Returns the view that unmasks a secure round.
    pub(super) fn unmasking(&mut self) -> Unmasking<'_> {
        let Self { rules, now, pace, roster, phase, open, closing, .. } = self;
        Unmasking { rules, now: *now, pace, roster, phase, open, closing }
    }
}
