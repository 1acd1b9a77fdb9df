//! The state that a driver stores (model, mass, ledgers and position in the round), and queries on it.
//!
//! The names and order of the fields are the storage format. Handlers borrow only the fields that they need.

use super::{
    CowVector, Member, Membership, MixingMethod, Payload, PeerMachineConfig,
    graph::EpochGraph,
    link::{LinkLedger, LinkLedgers},
    method::{MethodState, NumeratorLayout},
    mixer::{HeldByRound, HeldTransfer, Mixer},
    vector::BufferPool,
};
use crate::{Mass, kernel::Scalar};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Phase of a node's round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoundPhase {
    /// The driver is training.
    Training,
    /// The node has sent its shares and is waiting for those of its peers.
    Waiting {
        /// Time at which the wait began.
        since: u64,
    },
    /// The node is settling its links before it leaves.
    Leaving,
    /// The node has left or was evicted.
    Over,
}

/// The durable state of a peer.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(bound(deserialize = "T: Deserialize<'de>"))]
pub struct PeerState<T> {
    pub(super) me: Member,
    pub(super) membership: Membership,
    pub(super) round: u64,
    pub(super) phase: RoundPhase,
    pub(super) x: CowVector<T>,
    pub(super) w: Mass,
    pub(super) account: Mass,
    pub(super) links: LinkLedgers<T>,
    /// Transfers that were accepted but not yet mixed.
    pub(super) held: HeldByRound<T>,
    /// The `(round, peer id)` pairs for which a transfer is still expected.
    pub(super) expected: BTreeSet<(u64, u64)>,
    /// The model after training, while a synchronous round of symmetric mode is open.
    pub(super) base: Option<Payload<T>>,
    pub(super) poll_at: u64,
    pub(super) memory: MethodState<T>,
}

impl<T> PeerState<T> {
    /// Returns every vector in the state, in an order determined by the other fields. A driver can remove
    /// them from a copy, store them separately, and restore them in the same order.
    pub fn vectors(&mut self) -> Vec<&mut CowVector<T>> {
        let mut all = vec![&mut self.x];
        all.extend(self.base.as_mut().map(|base| &mut base.values));
        match &mut self.memory {
            MethodState::Nothing | MethodState::Reserve(_) => {}
            MethodState::Momentum { m, before, .. } => all.extend([m, before]),
            MethodState::Gradient(vector) | MethodState::Copy(vector) => all.push(vector),
            MethodState::Own(memory) => all.extend(&mut memory.kept),
        }
        all.extend(self.links.values_mut().flat_map(LinkLedger::vectors));
        let held = self.held.values_mut().flat_map(|round| round.values_mut());
        all.extend(held.map(|held| &mut held.payload));
        all
    }

    pub(super) fn held(&self) -> impl Iterator<Item = &HeldTransfer<T>> {
        self.held.values().flat_map(BTreeMap::values)
    }

    /// Returns the link to this incarnation of a peer.
    pub(super) fn link(&self, peer: Member) -> Option<&LinkLedger<T>> {
        self.links.get(&peer.id).filter(|link| link.peer == peer)
    }

    pub(super) fn link_mut(&mut self, id: u64, change: impl FnOnce(&mut LinkLedger<T>)) {
        if let Some(link) = self.links.get_mut(&id) {
            change(link);
        }
    }

    /// Returns the current round and epoch.
    pub(super) fn round_and_epoch(&self) -> (u64, u64) {
        (self.round, self.membership.epoch())
    }

    /// Caps stored times at `now`, because times from before a restart may be far ahead of the new clock.
    pub(super) fn set_clock(&mut self, now: u64) {
        for under_way in self.links.values_mut().filter_map(|link| link.under_way.as_mut()) {
            under_way.retry_at = under_way.retry_at.min(now);
        }
        self.poll_at = self.poll_at.min(now);
        if let RoundPhase::Waiting { since } = &mut self.phase {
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

    /// Returns whether a transfer that is at least `lag` rounds old is still expected from a reachable peer.
    pub(super) fn missing(&self, lag: u64) -> bool {
        let reachable = |id: &u64| self.links.get(id).is_some_and(|link| !link.suspected);
        self.expected.iter().any(|(r, id)| r.saturating_add(lag) <= self.round && reachable(id))
    }

    /// Returns whether a transfer to a reachable peer is awaiting its verdict.
    pub(super) fn unsettled(&self) -> bool {
        self.links.values().any(|link| link.under_way.is_some() && !link.suspected)
    }

    /// Returns the answer to a poll: the latest round for which this node will send nothing more to `peer`.
    pub(super) fn progress(&self, peer: u64) -> Option<u64> {
        let link = self.links.get(&peer)?;
        let begun = match self.phase {
            RoundPhase::Waiting { .. } => Some(self.round),
            RoundPhase::Training => self.round.checked_sub(1),
            RoundPhase::Leaving | RoundPhase::Over => Some(u64::MAX),
        };
        match &link.under_way {
            Some(under_way) => under_way.transfer.round.checked_sub(1),
            None => begun,
        }
    }

    /// Returns the members whose reply this node is waiting for.
    pub(super) fn awaited_peers(&self) -> impl Iterator<Item = Member> {
        let needed = |link: &&LinkLedger<T>| match self.phase {
            RoundPhase::Waiting { .. } => self.expected.iter().any(|(_, id)| *id == link.peer.id),
            RoundPhase::Leaving => !link.closed_to_us,
            RoundPhase::Training | RoundPhase::Over => false,
        };
        self.links.values().filter(needed).map(|link| link.peer)
    }

    pub(super) fn deadline(&self, deadline_ms: Option<u64>) -> Option<u64> {
        let RoundPhase::Waiting { since } = self.phase else { return None };
        deadline_ms.map(|deadline| since + deadline)
    }

    pub(super) fn wake_at(&self, deadline_ms: Option<u64>) -> Option<u64> {
        let retries = self.links.values().filter_map(|link| Some(link.under_way.as_ref()?.retry_at));
        let poll = self.awaited_peers().next().map(|_| self.poll_at);
        retries.chain(poll).chain(self.deadline(deadline_ms)).min()
    }
}

impl<T: Scalar> PeerState<T> {
    pub(super) fn layout(&self, method: MixingMethod) -> NumeratorLayout {
        NumeratorLayout::new(method, self.x.len(), &self.memory)
    }

    pub(super) fn mixer<'a>(
        &'a mut self,
        config: &'a PeerMachineConfig,
        graph: &'a EpochGraph,
        pool: &'a mut BufferPool<T>,
    ) -> Mixer<'a, T> {
        let layout = self.layout(config.method);
        let reserve = self.memory.reserve();
        let Self { membership, x, w, held, .. } = self;
        Mixer { config, graph, layout, membership, x, w, reserve, held, pool }
    }

    /// Records that a peer will send no more transfers for `round` or earlier.
    pub(super) fn record_progress(&mut self, from: Member, round: u64) {
        self.link_mut(from.id, |link| link.record_progress(round));
        self.expected.retain(|(r, id)| *id != from.id || *r > round);
    }

    /// Returns the model `z = x/w`, or `None` if the node has no mass.
    pub(super) fn model(&self, method: MixingMethod) -> Option<Arc<Vec<T>>> {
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
