//! The record that a driver stores: model, mass, ledgers and the place in the round, with the questions that it
//! answers by itself.
//!
//! Names and order of the fields are the stored format. Handlers borrow the fields that they need.

use super::link::{Link, Links};
use super::method::{Layout, Memory};
use super::mixer::{Held, HeldByRound, Mixer};
use super::vector::Pool;
use super::{Config, Member, Membership, Method, Payload, Vector};
use crate::{Mass, kernel::Scalar};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Phase of a node's round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The driver trains.
    Training,
    /// Own shares are out; waiting for those of others.
    Waiting {
        /// Time at which the wait began.
        since: u64,
    },
    /// Settling its links in order to leave.
    Leaving,
    /// Left or evicted.
    Over,
}

/// All that a node must not forget.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(bound(deserialize = "T: Deserialize<'de>"))]
pub struct State<T> {
    pub(super) me: Member,
    pub(super) membership: Membership,
    pub(super) round: u64,
    pub(super) phase: Phase,
    pub(super) x: Vector<T>,
    pub(super) w: Mass,
    pub(super) account: Mass,
    pub(super) links: Links<T>,
    /// Taken from links, not yet mixed.
    pub(super) held: HeldByRound<T>,
    /// Rounds and peers from whom something is to come.
    pub(super) expected: BTreeSet<(u64, u64)>,
    /// The model after training, while a synchronous round of symmetric mode is open.
    pub(super) base: Option<Payload<T>>,
    pub(super) poll_at: u64,
    pub(super) memory: Memory<T>,
}

impl<T> State<T> {
    /// Every vector of the state, in an order that follows from the rest of it: a driver may take them out of a
    /// copy, store them apart, and put them back in the same order.
    pub fn vectors(&mut self) -> Vec<&mut Vector<T>> {
        let mut all = vec![&mut self.x];
        all.extend(self.base.as_mut().map(|base| &mut base.values));
        match &mut self.memory {
            Memory::Nothing => {}
            Memory::Momentum { m, before, .. } => all.extend([m, before]),
            Memory::Gradient(vector) | Memory::Copy(vector) => all.push(vector),
            Memory::Own(memory) => all.extend(&mut memory.kept),
        }
        all.extend(self.links.values_mut().flat_map(Link::vectors));
        let held = self.held.values_mut().flat_map(|round| round.values_mut());
        all.extend(held.map(|held| &mut held.payload));
        all
    }

    pub(super) fn held(&self) -> impl Iterator<Item = &Held<T>> {
        self.held.values().flat_map(BTreeMap::values)
    }

    /// The link to that incarnation of a peer.
    pub(super) fn link(&self, peer: Member) -> Option<&Link<T>> {
        self.links.get(&peer.id).filter(|link| link.peer == peer)
    }

    pub(super) fn link_mut(&mut self, id: u64, change: impl FnOnce(&mut Link<T>)) {
        if let Some(link) = self.links.get_mut(&id) {
            change(link);
        }
    }

    /// Round and epoch of what is begun now.
    pub(super) fn moment(&self) -> (u64, u64) {
        (self.round, self.membership.epoch())
    }

    /// Limits stored times to the present: those of a former process may lie far ahead of this one's clock.
    pub(super) fn set_clock(&mut self, now: u64) {
        for under_way in self.links.values_mut().filter_map(|link| link.under_way.as_mut()) {
            under_way.retry_at = under_way.retry_at.min(now);
        }
        self.poll_at = self.poll_at.min(now);
        if let Phase::Waiting { since } = &mut self.phase {
            *since = (*since).min(now);
        }
    }

    pub(super) fn suspect(&mut self, id: u64, suspected: bool, now: u64) {
        self.link_mut(id, |link| {
            link.suspected = suspected;
            if let Some(under_way) = link.under_way.as_mut().filter(|_| !suspected) {
                (under_way.retry_at, under_way.attempts) = (now, 0);
            }
        });
    }

    /// Whether a reachable peer still owes something that is at least `lag` rounds old.
    pub(super) fn missing(&self, lag: u64) -> bool {
        let reachable = |id: &u64| self.links.get(id).is_some_and(|link| !link.suspected);
        self.expected.iter().any(|(r, id)| r.saturating_add(lag) <= self.round && reachable(id))
    }

    /// Whether a transfer to a reachable peer has no verdict yet.
    pub(super) fn unsettled(&self) -> bool {
        self.links.values().any(|link| link.under_way.is_some() && !link.suspected)
    }

    /// The answer to a poll: the last round of which nothing is to come from this node on that link.
    pub(super) fn progress(&self, peer: u64) -> Option<u64> {
        let link = self.links.get(&peer)?;
        let begun = match self.phase {
            Phase::Waiting { .. } => Some(self.round),
            Phase::Training => self.round.checked_sub(1),
            Phase::Leaving | Phase::Over => Some(u64::MAX),
        };
        match &link.under_way {
            Some(under_way) => under_way.transfer.round.checked_sub(1),
            None => begun,
        }
    }

    /// Members whose answer is needed.
    pub(super) fn asked(&self) -> impl Iterator<Item = Member> {
        let needed = |link: &&Link<T>| match self.phase {
            Phase::Waiting { .. } => self.expected.iter().any(|(_, id)| *id == link.peer.id),
            Phase::Leaving => !link.closed_to_us,
            Phase::Training | Phase::Over => false,
        };
        self.links.values().filter(needed).map(|link| link.peer)
    }

    pub(super) fn deadline(&self, deadline_ms: Option<u64>) -> Option<u64> {
        let Phase::Waiting { since } = self.phase else { return None };
        deadline_ms.map(|deadline| since + deadline)
    }

    pub(super) fn wake_at(&self, deadline_ms: Option<u64>) -> Option<u64> {
        let retries = self.links.values().filter_map(|link| Some(link.under_way.as_ref()?.retry_at));
        let poll = self.asked().next().map(|_| self.poll_at);
        retries.chain(poll).chain(self.deadline(deadline_ms)).min()
    }
}

impl<T: Scalar> State<T> {
    pub(super) fn layout(&self, method: Method) -> Layout {
        Layout::new(method, self.x.len(), &self.memory)
    }

    pub(super) fn mixer<'a>(&'a mut self, config: &'a Config, pool: &'a mut Pool<T>) -> Mixer<'a, T> {
        let layout = self.layout(config.method);
        let Self { membership, x, w, held, .. } = self;
        Mixer { config, layout, membership, x, w, held, pool }
    }

    /// Notes that nothing of this round or an earlier one is to come from a peer.
    pub(super) fn heard(&mut self, from: Member, round: u64) {
        self.link_mut(from.id, |link| link.note(round));
        self.expected.retain(|(r, id)| *id != from.id || *r > round);
    }

    /// The model `z = x/w`; `None` without mass.
    pub(super) fn model(&self, method: Method) -> Option<Arc<Vec<T>>> {
        let w = self.w.value();
        let x = &self.x;
        let d = self.layout(method).parameters();
        match self.w {
            Mass::ZERO => None,
            Mass::ONE if d == x.len() => Some(x.shared()),
            Mass::ONE => Some(Arc::new(x[..d].to_vec())),
            _ => Some(Arc::new(T::divided(&x[..d], w))),
        }
    }
}
