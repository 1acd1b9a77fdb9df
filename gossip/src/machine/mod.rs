//! A peer of a decentralised run as a value: events and the time in, actions out.
//!
//! Two modes. **Push**: a node splits its numerator `x` and its mass `w` by a column-stochastic matrix;
//! the model is `z = x/w` (stochastic gradient push, Assran et al. 2019). **Symmetric**: two nodes
//! exchange models and both move towards the other by the edge's weight (D-PSGD in its
//! adapt-then-combine form, pairwise as in AD-PSGD); the answerer decides for both, so an exchange
//! happens at both ends or at neither.
//!
//! Everything that must happen once runs over the ledger of a link. A node's *account* is the mass that it
//! answers for: what it started with, corrected at each eviction by what it exchanged with the evicted.
//! At any time, without asking anybody,
//!
//! `account = w + held + Σ over links (sent − received)`   ([`Machine::balanced`]),
//!
//! and the sum of the accounts of the live nodes is the epoch's total, the sum of what they hold and what
//! is under way between them.
//!
//! This file dispatches events and `round` leads through a round. The other modules are the machine's data (the stored
//! `state`, the `graph` of the epoch, a pool of vectors), or functions and handlers that borrow what they need of it.
//!
//! **Durability**: a driver that stores [`Machine::state`] before it carries out the actions of the same
//! event may resume with it after a crash. One that does not must come back as a new incarnation.

mod behind;
mod events;
mod exchange;
mod graph;
mod leave;
mod link;
mod members;
mod membership;
mod message;
mod method;
mod mixer;
mod own;
mod public;
mod push;
mod round;
mod state;
mod transfer;
mod vector;

#[allow(deprecated, reason = "programs that use it")]
pub use crate::renamed::Errand;
use crate::{Mass, MixingError, kernel::Scalar, report::Mode};
use events::Outbox;
pub use events::{Action, Barrier, Config, Event, MachineError};
use exchange::Exchange;
use graph::Graph;
pub use membership::{Member, Membership};
pub use message::{Body, Content, Envelope, Payload, Refusal, Transfer, Verdict};
use method::Memory;
pub use method::{Done, Method, TrainRequest};
use mixer::Mixer;
use own::OwnMemory;
pub use own::OwnRequest;
pub use state::{Phase, State};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use transfer::Transfers;
use vector::Pool;
pub use vector::Vector;

/// A peer.
#[derive(Debug, Clone)]
pub struct Machine<T> {
    config: Config,
    state: State<T>,
    graph: Graph,
    pool: Pool<T>,
    outbox: Outbox<T>,
    now: u64,
}

impl<T: Scalar> Machine<T> {
    /// A node that starts in `round` with `model` and mass 1: at the beginning of a run, or as one that
    /// joins or comes back.
    pub fn begin(
        config: Config,
        me: Member,
        membership: Membership,
        round: u64,
        model: impl Into<Vector<T>>,
    ) -> Result<Self, MachineError> {
        let mut x = model.into();
        let memory = Memory::new(config.method, &x);
        if config.method == Method::Tracking {
            let both = 2 * x.len();
            x.edit().resize(both, T::default());
        }
        let state = State {
            me,
            membership,
            round,
            phase: Phase::Training,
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

    /// A node with the state that it stored.
    pub fn resume(config: Config, mut state: State<T>) -> Result<Self, MachineError> {
        if !state.membership.is_live(state.me) {
            let Member { id, incarnation } = state.me;
            return Err(MachineError::NotAMember { id, incarnation });
        }
        let live = state.membership.live();
        let schedule = match graph::schedule(&config, live.len()) {
            Err(MachineError::Mixing(MixingError::Size(_))) => graph::ring(&config, live.len()),
            other => other?,
        };
        members::open_links(&mut state, &live);
        let graph = Graph { me: state.me, live, schedule };
        let outbox = Outbox::new(state.me);
        Ok(Self { config, state, graph, pool: Pool::default(), outbox, now: 0 })
    }

    /// Mixes so many vectors beside the model for a driver that computes them; `None`: the machine's method does all. To
    /// be called before the first event, with [`Method::Average`].
    #[must_use]
    pub fn with_own(mut self, beside: Option<usize>) -> Self {
        if let Some(beside) = beside.filter(|_| self.config.method == Method::Average) {
            let parameters = self.state.x.len();
            self.state.x.edit().resize((1 + beside) * parameters, T::default());
            self.state.memory = Memory::Own(OwnMemory::new(parameters));
        }
        self
    }

    /// A node that did not begin with the model that all start from: others do not know its public copy, and
    /// get it whole. To be called before the first event.
    #[must_use]
    pub fn from_origin(mut self, origin: &[T]) -> Self {
        if let Memory::Copy(copy) = &mut self.state.memory {
            let off = self.state.x.iter().zip(origin).map(|(x, origin)| *x - *origin);
            *copy = off.collect::<Vec<T>>().into();
        }
        self
    }

    /// Takes an event at time `now` (milliseconds, any origin, never going back).
    pub fn handle(&mut self, event: Event<T>, now: u64) -> Vec<Action<T>> {
        self.now = self.now.max(now);
        if self.state.phase == Phase::Over {
            return Vec::new();
        }
        match event {
            Event::Start => self.start(),
            Event::Trained { round, done } => self.trained(round, done),
            Event::Received(envelope) => self.received(envelope),
            Event::Membership(membership) => self.merge(&membership),
            Event::Suspected { id, suspected } => self.state.suspect(id, suspected, self.now),
            Event::Leave => leave::begin(&mut self.state, self.now),
            Event::Tick => {}
        }
        transfer::repeat(&mut self.state, self.config.retry_ms, self.now, &mut self.outbox);
        self.advance();
        if leave::is_ready(&self.state) {
            self.state.mixer(&self.config, &mut self.pool).mix_held(u64::MAX);
            leave::depart(&mut self.state, &self.config, self.now, &mut self.outbox);
        }
        if let Some(at) = self.state.wake_at(self.config.deadline_ms) {
            self.outbox.push(Action::WakeAt(at));
        }
        debug_assert!(self.balanced(), "mass was made or lost at {:?}", self.state.me);
        self.outbox.take()
    }

    fn start(&mut self) {
        self.state.set_clock(self.now);
        // Whom a former process could not reach, this one may.
        self.state.links.values_mut().for_each(|link| link.suspected = false);
        self.outbox.push(members::announcement(&self.state, None));
        if self.state.phase == Phase::Training {
            self.outbox.push(Action::Train { round: self.state.round });
        }
    }

    fn received(&mut self, Envelope { from, to, body }: Envelope<T>) {
        let known = self.state.link(from).is_some();
        match body {
            Body::Membership(membership) => self.merge(&membership),
            // From or to a life that is over: its mass is the business of those who fence it.
            _ if self.state.membership.is_gone(from) || self.state.membership.is_gone(to) => {
                self.outbox.send(from, Body::Membership(self.state.membership.clone()));
            }
            _ if to != self.state.me => {}
            // A newcomer of whom this node has not heard yet: it will repeat.
            _ if !known => {}
            Body::Transfer(transfer) => self.transfers().receive(from, transfer),
            Body::Verdict { seq, verdict } => self.transfers().conclude(from, seq, verdict),
            Body::Poll => {
                if let Some(round) = self.state.progress(from.id) {
                    self.outbox.send(from, Body::Progress { round });
                }
            }
            Body::Progress { round } => self.state.heard(from, round),
            Body::Leave => leave::peer_leaves(&mut self.state, from, &mut self.outbox),
            Body::Closed => self.state.link_mut(from.id, |link| link.closed_to_us = true),
        }
    }

    fn merge(&mut self, membership: &Membership) {
        let before = self.state.membership.epoch();
        // That somebody has other examples is no change of who takes part.
        if !self.state.membership.merge(membership) || self.state.membership.epoch() == before {
            return;
        }
        if !self.state.membership.is_live(self.state.me) {
            self.state.phase = Phase::Over;
            self.outbox.push(Action::Evicted);
            return;
        }
        members::fence_gone(&mut self.state, &self.config, &mut self.pool);
        let live = self.state.membership.live();
        method::begin_epoch(&mut self.state, self.config.method);
        members::open_links(&mut self.state, &live);
        let planned = graph::schedule(&self.config, live.len());
        let fallback = planned.as_ref().err().map(ToString::to_string);
        let schedule = planned.unwrap_or_else(|_| graph::ring(&self.config, live.len()));
        self.graph = Graph { me: self.state.me, live, schedule };
        self.outbox.push(members::announcement(&self.state, fallback));
        if self.state.layout(self.config.method).begins_anew() {
            // Takes transfers from peers that knew of this epoch earlier.
            self.transfers().hear_waiting();
        }
    }

    fn transfers(&mut self) -> Transfers<'_, T> {
        let layout = self.state.layout(self.config.method);
        let State { membership, round, phase, x, w, links, held, expected, base, .. } = &mut self.state;
        let mixer = Mixer { config: &self.config, layout, membership, x, w, held, pool: &mut self.pool };
        let exchange = Exchange { graph: &self.graph, round: *round, phase: *phase, base: base.as_ref() };
        Transfers { links, expected, mixer, exchange, outbox: &mut self.outbox }
    }

    /// The training that is to be done; `None` without mass.
    pub fn train_request(&self) -> Option<TrainRequest<T>> {
        TrainRequest::of(&self.state, &self.config)
    }

    /// Vectors from which the driver computes the round, where it does.
    pub fn own_request(&self) -> Option<OwnRequest<T>> {
        let Memory::Own(OwnMemory { parameters, kept, .. }) = &self.state.memory else { return None };
        Some(OwnRequest { mixed: self.state.x.clone(), kept: kept.clone(), parameters: *parameters })
    }

    /// Number of rounds that the sender of a message turns out to have done without this node. To be asked before the
    /// message is handled. Always 0 where nobody waits, and for a sender of whom this node has heard nothing yet, as one
    /// that has just joined.
    pub fn missed(&self, message: &Envelope<T>) -> u64 {
        behind::missed(&self.state, &self.graph, self.config.barrier, message)
    }

    /// The model `z = x/w`: d parameters. What has arrived for a later mix is not in it. `None` without
    /// mass, that is, when a node that leaves has handed over everything.
    pub fn model(&self) -> Option<Arc<Vec<T>>> {
        self.state.model(self.config.method)
    }

    /// All that must survive a crash.
    pub fn state(&self) -> &State<T> {
        &self.state
    }

    /// This node's member.
    pub fn me(&self) -> Member {
        self.state.me
    }

    /// The round of this node.
    pub fn round(&self) -> u64 {
        self.state.round
    }

    /// The phase of this node in its round.
    pub fn phase(&self) -> Phase {
        self.state.phase
    }

    /// The membership as this node knows it.
    pub fn membership(&self) -> &Membership {
        &self.state.membership
    }

    /// The mass that this node mixes and divides by.
    pub fn mass(&self) -> Mass {
        self.state.w
    }

    /// The mass that this node has: also what has arrived for a later mix.
    pub fn holding(&self) -> Mass {
        self.state.w + self.state.held().map(|held| held.mass).sum()
    }

    /// The numerator that this node has: `x` and what has arrived for a later mix; with [`Method::Tracking`]
    /// `y` follows.
    pub fn numerator(&self) -> Vec<T> {
        let mut sum = self.state.x.to_vec();
        for held in self.state.held() {
            crate::kernel::add(&mut sum, &held.payload);
        }
        sum
    }

    /// The last gradient, with [`Method::Tracking`]: all that this node has added to Σ y since the epoch
    /// began.
    pub fn tracked(&self) -> Option<&[T]> {
        match &self.state.memory {
            Memory::Gradient(gradient) => Some(gradient),
            _ => None,
        }
    }

    /// This node's part of the epoch's total.
    pub fn account(&self) -> Mass {
        self.state.account
    }

    /// Whether this node's account balances, see the module.
    pub fn balanced(&self) -> bool {
        let links: Mass = self.state.links.values().map(|link| link.sent - link.received).sum();
        self.holding() + links == self.state.account
    }

    /// The transfer under way to `peer`, as this node knows it.
    pub fn under_way(&self, peer: Member) -> Option<&Transfer<T>> {
        self.state.link(peer)?.under_way.as_ref().map(|under_way| &under_way.transfer)
    }

    /// Number of the last transfer that was settled here on each link, with its sender.
    pub fn settled(&self) -> impl Iterator<Item = (Member, u64)> {
        self.state.links.values().map(|link| (link.peer, link.last()))
    }

    /// Whether the transfer of that number from `peer` was settled here and not refused.
    pub fn has_taken(&self, peer: Member, seq: u64) -> bool {
        self.state.link(peer).is_some_and(|link| link.has_taken(seq))
    }
}

impl<T> Machine<T> {
    /// Memory that was used before and that this machine does not need itself: for what arrives.
    pub fn spare(&mut self) -> Option<Vec<T>> {
        self.pool.surplus()
    }
}
