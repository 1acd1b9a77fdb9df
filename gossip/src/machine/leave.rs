//! Graceful departure: a node settles every link, hands its numerator and mass to one neighbour, and stops.
//!
//! Every neighbour must confirm that its link is closed. The node then sends what it holds as an ordinary
//! transfer and stops once that is acknowledged, so the total mass is unchanged. On a custom graph, a node
//! without an edge to any live member takes its mass with it.

use super::events::Outbox;
use super::link::LinkLedger;
use super::message::{MessageBody, Payload, TransferKind};
use super::{
    Mass, Member, MixingMode, PeerAction, PeerMachineConfig, PeerState, RoundPhase, may_send,
    transfer::retransmit,
};
use crate::kernel::Scalar;

/// Starts leaving, unless the node is already leaving or has stopped.
pub(super) fn begin<T>(state: &mut PeerState<T>, now: u64) {
    if matches!(state.phase, RoundPhase::Training | RoundPhase::Waiting { .. }) {
        state.phase = RoundPhase::Leaving;
        state.expected.clear();
        state.base = None;
        state.poll_at = now;
    }
}

/// Closes the link to a leaving peer, and confirms this once no transfer to that peer is in flight.
pub(super) fn peer_leaves<T>(state: &mut PeerState<T>, from: Member, outbox: &mut Outbox<T>) {
    state.link_mut(from.id, |link| link.closed = true);
    state.expected.retain(|(_, id)| *id != from.id);
    let settled = |link: &LinkLedger<T>| link.under_way.is_none();
    if state.links.get(&from.id).is_some_and(settled) {
        outbox.send(from, MessageBody::Closed);
    }
}

/// Returns whether the node is leaving and all its links are settled and closed.
pub(super) fn is_ready<T>(state: &PeerState<T>) -> bool {
    let open = |link: &LinkLedger<T>| link.under_way.is_some() || !link.closed_to_us;
    state.phase == RoundPhase::Leaving && !state.links.values().any(open)
}

/// Hands over the remaining mass, or stops if none remains. The node must be ready and must have mixed all
/// held transfers.
pub(super) fn depart<T: Scalar>(
    state: &mut PeerState<T>,
    config: &PeerMachineConfig,
    now: u64,
    outbox: &mut Outbox<T>,
) {
    let empty = config.mode == MixingMode::Symmetric || state.w == Mass::ZERO;
    let is_receiver = |id: &u64| may_send(config.topology.as_ref(), &state.membership, state.me.id, *id);
    if empty || !state.links.keys().any(is_receiver) {
        state.phase = RoundPhase::Over;
        outbox.push(PeerAction::Left);
        return;
    }
    let (round, epoch) = state.round_and_epoch();
    let mass = state.w;
    let Some(link) = state.links.values_mut().find(|link| link.is_free() && is_receiver(&link.peer.id))
    else {
        return;
    };
    let nothing = vec![T::default(); state.x.len()].into();
    let payload = Payload::from(std::mem::replace(&mut state.x, nothing));
    state.w = Mass::ZERO;
    link.begin(round, epoch, TransferKind::Share { mass }, payload).retry_at = now;
    retransmit(state, config.retry_ms, now, outbox);
}
