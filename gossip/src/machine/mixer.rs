//! Additions to a node's numerator and mass: what arrives, and what comes back.
//!
//! Where rounds are closed in step, what arrives is held until the end of its round and added in the order of its
//! senders, so that the sum has the same bits whatever the network does.

use super::exchange::Ends;
use super::link::Link;
use super::method::Layout;
use super::vector::Pool;
use super::{Config, Content, Membership, Transfer, Vector};
use crate::{
    Mass,
    kernel::{Scalar, add},
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, btree_map::Entry};

/// Mass and payload that will be added to a node at the end of its round.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Held<T> {
    pub(super) mass: Mass,
    pub(super) payload: Vector<T>,
}

/// Payloads that wait to be mixed: by round, then by peer.
pub(super) type HeldByRound<T> = BTreeMap<u64, BTreeMap<u64, Held<T>>>;

/// Handler of the numerator, the mass and what waits to be added to them.
pub(super) struct Mixer<'a, T> {
    pub(super) config: &'a Config,
    pub(super) layout: Layout,
    pub(super) membership: &'a Membership,
    pub(super) x: &'a mut Vector<T>,
    pub(super) w: &'a mut Mass,
    pub(super) held: &'a mut HeldByRound<T>,
    pub(super) pool: &'a mut Pool<T>,
}

impl<T: Scalar> Mixer<'_, T> {
    /// Adds what has arrived: now, or at the end of its round where rounds are closed in order.
    pub(super) fn take(&mut self, round: u64, peer: u64, held: Held<T>) {
        if !self.config.in_step() {
            self.apply(held);
            return;
        }
        // Two lives of a peer may both have been in that round.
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

    fn apply(&mut self, held: Held<T>) {
        *self.w += held.mass;
        add(self.x.edit(), &held.payload);
        self.pool.recycle(held.payload);
    }

    /// Mixes what has arrived for rounds up to this one, in order.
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

    /// `x += weight · (theirs − mine)`: the exact opposite of what happens at the other end.
    pub(super) fn move_towards(&mut self, peer: u64, offer: &Transfer<T>, weight: f64, ends: Ends<'_, T>) {
        let mut payload = self.pool.fresh();
        T::towards(T::of(weight), (ends.mine, ends.theirs), &mut payload);
        let payload = self.without_tracked(offer.epoch, payload.into());
        self.take(offer.round, peer, Held { mass: Mass::ZERO, payload });
    }

    /// Takes back a transfer that the other end will never take.
    pub(super) fn take_back(&mut self, link: &mut Link<T>, transfer: &Transfer<T>) {
        if let Content::Share { .. } = transfer.content {
            *self.w += link.refund(transfer);
            let payload = self.without_tracked(transfer.epoch, transfer.payload.values.clone());
            add(self.x.edit(), &payload);
        }
        link.owe_again(self.config.method, transfer);
    }

    /// Whether `y` of that epoch still counts: with every change of the membership tracking begins anew.
    fn current(&self, epoch: u64) -> bool {
        !self.layout.begins_anew() || epoch == self.membership.epoch()
    }

    /// Empties the second half of what travelled in an earlier epoch.
    fn without_tracked(&self, epoch: u64, mut payload: Vector<T>) -> Vector<T> {
        if !self.current(epoch) {
            let d = self.layout.parameters();
            payload.edit()[d..].fill(T::default());
        }
        payload
    }
}
