//! A virtual worker. It drives the real session machine and client state as `worker::driver` does. Its disk
//! survives a crash and its memory does not.

use super::{
    SimEvent,
    byzantine::ByzantineUploader,
    network::{SimMessage, Upload},
    virtual_coordinator::VirtualCoordinator,
    worker_privacy::{ChargeOutcome, SharedPrivacySettings, WorkerPrivacy},
    world::World,
};
use crate::schedules::{ByzantineBehaviour, Millis, Mutation, invariants, objective::Quadratic};
use algorithms::{LocalRun, Vectors};
use coordinator::machine::{PredictionTotals, UploadDecision};
use proto::{
    digest::Digest,
    v1::{DeclineReason, ElementType},
};
use site::{
    client_state::{AssignmentAction, DurableClientState, PendingUpload, UpdateMetadata},
    message::{Assignment, CoordinatorCommand, OutgoingMessage, upload_header},
};
use std::{sync::Arc, time::Duration};
use training::{LocalResult, PreparedUpload, TrainJob, lookahead_job};
use worker::session::{JobId, JobSpec, Session, SessionAction, SessionEvent};

/// Delay before retrying an upload that has no verdict.
const RETRY: Millis = 900;
/// Interval at which a job polls for a connection.
const POLL_INTERVAL: Millis = 250;
/// Interval between progress reports of a slow job.
const REPORT: Millis = 700;
/// Number of unanswered upload attempts, after faults have stopped, that counts as a violation.
const MAX_UNANSWERED: u32 = 9;
/// Number of predictions in an honest worker's evaluation.
pub(super) const PREDICTIONS: u64 = 10;

/// How the next training job will behave.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum TrainingBehaviour {
    #[default]
    Well,
    /// Training is slow but reports progress.
    Slow,
    /// Training hangs.
    Stuck,
}

/// Next thing that a job does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobStep {
    /// Resolve the pending client state and decide whether to train.
    Begin,
    /// Continue local training until the given time.
    Working(Millis),
    /// Finish local training.
    Trained,
    /// Write the first half of the upload's ledger entry.
    Pay,
    /// Complete the ledger entry and proceed to the upload.
    Paid,
    /// Offer the upload.
    Offer,
    /// Report an evaluation.
    Scored,
    /// Forget the job.
    End,
}

#[derive(Debug)]
struct Job {
    id: JobId,
    work: JobSpec,
    /// Update that is offered until there is a verdict.
    offered: Option<Box<PendingUpload>>,
    offers: u32,
    /// Upload attempts made after faults stopped, while the coordinator could have responded.
    ignored: u32,
    /// Whether the job's end has been scheduled.
    is_over: bool,
}

/// A virtual worker.
#[derive(Debug)]
pub(super) struct VirtualWorker {
    pub(super) number: usize,
    pub(super) name: String,
    /// The incarnation, which counts crashes.
    pub(super) life: u32,
    /// The in-memory client state, once a job has loaded it.
    memory: Option<DurableClientState>,
    /// The client state on disk. It is kept after the run ends, for the invariant checks.
    pub(super) disk: DurableClientState,
    /// Client state of a disk that was lost.
    pub(super) ghost: Option<DurableClientState>,
    pub(super) disk_full_until: Millis,
    /// Number of committed rounds that the worker has seen. It survives crashes.
    pub(super) last_received: u64,
    noising: WorkerPrivacy,
    saboteur: ByzantineUploader,
    pub(super) mood: TrainingBehaviour,
    session: Option<Session>,
    job: Option<Job>,
    objective: Quadratic,
    /// The expected next local run and its result, in runs with overlap. A crash loses it.
    lookahead: Option<(TrainJob, LocalRun)>,
}

impl VirtualWorker {
    pub(super) fn new(number: usize, world: &World, sealing: Arc<SharedPrivacySettings>) -> Self {
        let name = format!("w{number}");
        let objective = Quadratic::new(world.schedule.seed, &name, world.schedule.dimension);
        Self {
            number,
            noising: WorkerPrivacy::new(name.clone(), sealing),
            saboteur: ByzantineUploader::new(number),
            name,
            life: 0,
            memory: None,
            disk: DurableClientState::default(),
            ghost: None,
            disk_full_until: 0,
            last_received: 0,
            mood: TrainingBehaviour::Well,
            session: None,
            job: None,
            objective,
            lookahead: None,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.session.is_some()
    }

    pub(super) fn up(&mut self, world: &mut World) {
        let name = self.name.parse().expect("a w and digits are a name");
        self.session = Some(Session::new(&name));
        self.session(world, SessionEvent::Start);
    }

    /// Remembers how many rounds were committed, as `worker::driver` does.
    pub(super) fn track_rounds(&mut self, command: &CoordinatorCommand) {
        match command {
            CoordinatorCommand::Assign(order) => self.last_received = self.last_received.max(order.round),
            CoordinatorCommand::Closed { round, .. } => {
                self.last_received = self.last_received.max(round + 1);
            }
            _ => {}
        }
    }

    pub(super) fn die(&mut self) {
        self.life += 1;
        (self.session, self.memory, self.job, self.lookahead) = (None, None, None, None);
    }

    fn is_connected(&self) -> bool {
        self.session.as_ref().is_some_and(Session::is_connected)
    }

    /// Client state in memory, read from the disk if need be.
    fn state(&mut self) -> &mut DurableClientState {
        self.memory.get_or_insert_with(|| self.disk.clone())
    }

    /// Passes an event to the session machine and performs its actions.
    pub(super) fn session(&mut self, world: &mut World, event: SessionEvent) {
        let Some(session) = &mut self.session else { return };
        for action in session.handle(event, world.time()) {
            match action {
                SessionAction::Connect => world.connect(self.number),
                SessionAction::Disconnect => world.hang_up(self.number),
                SessionAction::Send(outgoing) => world.send_from(self.number, &SimMessage::Session(outgoing)),
                SessionAction::Arm { token, at } => {
                    let at = at.as_nanos().div_ceil(1_000_000) as Millis;
                    world.queue.push(at, SimEvent::Fired { worker: self.number, life: self.life, token });
                }
                SessionAction::Begin(id, work) => self.begin(world, id, work),
                SessionAction::Cancel(id) => self.end(world, id),
                // Simulated runs do not use secure aggregation.
                SessionAction::Up
                | SessionAction::Log(..)
                | SessionAction::Secure(_)
                | SessionAction::Consent(_) => {}
                SessionAction::Exit(result) => {
                    world.require("session", result.map_err(|why| format!("{}: {why}", self.name)));
                }
            }
        }
    }

    fn begin(&mut self, world: &mut World, id: JobId, work: JobSpec) {
        let step = match &work {
            JobSpec::Train(_) => JobStep::Begin,
            JobSpec::Evaluate(_) => JobStep::Scored,
            JobSpec::Settle { round, included, .. } => {
                self.settle(world, *round, *included);
                JobStep::End
            }
            // Simulated runs need no model discovery, and the worker caches no data.
            JobSpec::Open(_) | JobSpec::KeepModel(_) | JobSpec::Release { .. } => JobStep::End,
            JobSpec::Forget { .. } => {
                self.memory = None;
                JobStep::End
            }
        };
        let is_over = step == JobStep::End;
        self.job = Some(Job { id, work, offered: None, offers: 0, ignored: 0, is_over });
        let wait = world.dice.between(1, 30);
        self.later(world, id, step, wait);
        self.check_confirmed(world);
    }

    fn settle(&mut self, world: &mut World, round: u64, included: bool) {
        let Some(memory) = &mut self.memory else { return };
        let round = match &memory.pending {
            Some(pending) if world.has(Mutation::SettleAnyRound) => pending.round,
            _ => round,
        };
        if memory.on_round_committed(round, included) {
            world.note(&format!("{}: round {round} closed, included: {included}", self.name));
            self.save(world);
        }
    }

    fn later(&self, world: &mut World, job: JobId, step: JobStep, wait: Millis) {
        world.after(wait, SimEvent::Job { worker: self.number, life: self.life, job, step });
    }

    /// Schedules the end of a job, unless it is already scheduled.
    fn end(&mut self, world: &mut World, id: JobId) {
        if let Some(job) = self.job.as_mut().filter(|job| job.id == id && !job.is_over) {
            job.is_over = true;
            self.later(world, id, JobStep::End, 1);
        }
    }

    /// Saves the client state as `site::client_state` does, and returns whether that succeeded. A stateless
    /// algorithm writes nothing. If the write fails, the in-memory state is discarded.
    fn save(&mut self, world: &World) -> bool {
        let Some(memory) = self.memory.as_ref().filter(|_| persists_pending(world)) else { return true };
        let full = world.now < self.disk_full_until;
        if !full {
            self.disk = memory.clone();
        } else if !world.has(Mutation::UploadUnsaved) {
            self.memory = None;
        }
        !full
    }

    /// Runs a job's next step. Vectors are read directly from the coordinator's current store.
    pub(super) fn step(
        &mut self,
        world: &mut World,
        coordinator: &VirtualCoordinator,
        id: JobId,
        step: JobStep,
    ) {
        let connected = self.is_connected();
        let Some(job) = self.job.as_mut().filter(|job| job.id == id) else { return };
        if step == JobStep::End {
            self.job = None;
            return self.session(world, SessionEvent::Ended(id));
        }
        if job.is_over {
            return;
        }
        match (step, job.work.clone()) {
            (JobStep::Begin, JobSpec::Train(order)) => self.assigned(world, coordinator, id, &order),
            (JobStep::Working(until), JobSpec::Train(order)) => self.work_on(world, id, order.round, until),
            (JobStep::Trained | JobStep::Scored, _) if !connected => {
                self.later(world, id, step, POLL_INTERVAL);
            }
            (JobStep::Trained, JobSpec::Train(order)) => self.trained(world, coordinator, id, &order),
            (JobStep::Pay | JobStep::Paid, JobSpec::Train(order)) => {
                self.charge_ledger(world, id, &order, step == JobStep::Paid);
            }
            (JobStep::Offer, JobSpec::Train(_)) => self.offer(world, coordinator, id),
            (JobStep::Scored, JobSpec::Evaluate(order)) => {
                let report = match world.byzantine_behaviour(self.number) {
                    Some(ByzantineBehaviour::Evaluation) => {
                        PredictionTotals { predictions: u64::MAX, correct: u64::MAX, loss_sum: f64::MAX }
                    }
                    _ => PredictionTotals { predictions: PREDICTIONS, correct: 5, loss_sum: 7.0 },
                };
                world.send_from(self.number, &SimMessage::Evaluated(order.round, report));
                self.end(world, id);
            }
            _ => {}
        }
    }

    fn assigned(
        &mut self,
        world: &mut World,
        coordinator: &VirtualCoordinator,
        id: JobId,
        order: &Assignment,
    ) {
        let stateful = world.spec.has_client_state(world.algorithm.as_ref());
        let round = order.round;
        let basis = order.basis();
        if world.has(Mutation::PayByRound) {
            self.state().pending = None;
        }
        let verdict = self.state().on_assignment(round, basis, order.committed, stateful);
        let name = &self.name;
        world.note(&format!("{name}: round {round} assigned, counted {:?}: {verdict:?}", order.committed));
        self.check_confirmed(world);
        if world.byzantine_behaviour(self.number) == Some(ByzantineBehaviour::Refuse) {
            return self.decline(world, id, order, DeclineReason::Data, "no such data".to_owned());
        }
        match verdict {
            AssignmentAction::Offer => {
                let pending = self.state().pending.clone();
                self.offered_next(world, id, pending.map(Box::new));
            }
            AssignmentAction::Train => self.begin_training(world, id),
            AssignmentAction::Counted => self.end(world, id),
            AssignmentAction::Lost { .. } if world.has(Mutation::TrainOnLostState) => {
                self.begin_training(world, id);
            }
            AssignmentAction::Lost { ours } => {
                let detail = format!("{} has round {ours:?}, counted was {:?}", self.name, order.committed);
                // If the round's closing overtook its assignment, the client state is legitimately ahead.
                let overtaken = ours.is_some() && coordinator.store.counted(&self.name) == ours;
                if self.ghost.is_none() && !overtaken {
                    world.require("nothing is lost", Err(detail.clone()));
                }
                self.decline(world, id, order, DeclineReason::State, detail);
            }
        }
    }

    fn decline(
        &mut self,
        world: &mut World,
        id: JobId,
        order: &Assignment,
        reason: DeclineReason,
        detail: String,
    ) {
        let run = order.run.clone();
        let round = order.round;
        world.send_from(
            self.number,
            &SimMessage::Session(OutgoingMessage::Decline { run, round, reason, detail }),
        );
        self.end(world, id);
    }

    fn begin_training(&mut self, world: &mut World, id: JobId) {
        let calm = world.faults_stopped();
        match std::mem::take(&mut self.mood) {
            TrainingBehaviour::Slow if !calm => {
                world.report.incidents.slow += 1;
                let deadline = world.schedule.deadline_s * 1_000;
                let until = world.now + world.dice.between(deadline / 2, 2 * deadline);
                world.note(&format!("{}: trains slowly, until {until}", self.name));
                self.later(world, id, JobStep::Working(until), REPORT);
            }
            TrainingBehaviour::Stuck if !calm => {
                world.report.incidents.stuck += 1;
                world.note(&format!("{}: hangs", self.name));
            }
            _ => {
                let wait = world.dice.between(50, 800);
                self.later(world, id, JobStep::Trained, wait);
            }
        }
    }

    /// Reports progress during slow training.
    fn work_on(&mut self, world: &mut World, id: JobId, round: u64, until: Millis) {
        if self.is_connected() {
            world.send_from(self.number, &SimMessage::Progress(round, world.now));
        }
        let step = if world.now + REPORT < until { JobStep::Working(until) } else { JobStep::Trained };
        self.later(world, id, step, REPORT);
    }

    fn trained(
        &mut self,
        world: &mut World,
        coordinator: &VirtualCoordinator,
        id: JobId,
        order: &Assignment,
    ) {
        let fetched = order.vectors.iter().filter_map(|wanted| {
            let vector = coordinator.store.fetch(&wanted.digest)?;
            Some((wanted.name.clone(), vector))
        });
        let down: Vectors = fetched.collect();
        if down.len() < order.vectors.len() {
            let detail = format!("the model of round {} cannot be fetched", order.round);
            return self.decline(world, id, order, DeclineReason::Transfer, detail);
        }
        let early = world.has(Mutation::UploadBeforeSave);
        let spread = if early { 1.0 } else { world.schedule.noise };
        let noise = spread * (world.training.unit() as f32 - 0.5);
        let state = self.state().state.clone();
        let Quadratic { examples, .. } = self.objective;
        let steps = world.schedule.steps;
        let train = |job: &TrainJob| self.objective.train(&job.model, &job.plan, steps, job.lr, noise);
        let mut engine = |job: &TrainJob| {
            let precomputed = self.lookahead.take().filter(|(expected, _)| expected.is_equivalent(job));
            let run = precomputed.map_or_else(|| train(job), |(_, run)| run);
            Ok(LocalResult { run, examples, loss: 0.0 })
        };
        let PreparedUpload { payload: upload, next, .. } =
            self.noising.client_round(world, order, down, &state, &mut engine);
        self.lookahead = lookahead_job(&order.spec, world.algorithm.as_ref(), order.round, &next)
            .map(|job| (job.clone(), train(&job)));
        let train_loss = reported_loss(world, &upload);
        let seconds = Duration::from_millis(world.now).as_secs_f64();
        let metadata = UpdateMetadata { examples, steps, lr: order.lr, train_loss, seconds };
        let digest = Digest::hash(&bytes(&upload));
        let round = order.round;
        let pending = PendingUpload { round, basis: order.basis(), facts: metadata, digest, upload, next };
        self.state().pending = Some(pending.clone());
        world.note(&format!("{}: round {round} trained, upload {digest}", self.name));
        let saved = early || self.save(world);
        if saved || world.has(Mutation::UploadUnsaved) {
            return self.offered_next(world, id, Some(Box::new(pending)));
        }
        self.decline(world, id, order, DeclineReason::State, "the disk is full".to_owned());
    }

    fn offered_next(&mut self, world: &mut World, id: JobId, pending: Option<Box<PendingUpload>>) {
        if let Some(job) = &mut self.job {
            job.offered = pending;
        }
        let step = self.noising.before_offer(world);
        self.later(world, id, step, 1);
    }

    /// Writes half or all of the upload's ledger entry.
    fn charge_ledger(&mut self, world: &mut World, id: JobId, order: &Assignment, whole: bool) {
        let Some(pending) = self.job.as_ref().and_then(|job| job.offered.as_ref()) else { return };
        let is_disk_full = world.now < self.disk_full_until;
        match self.noising.charge(world, order, pending, whole, is_disk_full) {
            Some(ChargeOutcome::Done) => self.later(world, id, JobStep::Offer, 1),
            Some(ChargeOutcome::Half) => {
                let wait = world.dice.between(1, 40);
                self.later(world, id, JobStep::Paid, wait);
            }
            Some(ChargeOutcome::DiskFull) => {
                self.decline(world, id, order, DeclineReason::Privacy, "the disk is full".to_owned());
            }
            None => {}
        }
    }

    fn offer(&mut self, world: &mut World, coordinator: &VirtualCoordinator, id: JobId) {
        self.later(world, id, JobStep::Offer, RETRY);
        let is_reachable = world.faults_stopped() && coordinator.is_up() && !coordinator.is_stalled();
        let connection = world.network.held_by(self.number).filter(|_| self.is_connected());
        let (Some(job), Some(connection)) = (&mut self.job, connection) else { return };
        job.offers += 1;
        job.ignored += u32::from(is_reachable);
        let (offers, ignored, Some(pending)) = (job.offers, job.ignored, job.offered.clone()) else { return };
        let vice = world.byzantine_behaviour(self.number);
        if ignored > MAX_UNANSWERED && vice.is_none() {
            let detail = format!("{} offers round {} for the {offers}. time", self.name, pending.round);
            world.require("answered", Err(detail));
        }
        if offers > 1 {
            if world.has(Mutation::ForgetRetry) {
                return;
            }
            world.report.incidents.retries += 1;
        }
        world.note(&format!("{}: offers round {} for the {offers}. time", self.name, pending.round));
        self.noising.check_outgoing(world, &pending, &self.disk);
        let upload = self.packed(world, &pending);
        match vice {
            None => world.send(connection, &SimMessage::Upload(id, Box::new(upload))),
            Some(vice) => self.saboteur.misbehave(world, id, vice, offers, upload),
        }
    }

    fn packed(&self, world: &World, pending: &PendingUpload) -> Upload {
        let name = self.name.parse().expect("a w and digits are a name");
        let header = upload_header(&world.run, &name, pending, ElementType::F32);
        let values = pending.upload.values().flat_map(|vector| vector.iter().copied()).collect();
        Upload { header, values }
    }

    /// Handles the verdict on an upload.
    pub(super) fn verdict(&mut self, world: &mut World, id: JobId, decision: &UploadDecision) {
        let Some(job) = self.job.as_ref().filter(|job| job.id == id && !job.is_over) else { return };
        let Some(round) = job.offered.as_ref().map(|offered| offered.round) else { return };
        world.note(&format!("{}: round {round}: {decision:?}", self.name));
        if world.has(Mutation::CommitEarly) && *decision == UploadDecision::Accept {
            self.state().on_round_committed(round, true);
            self.save(world);
            self.check_confirmed(world);
        }
        self.end(world, id);
    }

    /// Checks that the client state contains only confirmed rounds.
    fn check_confirmed(&self, world: &mut World) {
        // Asynchronous runs check confirmations in `AsyncUpdates::record_confirmation` instead.
        if world.spec.asynchronous.is_none() {
            let kept = self.memory.as_ref().unwrap_or(&self.disk);
            let report = &world.report;
            // Rounds that were lost in a restore also count as committed.
            let checked = invariants::confirmed(&self.name, kept, &report.rounds)
                .or_else(|why| invariants::confirmed(&self.name, kept, &report.undone).map_err(|_| why));
            world.require("confirmed", checked);
        }
    }
}

/// Returns whether a pending upload must survive a crash, because it has noise or client state.
fn persists_pending(world: &World) -> bool {
    let noisy = world.spec.has_local_noise() || world.spec.has_noise_shares();
    noisy || world.algorithm.has_client_state()
}

/// Returns a stand-in training loss, derived from the upload, for runs that release private metrics.
fn reported_loss(world: &World, upload: &Vectors) -> f64 {
    let reports_metrics = world.spec.privacy.as_ref().is_some_and(|privacy| privacy.metrics().is_some());
    let first = upload.values().next().and_then(|vector| vector.first()).filter(|_| reports_metrics);
    first.map_or(0.0, |value| f64::from(value.abs()))
}

/// Returns the concatenated bytes of the vectors, in name order.
fn bytes(vectors: &Vectors) -> Vec<u8> {
    vectors.values().flat_map(|vector| vector.iter().flat_map(|value| value.to_le_bytes())).collect()
}
