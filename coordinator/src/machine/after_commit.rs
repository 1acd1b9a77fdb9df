//! The steps after a commit: notifying the cohort, federated evaluation, early stopping, the choice of the
//! next phase, and the end of the run.

use super::{
    Action, MachineTimer, MemberState, Millis, RoundMachine, RunOutcome, RunPhase, UpdateRejection,
    WorkerReport, score_sums::ScoreSums,
};
use algorithms::evaluation::{EvaluationSummary, SitePanel, TRAIN_LOSS};
use privacy::NoisePlan;
use proto::{
    alert::AlertKind,
    digest::Digest,
    event::{RoundMetrics, RunEvent},
    score_sums::{SumPlan, SumReport},
    v1::{AbandonReason, RunAlert},
};
use spec::{EvaluationSpec, RunSpec, SpecError};

impl RoundMachine {
    /// Changes the number of rounds, for an analysis that turns out to be complete. Call before
    /// [`super::Event::Committed`].
    pub fn set_rounds(&mut self, rounds: u64) {
        self.rules.rounds = rounds;
    }

    /// Returns how many workers the next round needs.
    pub fn needed_workers(&self) -> usize {
        self.roster.needed(&self.rules)
    }

    /// Notifies the cohort that the round is durable, and moves on to evaluation or the next round.
    pub(super) fn confirm_commit(&mut self, round: u64, digest: Digest, out: &mut Vec<Action>) {
        if self.phase != RunPhase::Committing || round != self.open.round {
            return;
        }
        if self.pace.is_buffered() {
            return self.change_tasks(out, |mut tasks| tasks.confirm(digest));
        }
        let participants = self.open.updates();
        if !self.rules.evaluation_only {
            out.push(Action::Publish(RunEvent::RoundCommitted { round, participants, model_digest: digest }));
        }
        for (worker, member) in std::mem::take(&mut self.open.cohort) {
            let included = matches!(member, MemberState::Counted(_));
            if let MemberState::Counted(stats) = member {
                self.roster.observations.record_update(&worker, stats, self.rules.sampler);
                self.roster.count(&worker, round);
            }
            if self.is_connected(&worker) {
                out.push(Action::Closed { worker, round, included });
            }
        }
        self.open.clear_after_commit(participants, &mut self.roster, &self.rules);
        self.closing = None;
        self.open.round += 1;
        self.open.secrets.secret = None;
        let every = self.rules.federated_every;
        let is_last = self.open.round == self.rules.rounds;
        if every > 0 && (self.open.round.is_multiple_of(every) || is_last) {
            self.evaluate(out);
        } else {
            self.advance(out);
        }
    }

    /// Asks the workers that a round would wait for to evaluate the last committed round.
    fn evaluate(&mut self, out: &mut Vec<Action>) {
        let is_asked = |worker: &&String| {
            !self.roster.is_quarantined(worker) || (self.is_connected(worker) && !self.rules.evaluation_only)
        };
        let workers = self.roster.awaited().filter(is_asked).cloned().collect();
        self.phase = RunPhase::Evaluating;
        let round = self.open.round - 1;
        self.evaluation.begin(workers, round, &self.roster, out);
        self.evaluation.watch(self.now);
        out.push(Action::Arm {
            token: MachineTimer::Evaluation { round },
            at: self.now + self.rules.evaluation_ms,
        });
        self.close_evaluation(out);
    }

    /// Repeats an interrupted evaluation with the workers that are connected or reconnect in time.
    pub(super) fn resume_evaluation(&mut self, out: &mut Vec<Action>) {
        self.evaluation.unevaluated = false;
        self.evaluate(out);
    }

    /// Handles the deadline of an evaluation's step. Like a round, it asks the required workers again, and continues
    /// without the others.
    pub(super) fn evaluation_deadline(&mut self, round: u64, out: &mut Vec<Action>) {
        let (awaited, silence_ms) = (self.evaluation.awaiting.iter(), self.rules.evaluation_silence_ms);
        if self.evaluation.motions.working_until(awaited.map(String::as_str), silence_ms, self.now).is_some()
        {
            let at = self.now + self.rules.evaluation_ms;
            return out.push(Action::Arm { token: MachineTimer::Evaluation { round }, at });
        }
        self.evaluation.awaiting.retain(|worker| self.roster.is_required(worker));
        if self.evaluation.awaiting.is_empty() {
            return self.close_evaluation(out);
        }
        let connected = self.evaluation.awaiting.iter().filter(|worker| self.is_connected(worker));
        out.extend(connected.map(|worker| Action::Evaluate { worker: worker.clone(), round }));
        let at = self.now + self.rules.evaluation_ms;
        out.push(Action::Arm { token: MachineTimer::Evaluation { round }, at });
    }

    pub(super) fn evaluated(
        &mut self,
        worker: &str,
        round: u64,
        report: WorkerReport,
        out: &mut Vec<Action>,
    ) {
        let is_asked = self.phase == RunPhase::Evaluating && round + 1 == self.open.round;
        if is_asked && self.evaluation.report(worker, report) {
            self.close_evaluation(out);
        }
    }

    /// Stops waiting for a worker's report.
    pub(super) fn evaluate_without(&mut self, worker: &str, out: &mut Vec<Action>) {
        if self.phase == RunPhase::Evaluating && self.evaluation.awaiting.remove(worker) {
            self.close_evaluation(out);
        }
    }

    pub(super) fn close_evaluation(&mut self, out: &mut Vec<Action>) {
        self.request_masked_vectors(out);
        if let Some((found, mut summary)) = self.evaluation.finish(self.rules.min_workers) {
            let figure = self
                .rules
                .criteria
                .as_ref()
                .and_then(|criteria| criteria.best.find(|name| summary.figures.get(name)));
            summary.selection_panel = figure.map(|figure| figure.coverage.panel);
            summary.unscored = self.evaluation.unscored(&found, &summary, &self.roster);
            self.evaluation.summary = Some((self.open.round - 1, summary));
            out.push(Action::FederatedDone { round: self.open.round - 1, found: Box::new(found) });
            self.advance(out);
        }
    }

    /// Makes evaluations use masked or noised sums if the run needs them. `noise` is the plan of a private run.
    ///
    /// # Errors
    /// Fails if `noise` does not cover the run's evaluations.
    pub fn with_score_sums(mut self, spec: &RunSpec, noise: Option<&NoisePlan>) -> Result<Self, SpecError> {
        self.evaluation.sums = ScoreSums::new(spec, noise)?.map(Box::new);
        Ok(self)
    }

    /// Returns the plan of a masked sum that is being collected. While there is one, [`Action::Evaluate`] asks for a
    /// site's vector.
    pub fn sum_plan(&self) -> Option<&SumPlan> {
        self.evaluation.sums.as_ref()?.plan()
    }

    /// Like [`Self::handle`], for a site's offer or vector.
    pub fn handle_sum_report(
        &mut self,
        worker: &str,
        round: u64,
        report: SumReport,
        now: Millis,
    ) -> Vec<Action> {
        self.now = now;
        let mut out = Vec::new();
        if self.phase == RunPhase::Evaluating
            && round == self.open.round - 1
            && self.evaluation.awaiting.contains(worker)
            && self.evaluation.sums.as_mut().is_some_and(|sums| sums.add(worker, report))
        {
            self.evaluate_without(worker, &mut out);
        }
        out
    }

    /// Starts the second step of a masked evaluation once no offer is pending.
    fn request_masked_vectors(&mut self, out: &mut Vec<Action>) {
        let at = self.now + self.rules.evaluation_ms;
        let sums = self.evaluation.sums.as_mut().filter(|_| self.evaluation.awaiting.is_empty());
        if let Some(sites) = sums.and_then(|sums| sums.choose_sites(&self.rules, &self.roster, at)) {
            let round = self.open.round - 1;
            out.extend(sites.iter().map(|site| Action::Evaluate { worker: site.clone(), round }));
            out.push(Action::Arm { token: MachineTimer::Evaluation { round }, at });
            self.evaluation.awaiting = sites;
        }
    }

    /// Sets when a total that comes from one site is shown.
    #[must_use]
    pub fn with_single_site_totals(mut self, rule: super::SingleSiteTotals) -> Self {
        self.evaluation.single_site_totals = rule;
        self
    }

    /// Returns the summary of a round's federated evaluation, until the next one ends.
    pub fn evaluation_summary(&self, round: u64) -> Option<&EvaluationSummary> {
        self.evaluation
            .summary
            .as_ref()
            .filter(|(evaluated, _)| *evaluated == round)
            .map(|(_, summary)| summary)
    }

    /// Returns the value with which a round competes for the best model, and any warning to publish. A round whose sites are
    /// not comparable has no value, and its summary gets a note.
    pub fn selection_score(
        &mut self,
        evaluation: &EvaluationSpec,
        line: &RoundMetrics,
        summary: Option<&mut EvaluationSummary>,
    ) -> (Option<f64>, Option<RunEvent>) {
        let Some(value) = line.selection_metric(evaluation) else {
            let warning = line.missing_metric(evaluation).filter(|_| !self.evaluation.is_missing_reported);
            self.evaluation.is_missing_reported |= warning.is_some();
            return (None, warning);
        };
        let panel = if evaluation.best.as_ref().is_some_and(|best| best.metric == TRAIN_LOSS) {
            // Sampled cohorts differ by design.
            let is_sampled = self.rules.size.is_some()
                || self.rules.fraction.or(self.rules.rate).is_some_and(|share| share < 1.0);
            (!is_sampled && !self.pace.is_buffered()).then(|| SitePanel::from_count(line.participants))
        } else {
            summary.as_ref().and_then(|summary| summary.selection_panel)
        };
        let score = algorithms::evaluation::RoundScore { round: line.round, value };
        let (value, note) = (panel.zip(evaluation.best.as_ref()))
            .map_or((Some(value), None), |(panel, best)| {
                self.evaluation.selection.admit(score, panel, best.goal())
            });
        if let Some(summary) = summary {
            summary.notes.extend(note.clone().filter(|note| !summary.notes.contains(note)));
        }
        let warning = note.map(|note| RunEvent::Alert {
            alert: RunAlert::new(AlertKind::MetricMissing, "", note, ""),
            cause: None,
        });
        (value, warning)
    }

    /// Records a round's value of the selection metric, or `None` if it has no value.
    pub(super) fn record_score(&mut self, round: u64, value: Option<f64>, out: &mut Vec<Action>) {
        let Some(criteria) = &self.rules.criteria else { return };
        self.evaluation.selection.record(round, value, criteria);
        if self.phase == RunPhase::Judging {
            self.advance(out);
        } else if self.phase == RunPhase::Training && self.pace.is_buffered() {
            self.stop_early_if_due(out);
        }
    }

    /// Stops the run early if its metric has not improved for long enough. Returns whether the run was
    /// stopped.
    pub(super) fn stop_early_if_due(&mut self, out: &mut Vec<Action>) -> bool {
        let criteria = self.rules.criteria.as_ref();
        let Some(reason) = criteria.and_then(|criteria| self.evaluation.reason_to_stop(criteria)) else {
            return false;
        };
        self.end(RunOutcome::Stopped(reason), out);
        true
    }

    /// Returns whether a pending evaluation could stop the run early. If so, the next round must wait for it.
    pub(super) fn awaits_score(&self) -> bool {
        let selection = &self.evaluation.selection;
        let may_end = |criteria| selection.may_stop(criteria, self.open.round, self.rules.rounds);
        !self.pace.is_buffered() && self.rules.criteria.as_ref().is_some_and(may_end)
    }

    /// Opens the next round, enters a phase that precedes it, or ends the run.
    pub(super) fn advance(&mut self, out: &mut Vec<Action>) {
        if self.evaluation.unevaluated {
            self.resume_evaluation(out);
        } else if let Some(reason) = self.open.take_void_failure(self.rules.rounds) {
            // The same problem would also void the next round.
            self.end(RunOutcome::Failed(reason), out);
        } else if self.open.round >= self.rules.rounds {
            self.end(RunOutcome::Finished, out);
        } else if let Some(reason) = self.spent.clone() {
            self.end(RunOutcome::Exhausted(reason), out);
        } else if self.stop_early_if_due(out) {
            // `stops` has ended the run.
        } else if self.paused {
            if self.pace.is_buffered() {
                self.abandon_round(AbandonReason::Paused, out);
            }
            self.phase = RunPhase::Paused;
            out.push(Action::Persist);
        } else if self.awaits_score() {
            self.phase = RunPhase::Judging;
        } else if self.pace.is_buffered() && !self.roster.members.is_empty() {
            if self.gathering.awaits_approvals() {
                self.abandon_round(AbandonReason::Paused, out);
                self.phase = RunPhase::Waiting;
                return out.push(Action::Persist);
            }
            self.change_tasks(out, |mut tasks| tasks.open_next());
        } else if !self.skip_lost_round(out) {
            self.phase = RunPhase::Waiting;
            self.try_open(out);
        }
    }
}

/// Ending the run.
impl RoundMachine {
    /// Abandons the open round as a pause does, and opens it again as soon as nothing holds it back.
    pub(super) fn reopen(&mut self, out: &mut Vec<Action>) {
        if self.phase == RunPhase::Training {
            self.abandon_round(AbandonReason::Paused, out);
            self.phase = RunPhase::Paused;
            self.persist(out);
            self.advance(out);
        }
    }

    /// Abandons the work in progress and notifies the workers that are doing it.
    pub(super) fn abandon_round(&mut self, reason: AbandonReason, out: &mut Vec<Action>) {
        for worker in std::mem::take(&mut self.open.cohort).into_keys() {
            if self.is_connected(&worker) {
                let round = self.round_of(&worker);
                out.push(Action::Abandon { worker, round, reason });
            }
        }
        if let Some(search) = &mut self.search {
            search.abandon(reason, &self.roster, out);
        }
        if let Some(negotiation) = &mut self.census {
            negotiation.stop(reason, &self.roster, out);
        }
        self.pace.abandon(reason != AbandonReason::Paused, &mut self.open);
        self.evaluation.awaiting.clear();
        out.push(Action::DropUploads);
    }

    pub(super) fn end(&mut self, end: RunOutcome, out: &mut Vec<Action>) {
        match end {
            RunOutcome::Failed(_) => self.abandon_round(AbandonReason::Failed, out),
            RunOutcome::Exhausted(_) | RunOutcome::Stopped(_) => {
                self.abandon_round(AbandonReason::Finished, out);
            }
            RunOutcome::Finished | RunOutcome::Cancelled => {}
        }
        self.open.secrets.secret = None;
        // Workers erase their keys when a run ends, so a resumed run needs a new masking group.
        self.open.circle.clear();
        self.closing = None;
        self.evaluation.selection.reset_patience();
        self.pace.abandon(true, &mut self.open);
        self.phase = RunPhase::Ended(end.clone());
        out.push(Action::End(end));
    }

    /// Ends the run before the first round that would exceed the privacy budget.
    pub(super) fn exhaust_budget(&mut self, round: u64, reason: String, out: &mut Vec<Action>) {
        if round > self.open.round || self.phase == RunPhase::Evaluating {
            // `advance` ends the run.
            self.spent = Some(reason);
        } else {
            self.end(RunOutcome::Exhausted(reason), out);
        }
    }
}

impl RoundMachine {
    /// Rejects accepted updates of a round that is about to be committed. If there are any, the returned actions replace
    /// the commit. Such a worker may be honest, so this does not count towards quarantine.
    pub(crate) fn retract(&mut self, outliers: Vec<(String, UpdateRejection)>) -> Option<Vec<Action>> {
        if outliers.is_empty() {
            return None;
        }
        let mut out = Vec::new();
        self.phase = RunPhase::Training;
        for (worker, rejection) in outliers {
            self.open.note_rejection(&worker, self.open.round, &rejection, &mut out);
            self.open.note_refusal(&worker, &rejection.detail);
            self.open.cohort.insert(worker, MemberState::Rejected(rejection.reason));
        }
        if self.now < self.open.deadline_at {
            self.try_close(&mut out);
        } else {
            self.deadline(&mut out);
        }
        Some(out)
    }

    /// Makes each round wait for at least this many workers, and need as many updates. Evaluations then wait for every
    /// member. A later call replaces the number.
    pub fn require_sites(&mut self, sites: usize) {
        let (workers, updates) =
            *self.own_minimums.get_or_insert((self.rules.min_workers, self.rules.min_updates));
        (self.rules.min_workers, self.rules.min_updates) = (workers.max(sites), updates.max(sites));
        self.roster.requires_all = true;
    }
}
