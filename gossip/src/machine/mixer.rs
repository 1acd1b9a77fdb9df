//! Adds received and refunded transfers to a node's numerator and mass.
//!
//! In synchronous mode, received transfers are held until their round ends and then added in sender order.
//! The sum is therefore bit-identical however the network behaves.

use super::{
    CowVector, Membership, PeerMachineConfig, Transfer, TransferKind, exchange::ExchangedPayloads,
    graph::EpochGraph, link::LinkLedger, method::NumeratorLayout, vector::BufferPool,
};
use crate::{
    Mass,
    kernel::{Scalar, add, axpy},
    report::MixingMode,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, btree_map::Entry};

/// Mass and payload that will be added to a node at the end of its round.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct HeldTransfer<T> {
    pub(super) mass: Mass,
    pub(super) payload: CowVector<T>,
}

/// Payloads that wait to be mixed: by round, then by peer.
pub(super) type HeldByRound<T> = BTreeMap<u64, BTreeMap<u64, HeldTransfer<T>>>;

/// Mutable access to a node's numerator, its mass and the transfers held for them.
pub(super) struct Mixer<'a, T> {
    pub(super) config: &'a PeerMachineConfig,
    pub(super) graph: &'a EpochGraph,
    pub(super) layout: NumeratorLayout,
    pub(super) membership: &'a Membership,
    pub(super) x: &'a mut CowVector<T>,
    pub(super) w: &'a mut Mass,
    pub(super) reserve: f64,
    pub(super) held: &'a mut HeldByRound<T>,
    pub(super) pool: &'a mut BufferPool<T>,
}

impl<T: Scalar> Mixer<'_, T> {
    /// Adds a received transfer immediately, or holds it until its round ends in synchronous mode.
    pub(super) fn take(&mut self, round: u64, peer: u64, held: HeldTransfer<T>) {
        if !self.config.is_synchronous() {
            self.apply(vec![(round, peer, held)]);
            return;
        }
        // Two incarnations of one peer may both have sent in this round.
        match self.held.entry(round).or_default().entry(peer) {
            Entry::Occupied(mut before) => {
                before.get_mut().mass += held.mass;
                add(before.get_mut().payload.edit(), &held.payload);
            }
            Entry::Vacant(place) => {
                place.insert(held);
            }
        }
    }

    /// Adds transfers, each with its round and its sender.
    fn apply(&mut self, due: Vec<(u64, u64, HeldTransfer<T>)>) {
        if let Some((kept, factors)) = self.weighted_factors(&due) {
            let (x, kept) = (self.x.edit(), T::of(kept));
            for x in x.iter_mut() {
                *x = kept * *x;
            }
            due.iter().zip(factors).for_each(|((.., held), factor)| axpy(x, T::of(factor), &held.payload));
        } else if !due.is_empty() {
            let payloads: Vec<&[T]> = due.iter().map(|(.., held)| &*held.payload).collect();
            T::add_all(self.x.edit(), &payloads);
        }
        for (.., held) in due {
            *self.w += held.mass;
            self.pool.recycle(held.payload);
        }
    }

    /// Returns the factors on the numerator and on each share that weight them by inertia, or `None` if all are 1.
    fn weighted_factors(&self, due: &[(u64, u64, HeldTransfer<T>)]) -> Option<(f64, Vec<f64>)> {
        if self.config.mode != MixingMode::Push || *self.w == Mass::ZERO || due.is_empty() {
            return None;
        }
        let after = (*self.w + due.iter().map(|(.., held)| held.mass).sum()).value();
        let inertia = self.graph.push_inertia(after, self.reserve);
        let flows: Vec<f64> =
            due.iter().map(|(round, peer, _)| self.graph.flow(MixingMode::Push, *peer, *round)).collect();
        if inertia == after && flows.iter().all(|flow| *flow == 1.0) {
            return None;
        }
        let received: f64 = flows.iter().zip(due).map(|(flow, (.., held))| flow * held.mass.value()).sum();
        // Shares of several rounds can arrive together, and must not push the model past their mean.
        let inertia = inertia.max(received);
        let kept = after * (1.0 - received / inertia) / self.w.value();
        Some((kept, flows.into_iter().map(|flow| after * flow / inertia).collect()))
    }

    /// Returns a share whose values are outdated with this node's model in their place, so that only its mass counts.
    pub(super) fn at_current_model(&self, mass: Mass, mut payload: CowVector<T>) -> CowVector<T> {
        if *self.w > Mass::ZERO {
            let (factor, d) = (T::of(mass.value() / self.w.value()), self.layout.parameters());
            payload.edit()[..d].iter_mut().zip(self.x.iter()).for_each(|(share, x)| *share = factor * *x);
        }
        payload
    }

    /// Adds the held transfers of all rounds up to and including `round`, in order.
    pub(super) fn mix_held(&mut self, round: u64) {
        let later = self.held.split_off(&round.saturating_add(1));
        let due = std::mem::replace(self.held, later);
        let by_peer = |(round, held): (u64, BTreeMap<u64, HeldTransfer<T>>)| {
            held.into_iter().map(move |(peer, held)| (round, peer, held))
        };
        self.apply(due.into_iter().flat_map(by_peer).collect());
    }

    /// Applies `x += weight · (theirs − mine)`, divided by the node's inertia. The peer applies the negative.
    pub(super) fn move_towards(
        &mut self,
        peer: u64,
        offer: &Transfer<T>,
        weight: f64,
        ends: ExchangedPayloads<'_, T>,
    ) {
        let (mut payload, weight) = (self.pool.fresh(), self.graph.pull(peer, offer.round, weight));
        T::towards(T::of(weight), (ends.mine, ends.theirs), &mut payload);
        let payload = self.without_tracked(offer.epoch, payload.into());
        self.take(offer.round, peer, HeldTransfer { mass: Mass::ZERO, payload });
    }

    /// Refunds a transfer that the peer will never accept.
    pub(super) fn refund(&mut self, link: &mut LinkLedger<T>, transfer: &Transfer<T>) {
        if let TransferKind::Share { .. } = transfer.content {
            *self.w += link.refund(transfer);
            let payload = self.without_tracked(transfer.epoch, transfer.payload.values.clone());
            add(self.x.edit(), &payload);
        }
        link.requeue(self.config.method, transfer);
    }

    /// Returns whether auxiliary vectors from `epoch` are still valid. They are reset at every membership
    /// change.
    fn current(&self, epoch: u64) -> bool {
        !self.layout.resets_each_epoch() || epoch == self.membership.epoch()
    }

    /// Zeroes the auxiliary part of a payload from an earlier epoch.
    fn without_tracked(&self, epoch: u64, mut payload: CowVector<T>) -> CowVector<T> {
        if !self.current(epoch) {
            let d = self.layout.parameters();
            payload.edit()[d..].fill(T::default());
        }
        payload
    }
}
