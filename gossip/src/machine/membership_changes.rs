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
use super::{Member, PeerAction, PeerMachineConfig, PeerState};
use crate::kernel::Scalar;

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
