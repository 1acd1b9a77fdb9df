//! Push mode: a node sends shares of its numerator and mass, and keeps the remainder.
//!
//! The starvation guard limits the shares so that the node keeps a mass of at least `min(w_min, its
//! self-weight)`. Merely not sending below `w_min` would let the mass fall to `w_min / (degree + 1)`, and a
//! local step on z is amplified by the inverse of the mass.
//!
//! The guard never triggers on balanced graphs in synchronous mode. It bounds the amplification but does not
//! remove it: the step size must still be at most `2 · floor / L`.

use super::link::LinkLedger;
use super::options::TransferOptions;
use super::vector::BufferPool;
use super::{Member, PeerState, TransferKind};
use crate::{Mass, kernel::Scalar};

/// If the guard allows less than this fraction of the shares, the node sends none.
const WORTH_SENDING: f64 = 0.125;

/// Sends this round's shares. The node keeps the shares for links that are busy, suspected or closed.
pub(super) fn send_shares<T: Scalar>(
    state: &mut PeerState<T>,
    column: Vec<(Member, f64)>,
    w_min: f64,
    pool: &mut BufferPool<T>,
    now: u64,
    options: TransferOptions,
) {
    let w = state.w;
    let own = 1.0 - column.iter().map(|(_, weight)| weight).sum::<f64>();
    let free = |peer: &Member| state.links.get(&peer.id).is_some_and(LinkLedger::is_free);
    let free: Vec<_> = column.into_iter().filter(|(peer, _)| free(peer)).collect();
    let part = allowed_fraction(w.value(), w_min, own, free.iter().map(|(_, weight)| weight).sum());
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
    let (round, epoch) = state.round_and_epoch();
    for ((peer, mass), (_, payload)) in masses.into_iter().zip(shares) {
        state.w -= mass;
        let content = TransferKind::Share { mass };
        let payload = options.encode_share(payload, state.x.edit());
        state.link_mut(peer.id, |link| link.begin(round, epoch, content, payload).retry_at = now);
    }
}

/// Returns the fraction of the shares that the starvation guard allows. The node must keep a mass of `w_min`,
/// or of its self-weight `own` if that is smaller and positive.
fn allowed_fraction(w: f64, w_min: f64, own: f64, sent: f64) -> f64 {
    let floor = if own > 0.0 { w_min.min(own) } else { w_min };
    match (w - floor) / (w * sent) {
        part if part >= 1.0 => 1.0,
        part if part >= WORTH_SENDING => part,
        _ => 0.0,
    }
}
