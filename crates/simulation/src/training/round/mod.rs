//! The loop: the next thing on the virtual clock happens, the machine says what follows, it is done.

mod agenda;
mod delivery;
mod pause;

pub(super) use pause::Paused;

use super::{
    Line, Notice, Outcome, STEP_MS, Setup, SimulationError,
    absent::{Absent, held_out},
    best::best_model,
    client_index, client_name,
    client_thread::{Order, Report, SimulationContext},
    job_queue::JobQueue,
    server::{Opened, Server, remove_state},
};
use crate::snapshot::Pace;
use agenda::{Agenda, Awaited};
use algorithms::{MODEL, Vector, own::ServerStep};
use coordinator::{
    asynchrony,
    machine::{Action, AsyncState, End, Event, Findings, Machine, Phase, Rules, Token},
};
use proto::{event::RunEvent, spec::RunSpec, v1::Phase as Doing};
use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    thread,
};
use worker::message::decline_reason;

/// Runs a simulation to its end, from where it was interrupted.
///
/// # Errors
/// If it cannot be set up, a file fails, or the run fails; what was committed stays.
pub fn run(setup: &Setup, watch: &mut dyn FnMut(Notice<'_>)) -> Result<Outcome, SimulationError> {
    let outcome = run_from(setup, Start::default(), watch)?;
    remove_state(&setup.folder)?;
    Ok(outcome)
}

/// Exceptions from what a set-up begins with.
#[derive(Debug, Clone, Copy, Default)]
pub struct Start<'a> {
    /// Client that never takes part, by its number from 0. The others have the shares that they have beside it.
    pub absent: Option<usize>,
    /// Weights of a model that is trained further.
    pub weights: Option<&'a Vector>,
    /// Whoever computes a server step that no formula says.
    pub server_step: Option<&'a dyn ServerStep>,
}

/// Runs a simulation as [`run`] does, with another start. Its state stays until [`remove_state`], so that a simulation
/// whose results cannot be stored goes on from its last checkpoint.
///
/// # Errors
/// Those of [`run`].
pub fn run_from(
    setup: &Setup,
    start: Start<'_>,
    watch: &mut dyn FnMut(Notice<'_>),
) -> Result<Outcome, SimulationError> {
    let mut absent: Absent = held_out(&setup.spec, setup.clients);
    absent.extend(start.absent);
    let absent = &absent;
    let present = setup.clients.saturating_sub(absent.len());
    let needed = setup.spec.cohort.min_updates;
    // Without rounds a client sends as many updates as it likes.
    if setup.spec.asynchronous.is_none() && !absent.is_empty() && present < needed {
        return Err(SimulationError::Setup(format!(
            "each round needs {needed} updates (`cohort.min_updates`), and {present} clients take part; set a smaller \
             number"
        )));
    }
    std::fs::create_dir_all(&setup.folder).map_err(|error| SimulationError::file(&setup.folder, error))?;
    let paused = Paused::read(setup, absent)?;
    let opened = Opened::new(setup, paused.as_ref(), absent, start.weights)?;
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
        let _closing = Closing(&queue);
        for _ in 0..threads {
            scope.spawn(|| context.serve());
        }
        Drive::new(server, &queue, watch, Pace::new(setup.checkpoint), absent).go(paused)
    })
}

/// Closes the queue, however the loop ends, so that the client threads end.
struct Closing<'a>(&'a JobQueue);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

struct Drive<'a, 'w> {
    server: Server<'a>,
    machine: Machine,
    agenda: Agenda<'a>,
    watch: &'w mut dyn FnMut(Notice<'_>),
    /// Clients that never take part.
    absent: &'a Absent,
    due: VecDeque<Action>,
    evaluating: Vec<(String, u64)>,
    /// Metrics of the committed round, which clients may still have to evaluate.
    line: Option<Line>,
    ended: Option<End>,
    /// Times between the snapshots of a run without rounds.
    pace: Pace,
}

type Step = Result<(), SimulationError>;

impl<'a, 'w> Drive<'a, 'w> {
    fn new(
        server: Server<'a>,
        queue: &'a JobQueue,
        watch: &'w mut dyn FnMut(Notice<'_>),
        pace: Pace,
        absent: &'a Absent,
    ) -> Self {
        // Nobody is there from whom updates would be hidden, so a sum of few is as good as one of many.
        let open = RunSpec { secure: None, ..server.spec.as_ref().clone() };
        let mut rules = Rules::from(&open);
        let mut restored = server.record.restored();
        let present = server.shares.clients() - absent.len();
        if !absent.is_empty() {
            rules.min_workers = rules.min_workers.min(present);
        }
        if rules.asynchronous.is_some() {
            // The first are asked when all are there: else the first names would be.
            (rules.min_workers, restored.members) = (present, BTreeSet::new());
        }
        let mut machine = Machine::new(rules, restored);
        machine.know_labels(server.shares.label_shares(server.spec.as_ref()));
        Self {
            server,
            machine,
            agenda: Agenda::new(queue),
            watch,
            absent,
            due: VecDeque::new(),
            evaluating: Vec::new(),
            line: None,
            ended: None,
            pace,
        }
    }

    fn go(mut self, paused: Option<Paused>) -> Result<Outcome, SimulationError> {
        (self.watch)(Notice::Started { rounds: self.server.record.round });
        match paused {
            Some(paused) => self.machine = paused.resume(&mut self.server, &mut self.agenda),
            None => self.begin()?,
        }
        while self.ended.is_none() {
            let stop = self.server.stop.is_due();
            self.keep(stop)?;
            if stop && self.server.spec.asynchronous.is_some() {
                return Err(SimulationError::Stopped { rounds: self.machine.round() });
            }
            self.next()?;
        }
        match self.ended.take() {
            Some(End::Finished) => self.outcome(None),
            Some(End::Stopped(reason)) => self.outcome(Some(reason)),
            Some(End::Failed(reason)) => Err(SimulationError::Failed(reason)),
            _ => Err(SimulationError::Failed("it was cancelled".into())),
        }
    }

    /// Between two things that happen: keeps where a run without rounds stands, when it is time or `now`.
    fn keep(&mut self, now: bool) -> Step {
        let quiet = self.due.is_empty() && self.line.is_none() && self.ended.is_none();
        if self.server.spec.asynchronous.is_none() || !quiet || !(now || self.pace.due()) {
            return Ok(());
        }
        pause::write(&self.machine, &self.server, &self.agenda, &mut self.pace)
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
            let text = format!("nothing is left to wait for in round {}", self.machine.round());
            return Err(SimulationError::Failed(text));
        };
        self.agenda.now = self.agenda.now.max(at);
        if let Token::Motion { .. } = token {
            self.report_progress()?;
        }
        self.handle(Event::Timer(token))
    }

    /// Tells the machine how far each client is.
    fn report_progress(&mut self) -> Step {
        let mark = |awaited: &Awaited| Event::Progress {
            worker: awaited.worker.clone(),
            round: awaited.round,
            mark: (Doing::Training.into(), (self.agenda.now - awaited.since) / STEP_MS),
        };
        let events: Vec<Event> = self.agenda.awaited.values().map(mark).collect();
        events.into_iter().try_for_each(|event| self.handle(event))
    }

    fn decide(&mut self, event: Event) -> Vec<Action> {
        if self.machine.needs_secret() {
            // Kept for the next round that opens.
            let round = self.machine.round() + u64::from(self.machine.secret().is_some());
            self.machine.lend(self.server.secrets.round(round));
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
                self.evaluate();
            } else if *self.machine.phase() == Phase::Judging && self.line.is_some() {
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
                // A run without rounds is kept, and stopped, between two things that happen (`pause.rs`).
                let stop = self.server.stop.is_due() && self.server.spec.asynchronous.is_none();
                self.server.checkpoint(stop)?;
                if stop {
                    return Err(SimulationError::Stopped { rounds: self.machine.round() });
                }
            }
            Action::Publish(event) => self.say(&event)?,
            Action::Arm { token, at } => drop(self.agenda.timers.insert((at, token))),
            Action::Assign { worker, round, committed, .. } => self.assign(worker, round, committed),
            Action::Abandon { worker, .. } => self.agenda.forget(&worker),
            Action::Evaluate { worker, round } => self.evaluating.push((worker, round)),
            Action::FederatedDone { found, .. } => self.federated(*found)?,
            Action::DropUploads => {
                self.server.aggregation.drop_uploads();
                if let Some(private) = &mut self.server.private {
                    private.drop_sum();
                }
                self.server.states().give_up();
            }
            Action::Commit { .. } => return self.commit(action),
            Action::Quarantine { worker } => self.server.quarantined.push(worker),
            Action::End(end) => {
                self.publish_line()?;
                self.ended = Some(end);
            }
            // A simulation opens its model itself, and masks nothing.
            Action::Verdict { .. }
            | Action::Closed { .. }
            | Action::AskModel { .. }
            | Action::Agree { .. }
            | Action::Seal { .. }
            | Action::AskVote { .. }
            | Action::AskShares { .. }
            | Action::Unmask { .. } => {}
        }
        Ok(())
    }

    fn say(&mut self, event: &RunEvent) -> Step {
        if let RunEvent::RoundOpened { .. } = event {
            self.publish_line()?;
        }
        (self.watch)(Notice::Event(event));
        Ok(())
    }

    fn assign(&mut self, worker: String, round: u64, committed: Option<u64>) {
        self.agenda.forget(&worker);
        let Some(client) = client_index(&worker) else { return };
        let (down, recalled, bytes) = self.server.payload(committed);
        self.server.bytes.0 += bytes;
        let key = (self.agenda.now + self.server.duration(client, round), self.agenda.orders);
        self.agenda.orders += 1;
        let spec = &self.server.spec;
        let state = self.server.record.privacy.as_ref().filter(|_| spec.has_central_noise());
        let clip_norm = state.map(|state| state.norm);
        let lr = spec.lr(round);
        let base = spec.asynchronous.map(|_| Arc::clone(&down[MODEL]));
        let order = Order { client, name: worker.clone(), round, lr, clip_norm, down, recalled };
        self.agenda.ask(key, order, Awaited { worker, round, since: self.agenda.now, base });
    }

    fn arrived(&mut self, awaited: Awaited, report: Report) -> Step {
        match report {
            Report::Broken(error) => Err(error),
            Report::Declined(error) => match decline_reason(&error) {
                Some(reason) => {
                    let Awaited { worker, round, .. } = awaited;
                    self.handle(Event::Declined { worker, round, reason, detail: error.to_string() })
                }
                None => Ok(()),
            },
            Report::Done(update) => {
                let event =
                    delivery::deliver(&mut self.server, &self.machine, self.agenda.now, awaited, *update)?;
                self.handle(event)
            }
        }
    }

    fn commit(&mut self, action: Action) -> Step {
        let asynchronous = self.server.spec.asynchronous.zip(self.machine.async_state());
        let opened =
            if let Action::Commit { opened_at, .. } = &action { *opened_at } else { self.agenda.now };
        let mut told = None;
        if let Some((rules, AsyncState { tasks, buffer })) = &asynchronous {
            self.server.aggregation.close_buffer(rules, buffer, &self.server.vectors[MODEL]);
            told = Some(asynchrony(
                buffer,
                tasks.len(),
                self.agenda.now.saturating_sub(opened) as f64 / 1_000.0,
            ));
        }
        self.line = self.server.commit(action, self.agenda.now, self.machine.secret())?;
        let Some(line) = &mut self.line else { return Ok(()) };
        line.metrics.asynchronous = told;
        let round = line.metrics.round;
        let digest = line.metrics.model_digest;
        if asynchronous.is_some() {
            let machine = &self.machine;
            self.agenda.timers.retain(|(_, token)| !token.is_over(round) && !machine.is_void(token));
        } else {
            // Timers of the round are out of date, and updates that arrive after its end do not count.
            self.agenda.clear();
        }
        let actions = self.decide(Event::Committed { round, digest });
        self.due.extend(actions);
        self.assign_ahead()?;
        self.line.as_mut().map_or(Ok(()), |line| self.server.evaluate(line))
    }

    /// Gives the next round's orders out of turn, so that its clients train beside the evaluation of this one. Their
    /// updates wait in the queue: all else keeps its order.
    fn assign_ahead(&mut self) -> Step {
        let is_order = |action: &Action| matches!(action, Action::Assign { .. });
        let leaves_orders_alone = |action: &Action| {
            matches!(
                action,
                Action::Persist | Action::Publish(_) | Action::Arm { .. } | Action::Closed { .. }
            )
        };
        let may = self.due.iter().all(|action| is_order(action) || leaves_orders_alone(action));
        if !(may && self.server.lets_clients_ahead()) {
            return Ok(());
        }
        let (orders, rest): (VecDeque<_>, _) = self.due.drain(..).partition(is_order);
        self.due = rest;
        orders.into_iter().try_for_each(|order| self.perform(order))
    }

    /// The clients evaluate the committed model, as workers do.
    fn evaluate(&mut self) {
        let asked = std::mem::take(&mut self.evaluating);
        let reports = self.server.evaluator.judge_clients(&self.server.vectors, &asked);
        for ((worker, round), report) in asked.into_iter().zip(reports) {
            let actions = self.decide(Event::Evaluated { worker, round, report });
            self.due.extend(actions);
        }
    }

    fn federated(&mut self, found: Findings) -> Step {
        if let Some(line) = &mut self.line {
            found.tell(&mut line.metrics);
        }
        self.publish_line()
    }

    fn publish_line(&mut self) -> Step {
        let Some(mut line) = self.line.take() else { return Ok(()) };
        if self.machine.selection().is_some() {
            self.judge(&mut line);
        }
        (self.watch)(Notice::Round(&line));
        self.server.metrics.append(line)
    }

    /// The machine judges the round by its complete line.
    fn judge(&mut self, line: &mut Line) {
        let round = line.metrics.round;
        let value = line.metrics.judged_by(&self.server.spec.evaluation);
        if let Some(missing) = line.metrics.missing(&self.server.spec.evaluation) {
            (self.watch)(Notice::Event(&missing));
        }
        let actions = self.decide(Event::Judged { round, value });
        self.due.extend(actions);
        line.metrics.best = self.machine.best();
        if let Some(selection) = self.machine.selection() {
            self.server.select(round, selection);
        }
    }

    fn outcome(self, stopped: Option<String>) -> Result<Outcome, SimulationError> {
        let server = self.server;
        Ok(Outcome {
            parameters: server.vectors[MODEL].len(),
            digest: server.record.vectors[MODEL],
            model: server.safetensors(MODEL, None)?,
            averages: server.averages()?,
            best: best_model(
                &server.spec,
                &server.record,
                server.model,
                server.best.as_ref(),
                &server.notes,
            )?,
            stopped,
            evaluation: server.evaluator.evaluation(&server.vectors)?,
            clients: server.evaluator.clients_at_end(&server.vectors[MODEL], self.absent),
            lines: server.metrics.lines,
        })
    }
}
