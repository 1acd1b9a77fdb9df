//! Changes of the membership: fencing those who are gone, meeting those who are new, coming back.
//!
//! The total after a crash does not follow from what the crashed peer held: a transfer that it had applied
//! and passed on, but whose acknowledgement was lost, comes back to its sender as well. The total is the sum
//! of the accounts: what was there, less what the crashed held and its unsettled transfers, plus what came
//! back twice. It may be above the number of peers, which does no harm to the models.
//!
//! Mass is never carried into a new incarnation, since every transfer without a verdict would count twice.
//! Whoever comes back does so with mass 1: with its own model after a partition, or with a sponsor's copy.

use super::link::Link;
use super::vector::Pool;
use super::{Action, Config, Member, State};
use crate::kernel::Scalar;

/// The action that publishes the epoch and this node's account in it.
pub(super) fn announcement<T>(state: &State<T>, fallback: Option<String>) -> Action<T> {
    Action::Epoch { number: state.membership.epoch(), account: state.account, fallback }
}

/// Opens a link to every live member that has none.
pub(super) fn open_links<T: Scalar>(state: &mut State<T>, live: &[Member]) {
    let me = state.me;
    for peer in live.iter().filter(|peer| **peer != me) {
        state.links.entry(peer.id).or_insert_with(|| Link::new(*peer));
    }
}

/// Fences every peer that is not live any more.
pub(super) fn fence_gone<T: Scalar>(state: &mut State<T>, config: &Config, pool: &mut Pool<T>) {
    let known = state.links.values().map(|link| link.peer);
    let gone: Vec<Member> = known.filter(|peer| !state.membership.is_live(*peer)).collect();
    for peer in gone {
        fence(state, config, pool, peer);
    }
}

/// Cuts the link for ever. What has no verdict comes back; from now on the node answers for what the
/// evicted has of it, and no longer for what it has of the evicted.
fn fence<T: Scalar>(state: &mut State<T>, config: &Config, pool: &mut Pool<T>, peer: Member) {
    let Some(mut link) = state.links.remove(&peer.id) else { return };
    if let Some(under_way) = link.under_way.take() {
        state.mixer(config, pool).take_back(&mut link, &under_way.transfer);
    }
    state.account += link.received - link.sent;
    state.expected.retain(|(_, id)| *id != peer.id);
}
