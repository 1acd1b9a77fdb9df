//! Detects how many rounds other peers have completed without waiting for this node.
//!
//! Peers stop waiting for a node that is unreachable or misses the deadline. `catch_up` acts on the result.
//!
//! Lagging does not prove that the node was skipped. On a directed ring of n nodes, the predecessor of a slow
//! node can be n − 1 rounds ahead even though every node waits. This module therefore computes from the graph
//! how far a peer can advance without this node, and counts only the rounds beyond that.

use super::{
    Envelope, Member, MessageBody, PeerState, RoundBarrier, RoundPhase, graph::EpochGraph, link::LinkLedger,
};

/// Returns the number of rounds that a message's sender has completed without this node. See
/// [`super::PeerMachine::missed`].
pub(super) fn missed<T>(
    state: &PeerState<T>,
    graph: &EpochGraph,
    barrier: RoundBarrier,
    message: &Envelope<T>,
) -> u64 {
    let Some((link, reached)) = senders_step(state, message) else { return 0 };
    let Some(last_received) = link.heard else { return 0 };
    let known = last_received.max(state.round);
    if reached <= known || barrier == RoundBarrier::Asynchronous {
        return 0;
    }
    reached.saturating_sub(known.max(limit(state, graph, barrier, link.peer, reached)))
}

/// Returns the link on which a message has arrived, and the step that it shows its sender to have reached.
fn senders_step<'a, T>(state: &'a PeerState<T>, message: &Envelope<T>) -> Option<(&'a LinkLedger<T>, u64)> {
    let reached = match &message.body {
        MessageBody::Transfer(transfer) => transfer.round,
        // A leaving peer reports `u64::MAX`, which is not a real round.
        MessageBody::Progress { round } if *round < u64::MAX => *round,
        _ => return None,
    };
    Some((state.link(message.from).filter(|_| message.to == state.me)?, reached))
}

/// See [`super::PeerMachine::left_behind_at`]. A lag of up to `tolerance` steps does not count.
pub(super) fn left_behind_at<T>(
    state: &PeerState<T>,
    graph: &EpochGraph,
    barrier: RoundBarrier,
    message: &Envelope<T>,
    tolerance: u64,
) -> Option<u64> {
    let (link, reached) = senders_step(state, message)?;
    // One side of a partition may be slower than the other, but its training is worth keeping.
    let own_progress = link.heard.map_or(0, |heard| state.round.saturating_sub(heard));
    let tolerance = tolerance.max(own_progress);
    if reached <= state.round + tolerance {
        return None;
    }
    let is_free = barrier == RoundBarrier::Asynchronous;
    let furthest = if is_free { state.round } else { limit(state, graph, barrier, link.peer, reached) };
    (reached > furthest + tolerance).then_some(reached)
}

/// How far the other nodes are ahead of this one, in mixing steps.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// The latest step in which another node has sent, if that is not before this node's step.
    pub(super) reached: u64,
    /// Whether there is such a step.
    pub(super) is_reached: bool,
    /// The largest number of steps that another node has completed without this one.
    pub(super) missed: u64,
    /// Whether another node needs this one to complete its step.
    pub(super) is_awaited: bool,
}

/// Computes the lag from the progress that each link has reported. Steps after `last` count as `last`.
pub(super) fn lag<T>(
    state: &PeerState<T>,
    graph: &EpochGraph,
    barrier: RoundBarrier,
    repeats: u64,
    last: u64,
) -> Lag {
    let mut lag = Lag::default();
    let is_asynchronous = barrier == RoundBarrier::Asynchronous;
    for link in state.links.values() {
        let waiting = link.waiting.as_ref().map(|transfer| transfer.round);
        let sent = link.heard.max(waiting).filter(|round| *round < u64::MAX).map(|round| round.min(last));
        let Some(reached) = sent.filter(|reached| *reached >= state.round) else { continue };
        let limit = if is_asynchronous {
            state.round + repeats - 1
        } else if graph.split.is_some() {
            // There may be no path along which the peer waits for this node.
            limit(state, graph, barrier, link.peer, reached + 1).min(state.round + graph.live.len() as u64)
        } else {
            limit(state, graph, barrier, link.peer, reached + 1)
        };
        (lag.reached, lag.is_reached) = (lag.reached.max(reached), true);
        lag.missed = lag.missed.max(reached.saturating_sub(limit));
        lag.is_awaited |= !is_asynchronous && reached >= limit;
    }
    lag
}

/// Returns the last round that `peer` can start if all nodes wait for this one, capped at `reached`.
fn limit<T>(
    state: &PeerState<T>,
    graph: &EpochGraph,
    barrier: RoundBarrier,
    peer: Member,
    reached: u64,
) -> u64 {
    let (Some(me), Some(peer)) = (graph.position(state.me), graph.position(peer)) else { return reached };
    let lag = match barrier {
        RoundBarrier::Bounded { rounds } => rounds,
        RoundBarrier::Synchronous | RoundBarrier::Asynchronous => 0,
    };
    let first = state.round + u64::from(state.phase != RoundPhase::Training);
    // For each node, the first round in which it cannot send its shares.
    let mut silent_from = vec![None; graph.live.len()];
    silent_from[me] = Some(first);
    for round in first..reached {
        let is_silent = |node: &usize| silent_from[*node].is_some_and(|from| from <= round);
        let silent: Vec<usize> = (0..graph.live.len()).filter(is_silent).collect();
        let mixing = graph.schedule.mixing(round);
        for share in silent.into_iter().flat_map(|node| mixing.column(node)) {
            // A receiver still starts, and sends in, the round that it cannot finish.
            silent_from[share.to].get_or_insert(round + lag + 1);
        }
        if let Some(from) = silent_from[peer] {
            return from - 1;
        }
    }
    reached
}
