//! Rounds that others have done without a node, though they should have waited for it.
//!
//! A node that could not be reached for a while is not waited for. When it is back, it would do all rounds that it has
//! missed by itself; its driver can let it join anew instead, in the round of the others. That a node is behind is no
//! proof of that: over a directed ring of n nodes, the one before a slow node may be n − 1 rounds ahead of it while
//! everybody waits. So the graph says how far another node can come without this one, and only what is beyond counts.

use super::graph::Graph;
use super::{Barrier, Body, Envelope, Member, Phase, State};

/// Number of rounds that the sender of a message has done without this node, see [`super::Machine::missed`].
pub(super) fn missed<T>(state: &State<T>, graph: &Graph, barrier: Barrier, message: &Envelope<T>) -> u64 {
    let Envelope { from, to, body } = message;
    let reached = match body {
        Body::Transfer(transfer) => transfer.round,
        // Who leaves will never send anything.
        Body::Progress { round } if *round < u64::MAX => *round,
        _ => return 0,
    };
    let link = state.link(*from).filter(|_| *to == state.me);
    let Some(heard) = link.and_then(|link| link.heard) else { return 0 };
    let known = heard.max(state.round);
    if reached <= known || barrier == Barrier::Asynchronous {
        return 0;
    }
    reached.saturating_sub(known.max(limit(state, graph, barrier, *from, reached)))
}

/// The last round that `peer` can begin while everybody waits for this node, as far as it is before `reached`.
fn limit<T>(state: &State<T>, graph: &Graph, barrier: Barrier, peer: Member, reached: u64) -> u64 {
    let (Some(me), Some(peer)) = (graph.position(state.me), graph.position(peer)) else { return reached };
    let lag = match barrier {
        Barrier::Bounded { rounds } => rounds,
        Barrier::Synchronous | Barrier::Asynchronous => 0,
    };
    let first = state.round + u64::from(state.phase != Phase::Training);
    // The first round of which each node cannot send its shares.
    let mut silent_from = vec![None; graph.live.len()];
    silent_from[me] = Some(first);
    for round in first..reached {
        let is_silent = |node: &usize| silent_from[*node].is_some_and(|from| from <= round);
        let silent: Vec<usize> = (0..graph.live.len()).filter(is_silent).collect();
        let mixing = graph.schedule.mixing(round);
        for share in silent.into_iter().flat_map(|node| mixing.column(node)) {
            // It has begun the round that it cannot close.
            silent_from[share.to].get_or_insert(round + lag + 1);
        }
        if let Some(from) = silent_from[peer] {
            return from - 1;
        }
    }
    reached
}
