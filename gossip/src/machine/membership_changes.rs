//! Handles membership changes: fences off evicted peers and opens links to new ones.
//!
//! The total mass after a crash cannot be derived from what the crashed peer held. If that peer applied and
//! forwarded a transfer but its acknowledgement was lost, the sender also gets a refund. The total is
//! therefore defined as the sum of the accounts: the previous total, minus the crashed peer's mass and
//! unsettled transfers, plus any duplicated refunds. It can exceed the number of peers, which does not harm
//! the models.
//!
//! Mass never carries over to a new incarnation, because every unsettled transfer would count twice. A
//! returning peer starts with mass 1, and with its own model (after a partition) or a copy of a sponsor's.

use super::link::LinkLedger;
use super::vector::BufferPool;
use super::{Member, PeerAction, PeerMachineConfig, PeerState, RoundPhase, TransferKind};
use crate::{Mass, kernel::Scalar};

/// Returns the action that publishes the epoch and this node's account.
pub(super) fn announcement<T>(state: &PeerState<T>, fallback: Option<String>) -> PeerAction<T> {
    PeerAction::Epoch { number: state.membership.epoch(), account: state.account, fallback }
}

/// Opens a link to every live member that has none.
pub(super) fn open_links<T: Scalar>(state: &mut PeerState<T>, live: &[Member]) {
    let me = state.me;
    for peer in live.iter().filter(|peer| **peer != me) {
        state.links.entry(peer.id).or_insert_with(|| LinkLedger::new(*peer));
    }
}

/// Returns whether a linked peer was evicted without having announced that it leaves.
pub(super) fn has_crashed_peer<T>(state: &PeerState<T>) -> bool {
    state.links.values().any(|link| !link.closed && !state.membership.is_live(link.peer))
}

/// Raises the node's mass to 1, counting held and unsettled transfers, without changing its model.
///
/// A crashed peer can take most of the mass with it. The survivors would then stay at the starvation guard's
/// floor, send nothing, and take steps that are too large. No node knows the total, but if each one does this
/// as the epoch begins, the mean mass returns to roughly 1.
pub(super) fn replenish<T: Scalar>(state: &mut PeerState<T>) {
    let unsettled = state.links.values().filter_map(|link| match link.under_way.as_ref()?.transfer.content {
        TransferKind::Share { mass } => Some(mass),
        TransferKind::Offer { .. } => None,
    });
    let missing = Mass::ONE - state.w - state.held().map(|held| held.mass).chain(unsettled).sum();
    if missing <= Mass::ZERO || state.w == Mass::ZERO || state.phase == RoundPhase::Leaving {
        return;
    }
    state.x = T::divided(&state.x, state.w.value() / (state.w + missing).value()).into();
    state.w += missing;
    state.account += missing;
}

/// Fences off every peer that is no longer live.
pub(super) fn fence_evicted<T: Scalar>(
    state: &mut PeerState<T>,
    config: &PeerMachineConfig,
    pool: &mut BufferPool<T>,
) {
    let known = state.links.values().map(|link| link.peer);
    let gone: Vec<Member> = known.filter(|peer| !state.membership.is_live(*peer)).collect();
    for peer in gone {
        fence(state, config, pool, peer);
    }
}

/// Removes the link to `peer` permanently and refunds any unsettled transfer. The node's account is adjusted
/// by the net mass that it received over the link.
fn fence<T: Scalar>(
    state: &mut PeerState<T>,
    config: &PeerMachineConfig,
    pool: &mut BufferPool<T>,
    peer: Member,
) {
    let Some(mut link) = state.links.remove(&peer.id) else { return };
    if let Some(under_way) = link.under_way.take() {
        state.mixer(config, pool).refund(&mut link, &under_way.transfer);
    }
    state.account += link.received - link.sent;
    state.expected.retain(|(_, id)| *id != peer.id);
}
