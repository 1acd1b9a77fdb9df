//! Keeps a slow node in the same round as the others, with its numerator and mass.
//!
//! A node that trained every round at its own pace would collect the others' mass without passing it on, and
//! would train alone after they had finished. Instead, it *skips* the training of rounds that are overdue, but
//! still mixes in them. The outstanding training enters the first round that opens after it has finished. A
//! node that is far behind *jumps* to the others' round, which also bounds the transfers that it holds.
//!
//! A node skips only rounds in which another node has already sent, so some node has trained in every round.
//! It skips the last round only if its driver reports that the trainer is stuck.
//!
//! Only the estimate of its update is stored, in `history`. A restarted node requests the training of its current round.

use super::{
    Envelope, Member, MessageBody, MixingMethod, PeerAction, PeerHistory, PeerMachine, RefusalReason,
    RoundBarrier, RoundPhase, TrainResult, TransferVerdict, method,
    method::MethodState,
    missed_rounds::{Lag, lag, left_behind_at},
    transfer,
    update_estimate::{ModelDrift, UpdateEstimate},
};
use crate::kernel::Scalar;
use std::{collections::BTreeSet, sync::Arc};

/// A node that has missed more training rounds than this jumps over them.
const MAX_MISSED_ROUNDS: u64 = 5;
/// A model that is at most this many training rounds old counts as current.
pub const CURRENT_ROUNDS: u64 = 2;
/// An older model is harmless if this many times its age remains for training.
const RECOVERY_FACTOR: u64 = 4;

/// The progress of a node's training relative to its mixing.
#[derive(Debug, Clone)]
pub(super) struct CatchUp<T> {
    /// Mixing steps per training round. The machine's "rounds" are mixing steps.
    repeats: u64,
    /// The last step that starts with training.
    last_training: u64,
    training: Option<OutstandingTraining<T>>,
    /// Time since which another node has been waiting for this node's current step.
    awaited_since: Option<u64>,
    /// Whether the node has been late since its last punctual training.
    is_slow: bool,
    /// Whether the outstanding training may never end.
    is_stuck: bool,
    /// `None` until a training has been late.
    pub(super) estimate: Option<UpdateEstimate<T>>,
}

/// A training that was requested and has not been applied yet.
#[derive(Debug, Clone)]
struct OutstandingTraining<T> {
    step: u64,
    /// The model that it started from. A synchronous node records it only once it is late, which saves a copy.
    start: Option<Arc<Vec<T>>>,
    /// With compressed gossip, the model as of the last skipped round.
    published: Option<Arc<Vec<T>>>,
    /// Number of training rounds skipped meanwhile.
    skipped: u64,
    drift: ModelDrift,
    result: Option<TrainResult<T>>,
}

impl<T> OutstandingTraining<T> {
    fn new(step: u64) -> Self {
        Self { step, start: None, published: None, skipped: 0, drift: ModelDrift::default(), result: None }
    }
}

impl<T> CatchUp<T> {
    pub(super) fn new(rounds: u64, repeats: u64) -> Self {
        let repeats = repeats.max(1);
        let last_training = rounds.saturating_sub(1).saturating_mul(repeats);
        Self {
            repeats,
            last_training,
            training: None,
            awaited_since: None,
            is_slow: false,
            is_stuck: false,
            estimate: None,
        }
    }

    /// Returns whether a training was requested and has not been applied.
    pub(super) fn is_training(&self) -> bool {
        self.training.is_some()
    }

    /// Returns the step whose result the driver has yet to deliver.
    pub(super) fn requested(&self) -> Option<u64> {
        self.training.as_ref().filter(|training| training.result.is_none()).map(|training| training.step)
    }

    /// Keeps the result of the requested training until a round can take it.
    pub(super) fn deliver(&mut self, result: TrainResult<T>) {
        if let Some(training) = &mut self.training {
            training.result = Some(result);
        }
    }

    /// Returns the time at which the node skips the current round. A node that is known to be slow does so
    /// after half of the deadline, so that its transfers arrive while the others' round is still open.
    pub(super) fn skip_at(&self, deadline_ms: Option<u64>) -> Option<u64> {
        Some(self.awaited_since? + deadline_ms? / if self.is_slow { 2 } else { 1 })
    }
}

impl<T: Scalar> PeerMachine<T> {
    /// Returns what a driver stores in addition to [`Self::state`].
    pub fn history(&self) -> PeerHistory<T> {
        let estimate = self.catch_up.as_ref().and_then(|pace| pace.estimate.clone());
        PeerHistory { estimate, recent: self.recent.clone() }
    }

    /// Continues with a stored history. Call it after [`Self::with_recovery`], and before the first event.
    #[must_use]
    pub fn with_history(mut self, history: PeerHistory<T>) -> Self {
        if let Some(pace) = &mut self.catch_up {
            pace.estimate = history.estimate.map(UpdateEstimate::after_absence);
        }
        self.recent = history.recent;
        self
    }

    /// Requests, applies or skips training until the node has to wait.
    pub(super) fn keep_pace(&mut self) {
        let Some(mut pace) = self.catch_up.take() else { return };
        let before = pace.requested();
        while let Some(done) = self.next_update(&mut pace) {
            pace.awaited_since = None;
            self.send_round(done);
            transfer::retransmit(&mut self.state, self.config.retry_ms, self.now, &mut self.outbox);
            self.announce_progress();
            self.advance();
        }
        if self.state.phase != RoundPhase::Training {
            pace.awaited_since = None;
        }
        if pace.requested() != before
            && let Some(training) = pace.training.as_mut().filter(|training| training.result.is_none())
        {
            // The driver reads the model after this event.
            if training.start.is_some() || !self.config.is_synchronous() {
                (training.start, training.published) = (self.model(), None);
            }
            self.outbox.push(PeerAction::Train { round: training.step });
        }
        self.catch_up = Some(pace);
    }

    /// Returns the update with which to send the current step, or `None` if the node has to wait.
    fn next_update(&mut self, pace: &mut CatchUp<T>) -> Option<TrainResult<T>> {
        if matches!(self.state.phase, RoundPhase::Leaving | RoundPhase::Over) {
            return None;
        }
        // The driver answers a step without training immediately.
        if pace.training.as_ref().is_some_and(|training| !training.step.is_multiple_of(pace.repeats)) {
            return pace.training.take_if(|training| training.result.is_some())?.result;
        }
        self.jump_if_far_behind(pace);
        if self.state.phase != RoundPhase::Training {
            return None;
        }
        let step = self.state.round;
        let training = pace.training.get_or_insert(OutstandingTraining::new(step));
        if !step.is_multiple_of(pace.repeats) {
            return (training.step != step).then(|| self.stand_in(training, None));
        }
        if step > pace.last_training && training.step <= pace.last_training {
            // The training was skipped, and no round is left for it.
            if training.result.is_some() {
                *training = OutstandingTraining::new(step);
            }
            return None;
        }
        if let Some(training) = pace.training.take_if(|training| training.result.is_some()) {
            return self.finish_training(pace, training);
        }
        if !self.is_overdue(pace) {
            return None;
        }
        pace.is_slow = true;
        // Once the others have finished, nothing would balance further updates from this node.
        let is_ending = self.lag(pace).reached >= pace.last_training;
        let training = pace.training.as_mut()?;
        training.skipped += 1;
        if pace.estimate.is_none()
            && let Some((start, model)) = training.start.as_ref().zip(self.model())
        {
            training.drift.record((step - training.step) / pace.repeats, start, &model);
        }
        let estimate =
            pace.estimate.as_ref().filter(|estimate| !is_ending && estimate.covers(training.skipped));
        Some(self.stand_in(training, estimate))
    }

    fn lag(&self, pace: &CatchUp<T>) -> Lag {
        lag(&self.state, &self.graph, self.config.barrier, pace.repeats, pace.last_training)
    }

    /// Returns whether nodes wait for every reachable neighbour, however long it trains.
    fn always_waits(&self) -> bool {
        self.config.is_synchronous() && self.config.deadline_ms.is_none()
    }

    /// Returns whether to skip the current round's training. Starts the timer if another node is waiting.
    fn is_overdue(&self, pace: &mut CatchUp<T>) -> bool {
        if pace.is_stuck && self.state.round <= pace.last_training {
            return self.always_waits() || self.lag(pace).is_reached;
        }
        if self.state.round >= pace.last_training {
            return false;
        }
        let lag = self.lag(pace);
        if self.always_waits() {
            // The others wait while this node trains the rounds that it missed, unless they have finished.
            return lag.missed > 0 && lag.reached >= pace.last_training;
        }
        if lag.is_awaited {
            pace.awaited_since.get_or_insert(self.now);
        }
        lag.missed > 0 || pace.skip_at(self.config.deadline_ms).is_some_and(|at| self.now >= at)
    }

    fn jump_if_far_behind(&mut self, pace: &mut CatchUp<T>) {
        let lag = self.lag(pace);
        if lag.missed <= MAX_MISSED_ROUNDS * pace.repeats {
            return;
        }
        if let Some(training) = pace.training.as_mut().filter(|training| training.start.is_none()) {
            training.start = self.model();
        }
        if self.state.phase != RoundPhase::Training {
            self.close_round();
        }
        let target = lag.reached - lag.reached % pace.repeats;
        self.state.mixer(&self.config, &self.graph, &mut self.pool).mix_held(target - 1);
        method::update_momentum(&mut self.state, self.config.method);
        self.state.expected.clear();
        self.state.round = target;
        pace.awaited_since = None;
        self.transfers().retry_waiting();
    }

    /// Returns the result of a finished training, adjusted to the current model if it is late.
    fn finish_training(
        &mut self,
        pace: &mut CatchUp<T>,
        training: OutstandingTraining<T>,
    ) -> Option<TrainResult<T>> {
        let mut done = training.result?;
        pace.is_slow = training.step != self.state.round;
        if pace.is_slow
            && let MethodState::Momentum { m, .. } = &mut self.state.memory
        {
            // Delayed momentum oscillates, so a slow node trains without it. It is zero at the optimum anyway.
            m.edit().fill(T::default());
            done.step = 0.0;
        }
        // A tracked gradient stays in Σ y until it is replaced, so it needs no estimate. A custom algorithm
        // may have invariants that an estimate would break.
        let is_plain = !matches!(self.state.memory, MethodState::Gradient(_) | MethodState::Own(_));
        if is_plain
            && (pace.is_slow || pace.estimate.is_some())
            && let Some(model) = self.model()
        {
            let start = training.start.unwrap_or_else(|| Arc::clone(&model));
            let estimate = if let Some(before) = &pace.estimate {
                before.next(start, done.change.clone(), training.skipped)
            } else {
                let rounds = (self.state.round - training.step) / pace.repeats;
                let slowdown = training.drift.slowdown(rounds, &start, &model);
                UpdateEstimate::first(start, done.change.clone(), training.skipped, slowdown)
            };
            if pace.is_slow {
                done.change = estimate.at(&model, self.state.w.value());
            }
            pace.estimate = Some(estimate);
        }
        Some(done)
    }

    /// Returns the result that replaces a training: the estimated update, or else no change.
    fn stand_in(
        &self,
        training: &mut OutstandingTraining<T>,
        estimate: Option<&UpdateEstimate<T>>,
    ) -> TrainResult<T> {
        let model = self.model();
        training.start = training.start.take().or_else(|| model.clone());
        let change = estimate.zip(model).map(|(estimate, z)| estimate.at(&z, self.state.w.value()));
        // A step size of 0 leaves a momentum as it is.
        let mut done = TrainResult { step: 0.0, ..change.unwrap_or_default().into() };
        if let MixingMethod::Compressed { .. } = self.config.method {
            // The public copy must follow the model, or the consensus step would overshoot. Only the driver
            // can compress, so this difference is sent as it is.
            done.change.resize(self.state.x.len(), T::default());
            let moved: Vec<T> =
                self.state.x.iter().zip(&done.change).map(|(x, change)| *x + *change).collect();
            let before = training.published.as_ref().or(training.start.as_ref());
            done.difference = before.map(|before| {
                moved.iter().zip(&**before).map(|(x, old)| *x - *old).collect::<Vec<T>>().into()
            });
            training.published = Some(Arc::new(moved));
        }
        done
    }

    /// Returns whether another node has sent in a round for which this node is still training.
    pub fn is_overtaken(&self) -> bool {
        self.catch_up
            .as_ref()
            .is_some_and(|pace| self.state.phase == RoundPhase::Training && self.lag(pace).is_reached)
    }

    /// Makes the node skip its training in every round that another node reaches, including the last. It takes effect
    /// with the next event.
    pub fn set_stuck(&mut self, is_stuck: bool) {
        if let Some(pace) = &mut self.catch_up {
            pace.is_stuck = is_stuck;
        }
    }

    /// Returns the sender's step if a message shows that the others have trained on while this node stood still. Its model
    /// is then outdated. Call it before handling the message.
    pub fn left_behind_at(&self, message: &Envelope<T>) -> Option<u64> {
        let pace = self.catch_up.as_ref()?;
        let end = pace.last_training + pace.repeats;
        left_behind_at(&self.state, &self.graph, self.config.barrier, message, CURRENT_ROUNDS * pace.repeats)
            .map(|step| step.min(end))
    }

    /// Returns the first step whose models may still be mixed in. The remaining rounds could not undo an older one.
    pub(super) fn outdated_before(&self) -> u64 {
        let Some(pace) = self.catch_up.as_ref().filter(|_| self.weighting.is_some()) else { return 0 };
        let lag = if let RoundBarrier::Bounded { rounds } = self.config.barrier { rounds } else { 0 };
        let remaining = pace.last_training.saturating_sub(self.state.round);
        let oldest = (CURRENT_ROUNDS * pace.repeats).saturating_add(lag).max(remaining / RECOVERY_FACTOR);
        self.state.round.saturating_sub(oldest)
    }

    /// Reports this node's round to the neighbours that receive no transfer from it.
    fn announce_progress(&mut self) {
        if self.always_waits() {
            return;
        }
        let round = self.state.round;
        let neighbours = self.graph.row(round).into_iter().chain(self.graph.column(round));
        for peer in neighbours.map(|(peer, _)| peer).collect::<BTreeSet<_>>() {
            if self.state.link(peer).is_some_and(super::link::LinkLedger::is_free) {
                self.outbox.send(peer, MessageBody::Progress { round });
            }
        }
    }

    /// Reacts to a message that shows its sender, or this node, to be behind.
    pub(super) fn notice_lag(&mut self, from: Member, body: &MessageBody<T>) {
        let Some(pace) = &mut self.catch_up else { return };
        let theirs = match body {
            MessageBody::Transfer(transfer) => transfer.round,
            MessageBody::Progress { round } => *round,
            MessageBody::Verdict { verdict: TransferVerdict::Refused(RefusalReason::Late), .. } => {
                pace.is_slow = true;
                return;
            }
            _ => return,
        };
        if let Some(round) = self.state.progress(from.id).filter(|round| round.saturating_sub(theirs) > 1) {
            self.outbox.send(from, MessageBody::Progress { round });
        }
    }
}
