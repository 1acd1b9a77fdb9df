//! The event loop of a federated simulation. It feeds the next event on the virtual clock to the state
//! machine and performs the resulting actions.

mod async_checkpoint;
mod delivery;
mod schedule;
mod score_sums;

pub(super) use async_checkpoint::AsyncCheckpoint;

use super::{
    STEP_MS, SimulatedRoundMetrics, SimulationError, SimulationEvent, SimulationOutcome, SimulationSetup,
    absent::{ExcludedClients, held_out},
    best::{best_model, keep_evaluation},
    client_index, client_name,
    client_thread::{AssignmentResult, ClientAssignment, SimulationContext},
    job_queue::JobQueue,
    server::{SimulatedCoordinator, SimulationResources, remove_state},
};
use crate::{secure::check_members, snapshot::CheckpointSchedule};
use algorithms::{MODEL, Vector, custom::ServerStep};
use coordinator::{
    machine::{
        Action, Event, FederatedEvaluation, MachineSettings, MachineTimer, RoundMachine, RunOutcome, RunPhase,
    },
    traffic::download_bytes,
};
use proto::{event::RunEvent, v1::Phase as Doing};
use schedule::{EventSchedule, PendingUpdate};
use site::message::decline_reason;
use spec::plan::{RunPlan, Target};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    thread,
};

/// Runs or resumes a simulation until it finishes.
///
/// # Errors
/// Fails if setup, file access or the run fails. Checkpoints are kept.
pub fn run(
    setup: &SimulationSetup,
    watch: &mut dyn FnMut(SimulationEvent<'_>),
) -> Result<SimulationOutcome, SimulationError> {
    let outcome = run_from(setup, StartOverrides::default(), watch)?;
    remove_state(&setup.folder)?;
    Ok(outcome)
}

/// Optional overrides for how a simulation starts.
#[derive(Debug, Clone, Copy, Default)]
pub struct StartOverrides<'a> {
    /// Zero-based index of a client to exclude. The other clients keep the same shards.
    pub absent: Option<usize>,
    /// Initial weights, if an existing model is trained further.
    pub weights: Option<&'a Vector>,
    /// External implementation of a custom algorithm's server step.
    pub server_step: Option<&'a dyn ServerStep>,
}

/// Like [`run`], with overrides. Keeps the checkpoint until [`remove_state`] is called, so that the
/// simulation can resume if storing its results fails.
///
/// # Errors
/// As for [`run`].
pub fn run_from(
    setup: &SimulationSetup,
    start: StartOverrides<'_>,
    watch: &mut dyn FnMut(SimulationEvent<'_>),
) -> Result<SimulationOutcome, SimulationError> {
    let plan = RunPlan::from_validated(setup.spec.clone(), Target::Simulator)?;
    let mut absent: ExcludedClients = held_out(&setup.spec, setup.clients);
    absent.extend(start.absent);
    let absent = &absent;
    let present = setup.clients.saturating_sub(absent.len());
    check_members(&plan, present)?;
    let needed = setup.spec.cohort.min_updates;
    // In asynchronous training, one client can send any number of updates.
    if !plan.pipeline().is_asynchronous() && !absent.is_empty() && present < needed {
        return Err(SimulationError::Setup(format!(
            "each round needs {needed} updates (`cohort.min_updates`), and {present} clients take part; set a smaller \
             number"
        )));
    }
    std::fs::create_dir_all(&setup.folder).map_err(|error| SimulationError::file(&setup.folder, error))?;
    let paused = AsyncCheckpoint::read(setup, absent)?;
    let opened = SimulationResources::new(setup, plan, paused.as_ref(), absent, start.weights)?;
    opened.check_query_budget(setup, absent)?;
    let mut server = opened.server(setup)?;
    server.beside = start.server_step;
    let threads = server.evaluator.threads;
    let queue = JobQueue::new(threads);
    let context = SimulationContext {
        spec: Arc::clone(&server.spec),
        algorithm: server.algorithm,
        packing: opened.packing.as_ref(),
        own: opened.own.as_ref(),
        model: server.model,
        replicas: crate::replicas::ModelReplicas::new(setup, server.model)?,
        trained_by: setup.own.as_deref(),
        shares: server.shares,
        states: server.states,
        blobs: server.store.blobs(),
        queue: &queue,
        maker: opened.maker.as_ref(),
        privacy_plan: opened.privacy_plan.clone(),
        secrets: &opened.secrets,
    };
    thread::scope(|scope| {
        let _closing = QueueGuard(&queue);
        for _ in 0..threads {
            scope.spawn(|| context.serve());
        }
        EventLoop::new(server, &queue, watch, CheckpointSchedule::new(setup.checkpoint), absent).go(paused)
    })
}

/// Closes the queue on drop, so that the client threads exit however the loop ends.
struct QueueGuard<'a>(&'a JobQueue);

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

struct EventLoop<'a, 'w> {
    server: SimulatedCoordinator<'a>,
    machine: RoundMachine,
    agenda: EventSchedule<'a>,
    watch: &'w mut dyn FnMut(SimulationEvent<'_>),
    /// Clients that never take part.
    absent: &'a ExcludedClients,
    due: VecDeque<Action>,
    evaluating: Vec<(String, u64)>,
    /// Each client's result in a masked or noised evaluation, or why it has none.
    site_sums: BTreeMap<String, Result<proto::score_sums::SiteSums, String>>,
    /// Metrics of the committed round, which clients may still have to evaluate.
    line: Option<SimulatedRoundMetrics>,
    ended: Option<RunOutcome>,
    pace: CheckpointSchedule,
}

type Step = Result<(), SimulationError>;

impl<'a, 'w> EventLoop<'a, 'w> {
    fn new(
        server: SimulatedCoordinator<'a>,
        queue: &'a JobQueue,
        watch: &'w mut dyn FnMut(SimulationEvent<'_>),
        pace: CheckpointSchedule,
        absent: &'a ExcludedClients,
    ) -> Self {
        let mut rules = MachineSettings::from(server.spec.as_ref());
        // Simulated clients report no progress, and never stall.
        rules.silence_ms = rules.silence_ms.map(|_| u64::from(u32::MAX) * 1_000);
        let mut restored = server.record.restored();
        // Masks are not generated, so no client has to send keys.
        restored.keyless.clear();
        let present = server.shares.clients() - absent.len();
        if !absent.is_empty() {
            rules.min_workers = rules.min_workers.min(present);
        }
        if server.is_asynchronous() {
            // Wait for all clients to join. Otherwise the first assignments would favour the first names.
            (rules.min_workers, restored.members) = (present, BTreeSet::new());
        }
        let mut machine = RoundMachine::new(rules, restored)
            .with_single_site_totals(coordinator::machine::SingleSiteTotals::Shown);
        if spec::worker_selection::requires_all_sites(&server.spec) {
            machine.require_sites(present);
        }
        machine.set_label_histograms(server.shares.label_shares(server.spec.as_ref()));
        Self {
            server,
            machine,
            agenda: EventSchedule::new(queue),
            watch,
            absent,
            due: VecDeque::new(),
            evaluating: Vec::new(),
            site_sums: BTreeMap::new(),
            line: None,
            ended: None,
            pace,
        }
    }

    fn go(mut self, paused: Option<AsyncCheckpoint>) -> Result<SimulationOutcome, SimulationError> {
        self.machine = self.machine.with_score_sums(&self.server.spec, self.server.noise_plan)?;
        (self.watch)(SimulationEvent::Started { rounds: self.server.record.round });
        match paused {
            Some(paused) => self.machine = paused.resume(&mut self.server, &mut self.agenda),
            None => self.begin()?,
        }
        while self.ended.is_none() {
            let stop = self.server.stop.is_due();
            self.keep(stop)?;
            if stop && self.server.is_asynchronous() {
                return Err(SimulationError::Stopped { rounds: self.machine.round() });
            }
            self.next()?;
        }
        match self.ended.take() {
            Some(RunOutcome::Finished) => self.outcome(None),
            Some(RunOutcome::Stopped(reason)) => self.outcome(Some(reason)),
            Some(RunOutcome::Failed(reason)) => Err(SimulationError::Failed(reason.text)),
            _ => Err(SimulationError::Failed("it was cancelled".into())),
        }
    }

    /// Checkpoints an asynchronous run between events, if a checkpoint is due or `now` is true.
    fn keep(&mut self, now: bool) -> Step {
        let quiet = self.due.is_empty() && self.line.is_none() && self.ended.is_none();
        if !self.server.is_asynchronous() || !quiet || !(now || self.pace.due()) {
            return Ok(());
        }
        async_checkpoint::write(&self.machine, &self.server, &self.agenda, &mut self.pace)
    }

    /// Starts the machine and lets every client join.
    fn begin(&mut self) -> Step {
        self.handle(Event::Start)?;
        for worker in self.server.store.quarantined()? {
            self.handle(Event::Quarantine { worker, on: true })?;
        }
        let absent = self.absent;
        let mut clients = (0..self.server.shares.clients()).filter(|client| !absent.contains(client));
        clients.try_for_each(|client| self.handle(Event::Joined { worker: client_name(client) }))
    }

    /// Handles the next arrival or timer; an arrival comes before a timer of the same instant.
    fn next(&mut self) -> Step {
        if let Some((awaited, report)) = self.agenda.next_arrival() {
            return self.arrived(awaited, report);
        }
        let Some((at, token)) = self.agenda.timers.pop_first() else {
            let cap = self.server.spec.privacy.as_ref().and_then(privacy::PrivacySpec::participation);
            let cause = cap.map_or("", |_| ": `privacy.participation` leaves too few clients; relax it, or lower `rounds` or `cohort.size`");
            let text = format!("the simulation has stalled in round {}{cause}", self.machine.round());
            return Err(SimulationError::Failed(text));
        };
        self.agenda.now = self.agenda.now.max(at);
        if let MachineTimer::Motion { .. } = token {
            self.report_progress()?;
        }
        self.handle(Event::Timer(token))
    }

    /// Reports each client's progress to the state machine.
    fn report_progress(&mut self) -> Step {
        let mark = |awaited: &PendingUpdate| Event::Progress {
            worker: awaited.worker.clone(),
            round: awaited.round,
            mark: (Doing::Training.into(), (self.agenda.now - awaited.since) / STEP_MS),
        };
        let events: Vec<Event> = self.agenda.awaited.values().map(mark).collect();
        events.into_iter().try_for_each(|event| self.handle(event))
    }

    fn decide(&mut self, event: Event) -> Vec<Action> {
        if self.machine.needs_secret() {
            // The state machine keeps this secret for the next round that opens.
            let round = self.machine.round() + u64::from(self.machine.secret().is_some());
            self.machine.provide_secret(self.server.secrets.round(round));
        }
        self.machine.handle(event, self.agenda.now)
    }

    fn handle(&mut self, event: Event) -> Step {
        let actions = self.decide(event);
        self.due.extend(actions);
        loop {
            while let Some(action) = self.due.pop_front() {
                self.perform(action)?;
            }
            if !self.evaluating.is_empty() {
                if self.server.plan.pipeline().hides_site_metrics() {
                    self.evaluate_for_sum()?;
                } else {
                    self.evaluate();
                }
            } else if *self.machine.phase() == RunPhase::Judging && self.line.is_some() {
                self.publish_line()?;
            } else {
                return Ok(());
            }
        }
    }

    fn perform(&mut self, action: Action) -> Step {
        match action {
            Action::Persist => {
                self.publish_line()?;
                // Asynchronous runs are checkpointed and stopped between events instead.
                let stop = self.server.stop.is_due() && !self.server.is_asynchronous();
                self.server.checkpoint(stop, &mut self.pace)?;
                if stop {
                    return Err(SimulationError::Stopped { rounds: self.machine.round() });
                }
            }
            Action::Publish(event) => self.publish_event(&event)?,
            Action::Arm { token, at } => drop(self.agenda.timers.insert((at, token))),
            Action::Assign { worker, round, committed, .. } => self.assign(worker, round, committed),
            Action::Abandon { worker, .. } => self.agenda.cancel(&worker),
            Action::Evaluate { worker, round } => self.evaluating.push((worker, round)),
            Action::FederatedDone { found, .. } => self.federated(*found)?,
            Action::DropUploads => {
                self.server.aggregator.discard_round();
                self.server.states().discard_pending();
            }
            Action::Seal { .. } => {
                let unmasked = self.server.aggregator.unmask(&self.machine, &self.server.record)?;
                let actions = self.decide(unmasked);
                self.due.extend(actions);
            }
            Action::Commit { .. } => return self.commit(action),
            Action::Quarantine { worker } => self.server.quarantined.push(worker),
            Action::End(end) => {
                self.publish_line()?;
                self.ended = Some(end);
            }
            // A simulation loads its model directly, and needs no helpers to unmask a sum.
            Action::Verdict { .. }
            | Action::Closed { .. }
            | Action::AskModel { .. }
            | Action::Agree { .. }
            | Action::AskVote { .. }
            | Action::AskShares { .. }
            | Action::Unmask { .. } => {}
        }
        Ok(())
    }

    fn publish_event(&mut self, event: &RunEvent) -> Step {
        if let RunEvent::RoundOpened { .. } = event {
            self.publish_line()?;
        }
        self.server.participation.observe(event);
        (self.watch)(SimulationEvent::Event(event));
        Ok(())
    }

    fn assign(&mut self, worker: String, round: u64, committed: Option<u64>) {
        self.agenda.cancel(&worker);
        let Some(client) = client_index(&worker) else { return };
        let (down, recalled) = self.server.payload(committed);
        self.server.bytes.0 += download_bytes(self.server.plan, &self.server.record, committed);
        let key = (self.agenda.now + self.server.duration(client, round), self.agenda.orders);
        self.agenda.orders += 1;
        let (clip_norm, lr) = (self.server.clip_norm(), self.server.spec.lr(round));
        let base = self
            .server
            .is_asynchronous()
            .then(|| (self.server.record.vectors[MODEL], Arc::clone(&down[MODEL])));
        let order = ClientAssignment { client, name: worker.clone(), round, lr, clip_norm, down, recalled };
        self.agenda.assign(key, order, PendingUpdate { worker, round, since: self.agenda.now, base });
    }

    fn arrived(&mut self, awaited: PendingUpdate, report: AssignmentResult) -> Step {
        match report {
            AssignmentResult::Broken(error) => Err(error),
            AssignmentResult::Declined(error) => match decline_reason(&error) {
                Some(reason) => {
                    let PendingUpdate { worker, round, .. } = awaited;
                    self.handle(Event::Declined {
                        worker,
                        round,
                        reason,
                        detail: error.to_string(),
                        cause: proto::cause::general_code(reason).into(),
                    })
                }
                None => Ok(()),
            },
            AssignmentResult::Done(update) => {
                let event =
                    delivery::deliver(&mut self.server, &self.machine, self.agenda.now, awaited, *update)?;
                self.handle(event)
            }
        }
    }

    fn commit(&mut self, action: Action) -> Step {
        if let Some(actions) =
            self.server.aggregator.reject_outliers(&mut self.machine, &self.server.vectors[MODEL])
        {
            self.due.extend(actions);
            return Ok(());
        }
        self.line = self.server.commit(action, self.agenda.now, &self.machine)?;
        let Some(line) = &self.line else { return Ok(()) };
        let round = line.metrics.round;
        let digest = line.metrics.model_digest;
        if self.server.is_asynchronous() {
            let machine = &self.machine;
            self.agenda
                .timers
                .retain(|(_, token)| !token.is_over(round) && !machine.is_timer_obsolete(token));
        } else {
            // The round's timers are obsolete, and late updates are discarded.
            self.agenda.clear();
        }
        let actions = self.decide(Event::Committed { round, digest });
        self.due.extend(actions);
        self.assign_ahead()?;
        self.line.as_mut().map_or(Ok(()), |line| self.server.evaluate(line))
    }

    /// Dispatches the next round's assignments early, so that training overlaps with this round's evaluation.
    /// The updates wait in the queue, so the event order is unchanged.
    fn assign_ahead(&mut self) -> Step {
        let is_order = |action: &Action| matches!(action, Action::Assign { .. });
        let leaves_orders_alone = |action: &Action| {
            matches!(
                action,
                Action::Persist | Action::Publish(_) | Action::Arm { .. } | Action::Closed { .. }
            )
        };
        let may = self.due.iter().all(|action| is_order(action) || leaves_orders_alone(action));
        if !(may && self.server.can_train_ahead()) {
            return Ok(());
        }
        let (orders, rest): (VecDeque<_>, _) = self.due.drain(..).partition(is_order);
        self.due = rest;
        orders.into_iter().try_for_each(|order| self.perform(order))
    }

    /// Runs federated evaluation of the committed model on the requested clients.
    fn evaluate(&mut self) {
        let asked = std::mem::take(&mut self.evaluating);
        let reports = self.server.evaluator.evaluate_clients(&self.server.vectors, &asked);
        for ((worker, round), report) in asked.into_iter().zip(reports) {
            let actions = self.decide(Event::Evaluated { worker, round, report });
            self.due.extend(actions);
        }
    }

    fn federated(&mut self, found: FederatedEvaluation) -> Step {
        if let Some(line) = &mut self.line {
            let notes = self
                .machine
                .evaluation_summary(line.metrics.round)
                .into_iter()
                .flat_map(|summary| summary.notes.clone());
            for note in notes.chain(super::evaluator::explain_omissions(&self.server.spec, &found)) {
                let alert = proto::v1::RunAlert::new(proto::alert::AlertKind::MetricMissing, "", note, "");
                (self.watch)(SimulationEvent::Event(&proto::event::RunEvent::Alert { alert, cause: None }));
            }
            found.write_metrics(&mut line.metrics);
        }
        self.publish_line()
    }

    fn publish_line(&mut self) -> Step {
        let Some(mut line) = self.line.take() else { return Ok(()) };
        let mut summary = self.machine.evaluation_summary(line.metrics.round).cloned();
        if self.machine.selection().is_some() {
            self.update_best(&mut line, summary.as_mut());
        }
        let is_best = line.metrics.best.as_ref().is_some_and(|best| best.round == line.metrics.round);
        if let Some(summary) = summary.as_ref().filter(|summary| is_best && summary.curves.is_some()) {
            keep_evaluation(&self.server.folder, line.metrics.round, summary)?;
        }
        (self.watch)(SimulationEvent::Round(&line));
        // The report plots the final model's curves. Those of every round would multiply the file's size.
        let with_curves = line.metrics.round + 1 == self.server.spec.rounds;
        self.server.metrics.append_with_summary(line, summary, with_curves)
    }

    /// Reports the round's selection metric to the state machine, which tracks the best round.
    fn update_best(
        &mut self,
        line: &mut SimulatedRoundMetrics,
        summary: Option<&mut algorithms::evaluation::EvaluationSummary>,
    ) {
        let round = line.metrics.round;
        let (value, warning) =
            self.machine.selection_score(&self.server.spec.evaluation, &line.metrics, summary);
        if let Some(warning) = warning {
            (self.watch)(SimulationEvent::Event(&warning));
        }
        let actions = self.decide(Event::Judged { round, value });
        self.due.extend(actions);
        line.metrics.best = self.machine.best();
        if let Some(selection) = self.machine.selection() {
            self.server.select(round, selection);
        }
    }

    fn outcome(self, stopped: Option<String>) -> Result<SimulationOutcome, SimulationError> {
        let mut server = self.server;
        for client in (0..server.shares.clients()).filter(|client| !self.absent.contains(client)) {
            server.participation.expect(&client_name(client));
        }
        super::participation::write(&server.folder, &server.participation)?;
        let best = best_model(&server)?;
        let selected = summary::SelectedRound::new(&server.spec, &server.record.selected.selection)
            .filter(|_| best.is_some());
        let mut result = server.vectors.clone();
        result.extend(selected.iter().flat_map(|_| server.best.clone()));
        Ok(SimulationOutcome {
            parameters: server.vectors[MODEL].len(),
            digest: server.record.vectors[MODEL],
            model: server.safetensors(MODEL, None)?,
            averages: server.averages()?,
            best,
            selected,
            stopped,
            evaluation: server.evaluator.evaluation(&result)?,
            clients: server.evaluator.clients_at_end(&result[MODEL], self.absent),
            lines: server.metrics.lines,
        })
    }
}
