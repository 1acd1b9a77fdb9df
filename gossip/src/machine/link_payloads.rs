//! Methods with a separate payload for each link: compressed gossip (CHOCO-SGD) and RelaySum.
//!
//! **Compressed**: each exchange adds `q_j − q_i` to this end's value of `x̂_j − x̂_i`, and the negative at
//! the other end, exactly once. A difference that was not exchanged is not lost, because a link's next
//! payload is the sum of all differences since its last exchange. Weights are applied only when the round
//! closes. `Σ_i Σ_j W_ij (x̂_j − x̂_i) = 0` therefore holds whichever messages arrive, and across membership
//! changes.
//!
//! This stores d values per neighbour. A single sum over all neighbours would use less memory, but could not
//! be corrected when weights change. Public copies are offsets from the shared initial model, so a node that
//! starts from another model must send its whole offset.
//!
//! If the offering node closes rounds without an exchange that the other end has applied, the sum of the
//! models would shift. The offering node therefore compensates for the rounds that it missed. While peers
//! disagree on the membership, the two ends of an edge can use different weights for a round, which can shift
//! the sum by `γ (W − W') (x̂_j − x̂_i)`.
//!
//! **Relay**: the message to a neighbour is the sum of this node's model and the other neighbours' last
//! messages, with a count. A lost message is superseded by the next one.
//!
//! Sums from a previous tree disappear after as many rounds as that tree has hops. They are still dropped at
//! each epoch, and sums whose count exceeds the number of nodes are rescaled.

use super::{
    CowVector, Member, MixingMethod, PeerMachineConfig, PeerState,
    exchange::ExchangedPayloads,
    graph::EpochGraph,
    link::{LinkLedger, LinkLedgers, PendingPayload},
    message::{Payload, Transfer, TransferKind},
};
use crate::kernel::{Scalar, add, axpy, scaled};
use std::collections::BTreeSet;

/// Maximum valid model count in a relayed sum.
const MOST: f64 = 65_536.0;

impl<T: Scalar> LinkLedger<T> {
    /// Adds `difference` to the payload pending for the peer. A peer that has received nothing yet gets the
    /// whole public copy `all` instead, if it is set.
    fn owe(&mut self, difference: &Payload<T>, all: Option<&CowVector<T>>) {
        self.owed = PendingPayload::This(match &self.owed {
            PendingPayload::This(before) => sum(before, difference),
            PendingPayload::Settled => difference.clone(),
            PendingPayload::Untold => all.map_or_else(|| difference.clone(), |all| all.clone().into()),
        });
    }

    /// Updates the link's state with the two payloads of a completed exchange.
    pub(super) fn record_exchange(&mut self, method: MixingMethod, mine: &Payload<T>, theirs: &Payload<T>) {
        if method == MixingMethod::Relay {
            self.got = theirs.values.clone();
            return;
        }
        if self.got.is_empty() {
            self.got = vec![T::default(); theirs.len()].into();
        }
        let got = self.got.edit();
        add(got, theirs);
        axpy(got, T::of(-1.0), mine);
    }

    /// Puts the difference from an offer that will never be accepted back into the pending payload.
    pub(super) fn requeue(&mut self, method: MixingMethod, transfer: &Transfer<T>) {
        if let (MixingMethod::Compressed { .. }, TransferKind::Offer { .. }) = (method, transfer.content) {
            let later = self.owed.take();
            let both = later.map_or_else(|| transfer.payload.clone(), |later| sum(&transfer.payload, &later));
            self.owed = PendingPayload::This(both);
        }
    }
}

fn sum<T: Scalar>(a: &[T], b: &[T]) -> Payload<T> {
    a.iter().zip(b).map(|(a, b)| *a + *b).collect::<Vec<T>>().into()
}

/// Queues `difference` for every current neighbour and every peer that has received an earlier one. `all` is
/// the whole public copy.
pub(super) fn owe<T: Scalar>(
    links: &mut LinkLedgers<T>,
    column: &[(Member, f64)],
    difference: &Payload<T>,
    all: Option<&CowVector<T>>,
) {
    let neighbours: BTreeSet<u64> = column.iter().map(|(peer, _)| peer.id).collect();
    for link in links.values_mut() {
        if !matches!(link.owed, PendingPayload::Untold) || neighbours.contains(&link.peer.id) {
            link.owe(difference, all);
        }
    }
}

/// Queues this round's RelaySum message for every neighbour.
pub(super) fn queue_relay_messages<T: Scalar>(
    state: &mut PeerState<T>,
    graph: &EpochGraph,
    column: &[(Member, f64)],
) {
    let neighbours: Vec<u64> = column.iter().map(|(peer, _)| peer.id).collect();
    let got = |id: &u64| state.links.get(id).map(|link| &link.got).filter(|got| !got.is_empty());
    let (mut messages, weight) = (Vec::new(), graph.weights.inertia(state.me.id));
    for to in &neighbours {
        let mut message = scaled(weight, &state.x);
        message.push(T::of(weight));
        neighbours.iter().filter(|other| *other != to).filter_map(got).for_each(|got| add(&mut message, got));
        messages.push((*to, Payload::from(message)));
    }
    for (to, message) in messages {
        state.link_mut(to, |link| link.owed = PendingPayload::This(message));
    }
}

/// Compensates for an answer that arrived after this node closed `missed` rounds by its deadline. The other
/// end has applied the exchange in each of those rounds, so this end must catch up to conserve the sum of the
/// models.
pub(super) fn compensate_missed_rounds<T: Scalar>(
    x: &mut CowVector<T>,
    config: &PeerMachineConfig,
    missed: u64,
    weight: f64,
    ends: ExchangedPayloads<'_, T>,
) {
    let MixingMethod::Compressed { gamma } = config.method else { return };
    if config.is_synchronous() && missed > 0 {
        let step = T::of(gamma * weight * missed as f64);
        axpy(x.edit(), step, ends.theirs);
        axpy(x.edit(), T::of(-1.0) * step, ends.mine);
    }
}

/// Returns whether a RelaySum payload ends with a valid model count or total weight. Always true for other methods.
pub(super) fn has_valid_count<T: Scalar>(method: MixingMethod, graph: &EpochGraph, payload: &[T]) -> bool {
    let count = payload.last().map_or(0.0, |count| count.wide());
    method != MixingMethod::Relay
        || (count > 0.0 && count <= MOST && (graph.weights.relays_weights || count.trunc() == count))
}

/// Ends a round by stepping towards the neighbours' public copies, or by averaging the relayed sums.
pub(super) fn apply_link_payloads<T: Scalar>(
    state: &mut PeerState<T>,
    method: MixingMethod,
    graph: &EpochGraph,
) {
    let column = graph.column(state.round);
    let near = column.iter().filter_map(|(peer, weight)| Some((state.links.get(&peer.id)?, *weight)));
    let near = near.filter(|(link, _)| !link.got.is_empty());
    match method {
        MixingMethod::Compressed { gamma } => {
            let mut step = vec![T::default(); state.x.len()];
            for (link, weight) in near {
                axpy(&mut step, T::of(graph.pull(link.peer.id, state.round, weight)), &link.got);
            }
            axpy(state.x.edit(), T::of(gamma), &step);
        }
        MixingMethod::Relay => {
            let d = state.x.len();
            let mut sum = vec![T::default(); d];
            let mut count = 0.0;
            for (link, _) in near {
                add(&mut sum, &link.got[..d]);
                count += link.got[d].wide();
            }
            // The count can exceed the number of nodes while sums from a previous tree are still circulating.
            let own = (graph.live.len() as f64 - count).max(graph.weights.inertia(state.me.id));
            for (x, sum) in state.x.edit().iter_mut().zip(&sum) {
                *x = T::of((own * x.wide() + sum.wide()) / (own + count));
            }
        }
        MixingMethod::Average | MixingMethod::Momentum { .. } | MixingMethod::Tracking => {}
    }
}
