//! Leaving in good order: settle every link, hand everything to one neighbour, go.
//!
//! Every neighbour must say that its link is closed before the rest is handed over as an ordinary transfer,
//! and the leaver is gone when that is acknowledged. So the total does not change.

use super::events::Outbox;
use super::link::Link;
use super::message::{Body, Content, Payload};
use super::{Action, Config, Mass, Member, Mode, Phase, State, transfer::repeat};
use crate::kernel::Scalar;

/// Begins to leave, unless the node is leaving or gone.
pub(super) fn begin<T>(state: &mut State<T>, now: u64) {
    if matches!(state.phase, Phase::Training | Phase::Waiting { .. }) {
        state.phase = Phase::Leaving;
        state.expected.clear();
        state.base = None;
        state.poll_at = now;
    }
}

/// Closes the link to a peer that leaves, and says so once nothing is under way to it.
pub(super) fn peer_leaves<T>(state: &mut State<T>, from: Member, outbox: &mut Outbox<T>) {
    state.link_mut(from.id, |link| link.closed = true);
    state.expected.retain(|(_, id)| *id != from.id);
    let settled = |link: &Link<T>| link.under_way.is_none();
    if state.links.get(&from.id).is_some_and(settled) {
        outbox.send(from, Body::Closed);
    }
}

/// Whether the node is leaving and all its links are settled and closed.
pub(super) fn is_ready<T>(state: &State<T>) -> bool {
    let open = |link: &Link<T>| link.under_way.is_some() || !link.closed_to_us;
    state.phase == Phase::Leaving && !state.links.values().any(open)
}

/// Takes the next step of a node that is ready and has mixed all that it held: the hand-over, then out.
pub(super) fn depart<T: Scalar>(state: &mut State<T>, config: &Config, now: u64, outbox: &mut Outbox<T>) {
    let empty = config.mode == Mode::Symmetric || state.w == Mass::ZERO;
    if empty || state.links.is_empty() {
        state.phase = Phase::Over;
        outbox.push(Action::Left);
        return;
    }
    let (round, epoch) = state.moment();
    let mass = state.w;
    let Some(link) = state.links.values_mut().find(|link| link.free()) else { return };
    let nothing = vec![T::default(); state.x.len()].into();
    let payload = Payload::from(std::mem::replace(&mut state.x, nothing));
    state.w = Mass::ZERO;
    link.begin(round, epoch, Content::Share { mass }, payload).retry_at = now;
    repeat(state, config.retry_ms, now, outbox);
}
