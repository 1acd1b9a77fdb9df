//! Adds received and refunded transfers to a node's numerator and mass.
//!
//! In synchronous mode, received transfers are held until their round ends and then added in sender order.
//! The sum is therefore bit-identical however the network behaves.

use super::exchange::ExchangedPayloads;
use super::link::LinkLedger;
use super::method::NumeratorLayout;
use super::vector::BufferPool;
use super::{CowVector, Membership, PeerMachineConfig, Transfer, TransferKind};
use crate::{
    Mass,
    kernel::{Scalar, add},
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
    pub(super) layout: NumeratorLayout,
    pub(super) membership: &'a Membership,
    pub(super) x: &'a mut CowVector<T>,
    pub(super) w: &'a mut Mass,
    pub(super) held: &'a mut HeldByRound<T>,
    pub(super) pool: &'a mut BufferPool<T>,
}

impl<T: Scalar> Mixer<'_, T> {
    /// Adds a received transfer immediately, or holds it until its round ends in synchronous mode.
    pub(super) fn take(&mut self, round: u64, peer: u64, held: HeldTransfer<T>) {
        if !self.config.is_synchronous() {
            self.apply(held);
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

    fn apply(&mut self, held: HeldTransfer<T>) {
        *self.w += held.mass;
        add(self.x.edit(), &held.payload);
        self.pool.recycle(held.payload);
    }

    /// Adds the held transfers of all rounds up to and including `round`, in order.
    pub(super) fn mix_held(&mut self, round: u64) {
        let later = self.held.split_off(&round.saturating_add(1));
        let due = std::mem::replace(self.held, later);
        let due: Vec<_> = due.into_values().flat_map(BTreeMap::into_values).collect();
        if due.is_empty() {
            return;
        }
        let payloads: Vec<&[T]> = due.iter().map(|held| &*held.payload).collect();
        T::add_all(self.x.edit(), &payloads);
        for held in due {
            *self.w += held.mass;
            self.pool.recycle(held.payload);
        }
    }

    /// Applies `x += weight · (theirs − mine)`, the exact negative of the peer's change.
    pub(super) fn move_towards(
        &mut self,
        peer: u64,
        offer: &Transfer<T>,
        weight: f64,
        ends: ExchangedPayloads<'_, T>,
    ) {
        let mut payload = self.pool.fresh();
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
