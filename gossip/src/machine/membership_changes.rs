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

use super::{
    Member, PeerAction, PeerMachineConfig, PeerState, RoundPhase, TransferKind,
    graph::EpochGraph,
    link::{InFlightTransfer, LinkLedger},
    vector::BufferPool,
};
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

/// Removes the link to every peer that is no longer live, and refunds any unsettled transfer. The node's account is
/// adjusted by the net mass that it received over the link.
///
/// A share may have waited for many rounds. With `drops_old_values`, only its mass returns.
pub(super) fn fence_evicted<T: Scalar>(
    state: &mut PeerState<T>,
    config: &PeerMachineConfig,
    graph: &EpochGraph,
    pool: &mut BufferPool<T>,
    drops_old_values: bool,
) {
    let membership = &state.membership;
    let gone: Vec<_> = state.links.extract_if(.., |_, link| !membership.is_live(link.peer)).collect();
    for (id, mut link) in gone {
        if let Some(InFlightTransfer { mut transfer, .. }) = link.under_way.take() {
            let mut mixer = state.mixer(config, graph, pool);
            if drops_old_values && let TransferKind::Share { mass } = transfer.content {
                transfer.payload = mixer.at_current_model(mass, transfer.payload.values).into();
            }
            mixer.refund(&mut link, &transfer);
        }
        state.account += link.received - link.sent;
        state.expected.retain(|(_, peer)| *peer != id);
    }
}
