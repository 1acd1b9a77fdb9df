//! The state machine of one peer in a decentralised run. It takes events and the current time, and returns
//! actions.
//!
//! There are two modes. In **push** mode, a node splits its numerator `x` and its mass `w` according to a
//! column-stochastic matrix, and its model is `z = x/w` (stochastic gradient push, Assran et al. 2019). In
//! **symmetric** mode, two nodes exchange models and each moves towards the other by the edge's weight
//! (adapt-then-combine D-PSGD, pairwise as in AD-PSGD). The answering node decides for both, so an exchange
//! takes effect at both ends or at neither.
//!
//! Every transfer goes through a per-link ledger that makes it take effect exactly once. A node's *account*
//! is the mass that it is responsible for: its initial mass, adjusted at each eviction by its net exchange
//! with the evicted peer. A node can check this invariant locally at any time ([`PeerMachine::balanced`]):
//!
//! `account = w + held + Σ over links (sent − received)`
//!
//! The accounts of the live nodes sum to the epoch's total, which is the mass that they hold plus the mass in
//! flight between them.
//!
//! This file dispatches events, and `round` drives a round. The other modules define the machine's data (the
//! stored `state`, the epoch's `graph`, a pool of vectors) or handlers that borrow parts of it.
//!
//! **Durability**: a driver can resume after a crash if it stores [`PeerMachine::state`] before performing the
//! actions of each event. Otherwise it must rejoin as a new incarnation.

mod catch_up;
mod custom;
mod custom_graph;
mod events;
mod exchange;
mod final_mean;
mod graph;
mod history;
mod leave;
mod link;
mod link_payloads;
mod membership;
mod membership_changes;
mod message;
mod method;
mod missed_rounds;
mod mixer;
mod options;
mod push;
mod round;
mod state;
mod transfer;
mod update_estimate;
mod vector;
mod weights;

use crate::{Mass, MixingError, kernel::Scalar, report::MixingMode};
pub use catch_up::CURRENT_ROUNDS;
use catch_up::CatchUp;
pub use custom::CustomRequest;
use custom::CustomState;
pub use custom_graph::{NotInGraph, check_member, may_send};
use events::Outbox;
pub use events::{MachineError, PeerAction, PeerEvent, PeerMachineConfig, RoundBarrier};
use exchange::ExchangeContext;
use graph::EpochGraph;
pub use history::PeerHistory;
pub use membership::{Member, Membership};
pub use message::{Envelope, MessageBody, Payload, RefusalReason, Transfer, TransferKind, TransferVerdict};
use method::MethodState;
pub use method::{MixingMethod, TrainRequest, TrainResult};
use mixer::Mixer;
pub use state::{PeerState, RoundPhase};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use transfer::TransferHandler;
use vector::BufferPool;
pub use vector::CowVector;
pub use weights::{NEGLIGIBLE, WeightingRule};

/// The state machine of one peer.
#[derive(Debug, Clone)]
pub struct PeerMachine<T> {
    config: PeerMachineConfig,
    options: options::TransferOptions,
    state: PeerState<T>,
    graph: EpochGraph,
    pool: BufferPool<T>,
    outbox: Outbox<T>,
    now: u64,
    /// Set by [`Self::with_recovery`].
    catch_up: Option<CatchUp<T>>,
    /// Set by [`Self::set_weighting`].
    weighting: Option<WeightingRule>,
    /// Set by [`Self::with_final_mean`].
    length: Option<final_mean::RunLength>,
    recent: Option<final_mean::RecentModels<T>>,
}

impl<T: Scalar> PeerMachine<T> {
    /// Creates a node that starts in `round` with `model` and mass 1. Use it at the start of a run and when a
    /// node joins or rejoins.
    pub fn begin(
        config: PeerMachineConfig,
        me: Member,
        membership: Membership,
        round: u64,
        model: impl Into<CowVector<T>>,
    ) -> Result<Self, MachineError> {
        let mut x = model.into();
        let memory = MethodState::new(config.method, &x);
        if config.method == MixingMethod::Tracking {
            let both = 2 * x.len();
            x.edit().resize(both, T::default());
        }
        let state = PeerState {
            me,
            membership,
            round,
            phase: RoundPhase::Training,
            x,
            w: Mass::ONE,
            account: Mass::ONE,
            links: BTreeMap::new(),
            held: BTreeMap::new(),
            expected: BTreeSet::new(),
            base: None,
            poll_at: 0,
            memory,
        };
        Self::resume(config, state)
    }

    /// Restores a node from its stored state.
    pub fn resume(config: PeerMachineConfig, mut state: PeerState<T>) -> Result<Self, MachineError> {
        if !state.membership.is_live(state.me) {
            let Member { id, incarnation } = state.me;
            return Err(MachineError::NotAMember { id, incarnation });
        }
        let live = state.membership.live();
        let schedule = match graph::schedule(&config, &state.membership) {
            Err(MachineError::Mixing(MixingError::Size(_))) => graph::fallback_schedule(&config, live.len()),
            other => other?,
        };
        membership_changes::open_links(&mut state, &live);
        let mut graph = EpochGraph::new(&config, state.me, &state.membership, schedule);
        graph.weights = weights::NodeWeights::new(&config, None, &state, &graph.schedule);
        let outbox = Outbox::new(state.me);
        let options = options::TransferOptions::default();
        Ok(Self {
            config,
            options,
            state,
            graph,
            pool: BufferPool::default(),
            outbox,
            now: 0,
            catch_up: None,
            weighting: None,
            length: None,
            recent: None,
        })
    }

    /// Makes the node keep pace with faster peers, and replace mass that is lost with crashed ones. The run has
    /// `rounds` training rounds of `repeats` mixing steps each. Call it before the first event, also after
    /// [`Self::resume`].
    ///
    /// Any event may then advance [`Self::round`] while a training is outstanding. The driver still answers each
    /// [`PeerAction::Train`] with the round that it named, and gets no other request until it has done so.
    #[must_use]
    pub fn with_recovery(mut self, rounds: u64, repeats: u64) -> Self {
        self.catch_up = Some(CatchUp::new(rounds, repeats));
        self
    }

    /// Configures a custom algorithm that mixes `extra_vectors` auxiliary vectors with the model. `None` keeps the
    /// built-in method. Call it before the first event. It requires [`MixingMethod::Average`].
    #[must_use]
    pub fn with_custom_algorithm(mut self, extra_vectors: Option<usize>) -> Self {
        if let Some(extra_vectors) = extra_vectors.filter(|_| self.config.method == MixingMethod::Average) {
            let parameters = self.state.x.len();
            self.state.x.edit().resize((1 + extra_vectors) * parameters, T::default());
            self.state.memory = MethodState::Own(CustomState::new(parameters));
        }
        self
    }

    /// Clips the difference from each neighbour's model to `radius` in symmetric mode (ClippedGossip). Call it before
    /// the first event, also after resuming.
    #[must_use]
    pub fn with_clip_radius(mut self, radius: Option<f64>) -> Self {
        self.options.clip_radius = radius;
        self
    }

    /// Sends shares and models as bfloat16. Methods with a payload for each link are unaffected. Call it before the
    /// first event, also after resuming.
    #[must_use]
    pub fn with_bf16_transfers(mut self, is_enabled: bool) -> Self {
        self.options.is_bf16 = is_enabled;
        self
    }

    /// Sets the run's initial model `origin` for a node that starts from a different model. Its neighbours
    /// will then receive its whole public copy. Call it before the first event.
    #[must_use]
    pub fn from_origin(mut self, origin: &[T]) -> Self {
        if let MethodState::Copy(copy) = &mut self.state.memory {
            let off = self.state.x.iter().zip(origin).map(|(x, origin)| *x - *origin);
            *copy = off.collect::<Vec<T>>().into();
        }
        self
    }

    /// Handles an event and returns the resulting actions. `now` is a monotonic time in milliseconds, with
    /// any origin.
    pub fn handle(&mut self, event: PeerEvent<T>, now: u64) -> Vec<PeerAction<T>> {
        self.now = self.now.max(now);
        if self.state.phase == RoundPhase::Over {
            return Vec::new();
        }
        match event {
            PeerEvent::Start => self.start(),
            PeerEvent::Trained { round, done } => self.trained(round, done),
            PeerEvent::Received(envelope) => self.received(envelope),
            PeerEvent::Membership(membership) => self.merge(&membership),
            PeerEvent::Suspected { id, suspected } => self.state.suspect(id, suspected, self.now),
            PeerEvent::Leave => leave::begin(&mut self.state, self.now),
            PeerEvent::Tick => {}
        }
        transfer::retransmit(&mut self.state, self.config.retry_ms, self.now, &mut self.outbox);
        if self.advance() {
            self.request_training();
        }
        self.keep_pace();
        if leave::is_ready(&self.state) {
            self.state.mixer(&self.config, &self.graph, &mut self.pool).mix_held(u64::MAX);
            leave::depart(&mut self.state, &self.config, self.now, &mut self.outbox);
        }
        let skip_at = self.catch_up.as_ref().and_then(|pace| pace.skip_at(self.config.deadline_ms));
        if let Some(at) = self.state.wake_at(self.config.deadline_ms).into_iter().chain(skip_at).min() {
            self.outbox.push(PeerAction::WakeAt(at));
        }
        debug_assert!(self.balanced(), "push-sum mass is not conserved at {:?}", self.state.me);
        self.outbox.take()
    }

    fn start(&mut self) {
        self.state.set_clock(self.now);
        // Peers that were unreachable before a restart may be reachable now.
        self.state.links.values_mut().for_each(|link| link.suspected = false);
        self.outbox.push(membership_changes::announcement(&self.state, None));
        if self.state.phase == RoundPhase::Training {
            self.request_training();
        }
    }

    fn received(&mut self, Envelope { from, to, body }: Envelope<T>) {
        let known = self.state.link(from).is_some();
        if known && to == self.state.me {
            self.notice_lag(from, &body);
        }
        match body {
            MessageBody::Membership(membership) => self.merge(&membership),
            // The sender or receiver was evicted, so fencing accounts for this mass. Reply with the current
            // membership.
            _ if self.state.membership.is_gone(from) || self.state.membership.is_gone(to) => {
                self.outbox.send(from, MessageBody::Membership(self.state.membership.clone()));
            }
            _ if to != self.state.me => {}
            // The sender is a new member that this node does not know yet. It will resend.
            _ if !known => {}
            MessageBody::Transfer(transfer) => self.transfers().receive(from, transfer),
            MessageBody::Verdict { seq, verdict } => self.transfers().conclude(from, seq, verdict),
            MessageBody::Poll => {
                if let Some(round) = self.state.progress(from.id) {
                    self.outbox.send(from, MessageBody::Progress { round });
                }
            }
            MessageBody::Progress { round } => self.state.record_progress(from, round),
            MessageBody::Leave => leave::peer_leaves(&mut self.state, from, &mut self.outbox),
            MessageBody::Closed => self.state.link_mut(from.id, |link| link.closed_to_us = true),
        }
    }

    fn merge(&mut self, membership: &Membership) {
        let before = self.state.membership.epoch();
        if !self.state.membership.merge(membership) {
            return;
        }
        // A change in example counts alone does not start a new epoch.
        if self.state.membership.epoch() == before {
            return self.update_weights();
        }
        if !self.state.membership.is_live(self.state.me) {
            self.state.phase = RoundPhase::Over;
            self.outbox.push(PeerAction::Evicted);
            return;
        }
        // In a graph that has split, even a peer that leaves may have no receiver for its mass.
        let is_mass_lost = membership_changes::has_crashed_peer(&self.state) || self.graph.split.is_some();
        let drops_old_values = self.weighting.is_some();
        membership_changes::fence_evicted(
            &mut self.state,
            &self.config,
            &self.graph,
            &mut self.pool,
            drops_old_values,
        );
        if let Some(pace) = &self.catch_up {
            if is_mass_lost {
                membership_changes::replenish(&mut self.state);
            }
            // A training can be outstanding in any phase.
            if self.state.layout(self.config.method).resets_each_epoch()
                && let MethodState::Own(memory) = &mut self.state.memory
            {
                memory.restart(pace.is_training());
            }
        }
        let live = self.state.membership.live();
        method::begin_epoch(&mut self.state, self.config.method);
        membership_changes::open_links(&mut self.state, &live);
        let planned = graph::schedule(&self.config, &self.state.membership);
        let fallback = planned.as_ref().err().map(ToString::to_string);
        let schedule = planned.unwrap_or_else(|_| graph::fallback_schedule(&self.config, live.len()));
        self.graph = EpochGraph::new(&self.config, self.state.me, &self.state.membership, schedule);
        self.update_weights();
        self.outbox.push(membership_changes::announcement(&self.state, fallback));
        if self.state.layout(self.config.method).resets_each_epoch() {
            // Process transfers from peers that reached this epoch first.
            self.transfers().retry_waiting();
        }
    }

    fn transfers(&mut self) -> TransferHandler<'_, T> {
        let layout = self.state.layout(self.config.method);
        let (reserve, outdated_before) = (self.state.memory.reserve(), self.outdated_before());
        let PeerState { membership, round, phase, x, w, links, held, expected, base, .. } = &mut self.state;
        let (config, graph, pool) = (&self.config, &self.graph, &mut self.pool);
        let mixer = Mixer { config, graph, layout, membership, x, w, reserve, held, pool };
        let exchange = ExchangeContext {
            graph: &self.graph,
            options: self.options,
            round: *round,
            phase: *phase,
            base: base.as_ref(),
            outdated_before,
        };
        TransferHandler { links, expected, mixer, exchange, outbox: &mut self.outbox }
    }

    /// Returns the training request for the current round, or `None` if the node has no mass.
    pub fn train_request(&self) -> Option<TrainRequest<T>> {
        TrainRequest::from_state(&self.state, &self.config, self.graph.weights.step)
    }

    /// Returns the inputs of a custom algorithm's round, or `None` for a built-in method.
    pub fn custom_request(&self) -> Option<CustomRequest<T>> {
        let MethodState::Own(CustomState { parameters, kept, .. }) = &self.state.memory else { return None };
        Some(CustomRequest { mixed: self.state.x.clone(), kept: kept.clone(), parameters: *parameters })
    }

    /// Returns the number of rounds that a message's sender has completed without this node. Call it before
    /// handling the message.
    ///
    /// It is always 0 in asynchronous mode, and for a sender that this node has not heard from yet, such as a
    /// new member.
    pub fn missed(&self, message: &Envelope<T>) -> u64 {
        missed_rounds::missed(&self.state, &self.graph, self.config.barrier, message)
    }

    /// Returns whether the peer `from_id` may send vectors to `to_id`. It is false only if a custom graph has no
    /// such edge. Neither peer needs to be live.
    pub fn may_send(&self, from_id: u64, to_id: u64) -> bool {
        may_send(self.config.topology.as_ref(), &self.state.membership, from_id, to_id)
    }

    /// Returns a warning if a custom graph no longer connects the live members, or cannot be applied to them.
    pub fn graph_problem(&self) -> Option<String> {
        self.graph.split.clone().or_else(|| graph::numbering_problem(&self.config, &self.state.membership))
    }

    /// Returns the model `z = x/w`, excluding transfers held for later mixing. Returns `None` if the node has
    /// no mass, which happens after a leaving node hands it over.
    pub fn model(&self) -> Option<Arc<Vec<T>>> {
        self.state.model(self.config.method)
    }

    /// Returns the state that must survive a crash.
    pub fn state(&self) -> &PeerState<T> {
        &self.state
    }

    /// Returns this node's id and incarnation.
    pub fn me(&self) -> Member {
        self.state.me
    }

    /// Returns this node's current round.
    pub fn round(&self) -> u64 {
        self.state.round
    }

    /// Returns this node's phase within its round.
    pub fn phase(&self) -> RoundPhase {
        self.state.phase
    }

    /// Returns this node's view of the membership.
    pub fn membership(&self) -> &Membership {
        &self.state.membership
    }

    /// Returns the mass `w`, excluding held transfers.
    pub fn mass(&self) -> Mass {
        self.state.w
    }

    /// Returns the mass including transfers held for later mixing.
    pub fn holding(&self) -> Mass {
        self.state.w + self.state.held().map(|held| held.mass).sum()
    }

    /// Returns the numerator `x` including transfers held for later mixing. With [`MixingMethod::Tracking`], `y` is
    /// appended.
    pub fn numerator(&self) -> Vec<T> {
        let mut sum = self.state.x.to_vec();
        for held in self.state.held() {
            crate::kernel::add(&mut sum, &held.payload);
        }
        sum
    }

    /// With [`MixingMethod::Tracking`], returns the last gradient, which equals this node's total contribution to Σ
    /// y in this epoch.
    pub fn tracked(&self) -> Option<&[T]> {
        match &self.state.memory {
            MethodState::Gradient(gradient) => Some(gradient),
            _ => None,
        }
    }

    /// Returns this node's part of the epoch's total mass.
    pub fn account(&self) -> Mass {
        self.state.account
    }

    /// Returns whether the account invariant in the module documentation holds.
    pub fn balanced(&self) -> bool {
        let links: Mass = self.state.links.values().map(|link| link.sent - link.received).sum();
        self.holding() + links == self.state.account
    }

    /// Returns the transfer to `peer` that is awaiting its verdict, if any.
    pub fn in_flight(&self, peer: Member) -> Option<&Transfer<T>> {
        self.state.link(peer)?.under_way.as_ref().map(|under_way| &under_way.transfer)
    }

    /// Returns each peer with the sequence number of the last transfer settled from it.
    pub fn settled(&self) -> impl Iterator<Item = (Member, u64)> {
        self.state.links.values().map(|link| (link.peer, link.last()))
    }

    /// Returns whether the transfer `seq` from `peer` was settled and not rejected.
    pub fn has_taken(&self, peer: Member, seq: u64) -> bool {
        self.state.link(peer).is_some_and(|link| link.has_taken(seq))
    }
}

impl<T> PeerMachine<T> {
    /// Returns a surplus buffer that the driver can reuse for an incoming message.
    pub fn spare(&mut self) -> Option<Vec<T>> {
        self.pool.surplus()
    }
}
