//! Push mode: shares of numerator and mass go out, the rest stays.
//!
//! The starvation guard sends only what leaves the node `min(w_min, its own weight)`. To send nothing below
//! `w_min` would let a node fall to `w_min / (degree + 1)`, where a local step on z is amplified by as much.
//! On balanced graphs in step the guard never acts. It bounds the amplification and does not remove it: the
//! step must still be at most `2 · floor / L`.

use super::link::Link;
use super::vector::Pool;
use super::{Content, Member, State};
use crate::{Mass, kernel::Scalar};

/// Below this part of its shares a node that is low on mass does not send them at all.
const WORTH_SENDING: f64 = 0.125;

/// Sends the shares of this round. Those of links that are busy, suspected or closed stay here.
pub(super) fn send_shares<T: Scalar>(
    state: &mut State<T>,
    column: Vec<(Member, f64)>,
    w_min: f64,
    pool: &mut Pool<T>,
    now: u64,
) {
    let w = state.w;
    let own = 1.0 - column.iter().map(|(_, weight)| weight).sum::<f64>();
    let free = |peer: &Member| state.links.get(&peer.id).is_some_and(Link::free);
    let free: Vec<_> = column.into_iter().filter(|(peer, _)| free(peer)).collect();
    let part = guarded(w.value(), w_min, own, free.iter().map(|(_, weight)| weight).sum());
    let mass = |(peer, weight): (Member, f64)| (peer, w.portion(weight * part));
    let masses = free.into_iter().map(mass).filter(|(_, mass)| *mass > Mass::ZERO);
    let masses: Vec<(Member, Mass)> = masses.collect();
    pool.in_use = masses.len();
    if masses.is_empty() {
        return;
    }
    let share = |(_, mass): &(Member, Mass)| (T::of(mass.value() / w.value()), pool.fresh());
    let mut shares: Vec<(T, Vec<T>)> = masses.iter().map(share).collect();
    T::split(state.x.edit(), &mut shares);
    let (round, epoch) = state.moment();
    for ((peer, mass), (_, payload)) in masses.into_iter().zip(shares) {
        state.w -= mass;
        let content = Content::Share { mass };
        state.link_mut(peer.id, |link| link.begin(round, epoch, content, payload.into()).retry_at = now);
    }
}

/// The starvation guard: the part of the free shares that may go out so that the node keeps `w_min`,
/// or, where the graph leaves it less than that of a mass of 1, as much as that.
fn guarded(w: f64, w_min: f64, own: f64, sent: f64) -> f64 {
    let floor = if own > 0.0 { w_min.min(own) } else { w_min };
    match (w - floor) / (w * sent) {
        part if part >= 1.0 => 1.0,
        part if part >= WORTH_SENDING => part,
        _ => 0.0,
    }
}
