//! The state machine of one run. It selects workers, accepts updates and decides when a round closes. It is
//! pure: `handle(event, now)` returns actions for a driver to perform, and it uses no clock, socket, disk or
//! tensor.
//!
//! ```text
//! Waiting ──enough workers──▶ Training ──all settled, or deadline with enough──▶ Committing
//!    ▲                            │ ▲ deadline with too few: substitutes               │ disk confirmed
//!    └────────── resume ── Paused ┘ └───────────── Evaluating ◀── federated ───────────┤
//!                                                                Ended ◀── last round ─┘
//! ```
//!
//! With secure aggregation, the `Closing` phase lies between `Training` and `Committing`: workers help to
//! unmask the sum. With early stopping, the run waits in `Judging` while a pending evaluation could end it.
//!
//! The machine keeps three invariants:
//!
//! * An update is aggregated at most once. A repeated upload from a member whose update was accepted gets
//!   the reply `duplicate`.
//! * Workers receive `RoundClosed`, and advance their client state, only after the commit is durable.
//! * Every phase either has a timer that ends it, or has published a `Waiting` event that says what it waits
//!   for.
//!
//! `lifecycle` and `after_commit` hold the phase transitions. The state is split into independent parts: the workers
//! (`roster`), the open round (`open_round`), evaluations (`evaluation`), asynchronous tasks (`schedule`,
//! `tasks`), and the requests before the first round (`initial_model`, `schema_negotiation`). `attempts` and
//! `secure` borrow some of them to request updates and to unmask sums.

mod after_commit;
mod attempts;
pub(crate) mod declines;
mod evaluation;
mod initial_model;
mod lifecycle;
mod mask_exclusions;
mod objections;
mod open_round;
pub(crate) mod query_coverage;
mod relay_sum;
mod roster;
mod sampling;
mod schedule;
mod schema_negotiation;
mod score_sums;
pub(crate) mod secret;
mod secrets;
mod secure;
mod settings;
pub(crate) mod stalls;
mod start_barrier;
mod states;
mod stragglers;
mod tasks;
#[cfg(test)]
mod tests;
mod types;

pub use evaluation::{FederatedEvaluation, MissingScores, PredictionTotals, SingleSiteTotals, WorkerReport};
pub use initial_model::ModelSearch;
pub(crate) use open_round::masked_updates_needed;
pub use sampling::{WorkerProfile, needs_profiles};
pub use schedule::{AsyncState, BufferedUpdate};
pub use schema_negotiation::SchemaNegotiation;
pub use secure::HelperAnswer;
pub(crate) use secure::MASKED_METADATA;
pub use settings::MachineSettings;
pub use states::{MemberState, RunOutcome, RunPhase, UpdateRejection, UploadDecision};
pub use types::{
    AcceptedUpdate, Action, Event, MachineTimer, Millis, OperatorCommand, RestoredState, RoundOpening,
    StoredUpdate, UpdateStats,
};

use algorithms::evaluation::ModelSelection;
use evaluation::EvaluationState;
use open_round::OpenRound;
use proto::{
    event::{BestRound, RunEvent},
    v1::{AbandonReason, RejectReason},
};
use roster::WorkerRoster;
use schedule::RoundSchedule;
use secret::RoundSecret;
use serde::{Deserialize, Serialize};
use start_barrier::StartBarrier;
use states::WorkerDecline;
use std::collections::{BTreeMap, BTreeSet};

/// The state machine of one run. After a restart, the coordinator rebuilds it from [`RestoredState`]. An
/// asynchronous simulation instead saves it between events as one flat JSON object.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RoundMachine {
    rules: MachineSettings,
    /// Time of the event that is being handled.
    now: Millis,
    phase: RunPhase,
    /// Whether an operator paused the run.
    paused: bool,
    /// Why the privacy budget allows no further round.
    spent: Option<String>,
    #[serde(flatten)]
    roster: WorkerRoster,
    #[serde(flatten)]
    open: OpenRound,
    #[serde(flatten)]
    evaluation: EvaluationState,
    #[serde(rename = "flow")]
    pace: RoundSchedule,
    /// The request for a custom model's initial weights. Not used in simulations.
    #[serde(skip)]
    search: Option<ModelSearch>,
    /// Schema negotiation, until the schema is fixed. Not used in simulations.
    #[serde(skip)]
    census: Option<SchemaNegotiation>,
    /// The conditions that delay the first round. Not used in simulations.
    #[serde(skip)]
    gathering: StartBarrier,
    /// The set of masked updates that is being unmasked. Not used in simulations.
    #[serde(skip)]
    closing: Option<Box<masks::UnmaskingPhase>>,
    /// Whether the run pauses when a site cannot answer, instead of failing. Not used in simulations.
    #[serde(skip)]
    keeps_answers: bool,
    /// Why the run has paused itself, until the driver takes the reason.
    #[serde(skip)]
    pause_reason: Option<String>,
    /// The run file's `min_workers` and `min_updates`, once `require_sites` has raised them.
    #[serde(skip)]
    own_minimums: Option<(usize, usize)>,
}

impl RoundMachine {
    /// Creates a machine for a new or stored run. Send [`Event::Start`] to start it.
    pub fn new(rules: MachineSettings, restored: RestoredState) -> Self {
        let roster = WorkerRoster::restore(&restored);
        let mut open = OpenRound::restore(restored.round, restored.opening);
        open.is_spent = restored.spent == Some(restored.round);
        if rules.secure {
            open.circle = open.names();
        }
        let pace = RoundSchedule::new(rules.asynchronous, restored.async_state);
        if let Some(async_state) = pace.async_state() {
            open.cohort.clear();
            open.add_members(&async_state.tasks.keys().cloned().collect::<Vec<_>>());
        }
        Self {
            rules,
            now: 0,
            phase: RunPhase::Waiting,
            paused: restored.paused,
            spent: None,
            roster,
            open,
            evaluation: EvaluationState::restore(restored.selection),
            pace,
            search: restored.needs_model.then(ModelSearch::default),
            census: restored.needs_schema.then(SchemaNegotiation::default),
            gathering: StartBarrier::new(restored.awaited),
            closing: None,
            keeps_answers: false,
            pause_reason: None,
            own_minimums: None,
        }
    }

    /// Handles an event and returns the actions that the driver must perform, in order.
    pub fn handle(&mut self, event: Event, now: Millis) -> Vec<Action> {
        self.now = now;
        let mut out = Vec::new();
        if matches!(self.phase, RunPhase::Ended(_)) {
            // Late updates still get a reply, whether they are valid or not.
            if let Event::Update { worker, round, .. }
            | Event::Stored { worker, round, .. }
            | Event::Rejected { worker, round, .. } = event
            {
                out.push(Action::Verdict { worker: worker.clone(), decision: self.offer(&worker, round) });
            } else if let Event::Summed { round, updates } = event {
                self.count_sum(round, updates, &mut out);
            } else if let Event::Judged { round, value } = event {
                // The scores of the last rounds arrive after the run has ended.
                self.record_score(round, value, &mut out);
            }
            return out;
        }
        match event {
            Event::Start => self.start(&mut out),
            Event::Gathered => {
                self.gathering.end();
                self.open_if_waiting(&mut out);
            }
            Event::AwaitApprovals { on } => {
                self.gathering.await_approvals(on);
                self.open_if_waiting(&mut out);
            }
            Event::Reopen => self.reopen(&mut out),
            Event::Withdrawn { worker } => self.withdrawn(&worker, &mut out),
            Event::Joined { worker } => self.joined(&worker, &mut out),
            Event::Left { worker } => self.left(&worker, &mut out),
            Event::Update { worker, round, facts: stats } => self.update(&worker, round, stats, &mut out),
            Event::Summed { round, updates } => self.count_sum(round, updates, &mut out),
            Event::Stored { worker, round, facts: stats, kept } => {
                self.stored(&worker, round, stats, kept, &mut out);
            }
            Event::Rejected { worker, round, reason, detail } => {
                self.reject(&worker, round, UpdateRejection { reason, detail }, &mut out);
            }
            Event::Declined { worker, round, reason, detail, cause } => {
                self.decline(&worker, round, &WorkerDecline { reason, detail, cause }, &mut out);
            }
            Event::Progress { worker, round, mark } => {
                if self.awaits(&worker, round) {
                    self.open.motions.report(&worker, mark, self.now);
                } else if self.phase == RunPhase::Evaluating && round == self.open.round - 1 {
                    self.evaluation.motions.report(&worker, mark, self.now);
                }
            }
            Event::Described { worker, text } => {
                if self.census.as_mut().is_some_and(|census| census.record_description(worker, text)) {
                    self.close_schema_negotiation(&mut out);
                }
            }
            Event::SumsNeeded => {
                self.census.iter_mut().for_each(|census| census.ask_again(&self.roster, self.now, &mut out));
            }
            Event::Evaluated { worker, round, report } => self.evaluated(&worker, round, report, &mut out),
            Event::Judged { round, value } => self.record_score(round, value, &mut out),
            Event::Sealed { round } => {
                if round == self.open.round {
                    self.unmasking().begin_closing(&mut out);
                }
            }
            Event::Answered { worker, round, answer } => {
                self.unmasking().answered(&worker, round, answer, &mut out);
            }
            Event::Objects { worker, round, detail, cause } => {
                self.handle_objection(&worker, round, detail, cause, &mut out);
            }
            Event::Ahead { worker, last } => {
                if self.unmasking().note_ahead(&worker, last) {
                    self.skip_lost_round(&mut out);
                }
            }
            Event::Unmasked { round, fault } => self.unmasking().unmasked(round, fault, &mut out),
            Event::Short { round } => self.wait_for_neighbours(round, &mut out),
            Event::Spoilt { round, reason, worker } => {
                if round == self.open.round && self.phase == RunPhase::Closing {
                    self.unmasking().void(reason, worker, &mut out);
                }
            }
            Event::Timer(token) => self.timer(token, &mut out),
            Event::Committed { round, digest } => self.confirm_commit(round, digest, &mut out),
            Event::Failed { reason } => self.end(RunOutcome::Failed(reason), &mut out),
            Event::Spent { round, reason } => self.exhaust_budget(round, reason, &mut out),
            Event::Command(command) => self.command(command, &mut out),
            Event::Quarantine { worker, on } => self.set_quarantine(&worker, on, &mut out),
        }
        self.stop_if_declined(&mut out);
        out
    }

    /// Marks a run as ended. Used for runs that had ended before the coordinator restarted.
    pub fn set_ended(&mut self, end: RunOutcome) {
        self.phase = RunPhase::Ended(end);
    }

    /// Schedules a repeat of the last committed round's interrupted federated evaluation. Call before
    /// [`Event::Start`].
    pub fn evaluate_again(&mut self) {
        self.evaluation.unevaluated = self.rules.federated_every > 0 && self.open.round > 0;
    }

    /// Prevents a round from opening until [`Event::Gathered`], so that the driver can report several workers
    /// one by one.
    pub fn hold_start(&mut self) {
        self.gathering.begin();
    }

    /// Returns whether the next round waits for site owners to approve the run.
    pub fn awaits_approvals(&self) -> bool {
        self.gathering.awaits_approvals()
    }

    /// Returns the workers that the first round still waits for, even if enough others are connected.
    pub fn missing(&self) -> Vec<&str> {
        if self.roster.members.is_empty() { self.gathering.missing(&self.roster) } else { Vec::new() }
    }

    /// Sets each worker's label distribution for the sampler. Only a simulation knows these.
    pub fn set_label_histograms(&mut self, histograms: BTreeMap<String, Vec<f64>>) {
        self.roster.observations.histograms = histograms;
    }

    /// Takes the workers that are no longer excluded for their masks.
    pub(crate) fn take_readmitted(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.open.exclusions.readmitted)
    }

    /// Returns what to report about masks that differ in the open round: `reason`, unless a restored backup explains them.
    pub(crate) fn explain_mask_mismatch(&self, reason: String) -> String {
        if self.open.may_have_lost_masks() { secure::LOST_MASKS.to_owned() } else { reason }
    }

    /// Returns whether the driver must provide a secret before the next event.
    pub fn needs_secret(&self) -> bool {
        self.rules.noised && self.open.secrets.fresh.is_none()
    }

    /// Provides a random secret from the operating system for the next round that opens.
    pub fn provide_secret(&mut self, secret: RoundSecret) {
        self.open.secrets.fresh = Some(secret);
    }

    /// Returns the run's settings.
    pub fn rules(&self) -> &MachineSettings {
        &self.rules
    }

    /// Returns the current phase.
    pub fn phase(&self) -> &RunPhase {
        &self.phase
    }

    /// Returns whether an operator paused the run.
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Returns the number of committed rounds, which is also the number of the open or next round.
    pub fn round(&self) -> u64 {
        self.open.round
    }

    /// Returns the time at which the current round opened.
    pub fn opened_at(&self) -> Millis {
        self.open.opened_at
    }

    /// Returns the current round's first deadline, or `None` without a timeout and in an asynchronous run, where each
    /// task has a deadline.
    pub fn first_deadline(&self) -> Option<Millis> {
        (!self.pace.is_buffered() && self.rules.silence_ms.is_none())
            .then(|| self.open.opened_at + self.rules.deadline_ms)
    }

    /// Returns the members of the current round and their states.
    pub fn cohort(&self) -> &BTreeMap<String, MemberState> {
        &self.open.cohort
    }

    /// Returns how many times a worker was sampled for this round. Its update counts that many times.
    pub fn draws(&self, worker: &str) -> usize {
        self.open.draws(worker)
    }

    /// Returns the secret of the open round.
    pub fn secret(&self) -> Option<&RoundSecret> {
        self.open.secrets.secret.as_ref()
    }

    /// Returns the state to persist for an open round, or for an abandoned round whose secret must be reused.
    pub fn opening(&self) -> Option<RoundOpening> {
        self.open.opening()
    }

    /// Returns the state to persist for an asynchronous run.
    pub fn async_state(&self) -> Option<&AsyncState> {
        self.pace.async_state()
    }

    /// Returns the connected workers, in name order.
    pub fn connected(&self) -> impl Iterator<Item = &String> {
        self.roster.connected()
    }

    /// Returns whether a worker is connected.
    pub fn is_connected(&self, worker: &str) -> bool {
        self.roster.is_connected(worker)
    }

    /// Returns whether a member was reported as stalled and has made no progress since.
    pub fn is_stuck(&self, worker: &str) -> bool {
        self.open.motions.is_reported(worker)
            && self.open.is_stalled(worker, &self.roster, self.now, &self.rules)
    }

    /// Returns every worker that has ever been a candidate for a cohort.
    pub fn members(&self) -> &BTreeSet<String> {
        &self.roster.members
    }

    /// Returns, for each worker, the last committed round that included its update.
    pub fn committed(&self) -> &BTreeMap<String, u64> {
        &self.roster.committed
    }

    /// Returns, for each worker, the number of rounds that included its update.
    pub fn participations(&self) -> &BTreeMap<String, u64> {
        &self.roster.participations
    }

    /// Returns the profiles of workers with accepted updates. Empty unless the sampler uses profiles.
    pub fn profiles(&self) -> &BTreeMap<String, WorkerProfile> {
        &self.roster.observations.profiles
    }

    /// Returns the best-round selection, or `None` if the run does not select a best round.
    pub fn selection(&self) -> Option<&ModelSelection> {
        self.rules.criteria.as_ref().map(|_| &self.evaluation.selection)
    }

    /// Returns the best round so far, with the name of its metric.
    pub fn best(&self) -> Option<BestRound> {
        let criteria = self.rules.criteria.as_ref()?;
        Some(BestRound::new(&criteria.best, self.evaluation.selection.best()?))
    }

    /// Returns the state of the request for the initial model, until the model is known.
    pub fn model_search(&self) -> Option<&ModelSearch> {
        self.search.as_ref()
    }

    /// Returns the state of schema negotiation while it is in progress.
    pub fn schema_negotiation(&self) -> Option<&SchemaNegotiation> {
        self.census.as_ref()
    }

    /// Returns whether a timer is obsolete, so that the driver may drop it early.
    pub fn is_timer_obsolete(&self, token: &MachineTimer) -> bool {
        let task = |worker| self.async_state().and_then(|async_state| async_state.tasks.get(worker));
        matches!(token, MachineTimer::Task { worker, version } if task(worker) != Some(version))
    }

    /// Returns whether complete uploads must wait for the current commit, because they cannot be persisted
    /// during it.
    pub fn defers_uploads(&self) -> bool {
        self.pace.is_buffered() && self.phase == RunPhase::Committing
    }

    /// Decides whether a worker may upload an update for this round. Called before the payload is sent.
    pub fn offer(&self, worker: &str, round: u64) -> UploadDecision {
        if self.roster.committed.get(worker) == Some(&round) {
            return UploadDecision::Duplicate;
        }
        if self.roster.is_quarantined(worker) {
            return UploadDecision::reject(
                RejectReason::Quarantined,
                "an operator has to release this worker first",
            );
        }
        if let Some(search) = &self.search {
            return search.offer(worker);
        }
        if let RoundSchedule::Buffered(tasks) = &self.pace {
            return tasks.offer(worker, round, &self.open, &self.phase);
        }
        self.open.offer(worker, round, &self.phase, &self.rules)
    }

    fn start(&mut self, out: &mut Vec<Action>) {
        self.gathering.arm(self.now + self.rules.deadline_ms, out);
        let keyless = std::mem::take(&mut self.roster.keyless);
        // A worker that is waited for may be sampled, and a masking group needs the keys of all its members.
        let members =
            self.roster.members.iter().filter(|worker| !(self.rules.secure && keyless.contains(*worker)));
        for worker in members.chain(self.open.cohort.keys()).cloned().collect::<BTreeSet<_>>() {
            self.roster.lose(&worker, self.now, self.rules.rejoin_ms, out);
        }
        if self.closing.is_some() {
            // Once helpers have been asked, the round must unmask this set or none.
            self.unmasking().begin_closing(out);
        } else if self.open.is_spent {
            let reason =
                "the run ended during this round, and workers never take part in a round twice".to_owned();
            self.unmasking().void(reason, None, out);
        } else if self.paused {
            self.phase = RunPhase::Paused;
            self.open.cohort.clear();
            self.pace.abandon(false, &mut self.open);
        } else if self.evaluation.unevaluated {
            self.resume_evaluation(out);
        } else if self.open.round >= self.rules.rounds {
            self.end(RunOutcome::Finished, out);
        } else if self.stop_early_if_due(out) {
            // The run had stopped early, but the coordinator went down before that was persisted.
        } else if self.async_state().is_some_and(|async_state| *async_state != AsyncState::default()) {
            self.change_tasks(out, |mut tasks| tasks.resume());
        } else if self.open.cohort.is_empty() && self.awaits_score() {
            self.phase = RunPhase::Judging;
        } else if self.open.cohort.is_empty() {
            self.try_open(out);
        } else {
            out.push(Action::Publish(RunEvent::Resumed { round: self.open.round }));
            self.begin_training(out);
        }
    }

    fn command(&mut self, command: OperatorCommand, out: &mut Vec<Action>) {
        match command {
            OperatorCommand::Pause if !self.paused => {
                self.paused = true;
                out.push(Action::Publish(RunEvent::Paused {}));
                // A commit or evaluation in progress finishes first, and `advance` then sees the flag.
                if matches!(self.phase, RunPhase::Waiting | RunPhase::Training) {
                    self.abandon_round(AbandonReason::Paused, out);
                    self.phase = RunPhase::Paused;
                }
                self.persist(out);
            }
            OperatorCommand::Resume if self.paused => {
                self.paused = false;
                out.push(Action::Publish(RunEvent::Resumed { round: self.open.round }));
                self.persist(out);
                if self.phase == RunPhase::Paused {
                    self.advance(out);
                }
            }
            OperatorCommand::Cancel => {
                self.abandon_round(AbandonReason::Cancelled, out);
                self.end(RunOutcome::Cancelled, out);
            }
            OperatorCommand::Pause | OperatorCommand::Resume => {}
        }
    }

    /// Requests that the state be persisted, except during a commit: the disk may already be ahead of the
    /// driver's record. In that case `advance` persists later.
    fn persist(&self, out: &mut Vec<Action>) {
        if self.phase != RunPhase::Committing {
            out.push(Action::Persist);
        }
    }

    fn timer(&mut self, token: MachineTimer, out: &mut Vec<Action>) {
        match token {
            MachineTimer::Deadline { round, attempt } => {
                // A round that was abandoned and reopened has a later deadline under the same token.
                let is_buffered = self.pace.is_buffered();
                let due = self.now >= self.open.deadline_at
                    || (!is_buffered && self.open.is_waiting_futile(&self.roster, &self.rules));
                if due
                    && round == self.open.round
                    && attempt == self.open.attempt
                    && self.phase == RunPhase::Training
                {
                    if is_buffered {
                        self.change_tasks(out, |mut tasks| tasks.ask_refused());
                    } else if !self.attempts().postpone_deadline(out) {
                        self.deadline(out);
                    }
                }
            }
            MachineTimer::Model { worker, since } => {
                if let Some(search) = &mut self.search {
                    search.expire(&worker, since, &self.roster, self.now, self.rules.deadline_ms, out);
                }
            }
            MachineTimer::Census { since } => {
                let now = self.now;
                let needed = self.rules.min_workers;
                if self.census.as_mut().is_some_and(|negotiation| negotiation.expire(since, now, needed, out))
                {
                    self.close_schema_negotiation(out);
                }
            }
            MachineTimer::Task { worker, version } => {
                self.change_tasks(out, |mut tasks| tasks.expire(&worker, version));
            }
            MachineTimer::Motion { round } => {
                let is_due = self.now >= self.open.motions.motion_at;
                if round == self.open.round && is_due && self.phase == RunPhase::Training {
                    self.attempts().check_stalls(out);
                }
            }
            MachineTimer::Rejoin { worker, since } => {
                if self.roster.is_lost_since(&worker, since) {
                    self.give_up_on(&worker, out);
                }
            }
            MachineTimer::Awaited => {
                self.gathering.give_up();
                self.open_if_waiting(out);
            }
            MachineTimer::Closing { round } => self.unmasking().closing_deadline(round, out),
            MachineTimer::Objections { round } => {
                if round == self.open.round && self.phase == RunPhase::Training {
                    self.attempts().ask_objectors(out);
                }
            }
            MachineTimer::Introductions | MachineTimer::Approvals => {}
            MachineTimer::Evaluation { round } => {
                let is_early = self.evaluation.sums.as_ref().is_some_and(|sums| sums.has_time_left(self.now));
                if self.phase == RunPhase::Evaluating && round + 1 == self.open.round && !is_early {
                    self.evaluation_deadline(round, out);
                }
            }
        }
    }
}
