//! The configuration, input events and output actions of a [`super::PeerMachine`].

use super::{Envelope, Member, Membership, MessageBody, MixingMethod, TrainResult};
use crate::{Mass, MixingError, Topology, report::MixingMode};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The condition for a node to advance to its next round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "kind")]
pub enum RoundBarrier {
    /// Waits until all of the round's transfers have been received and acknowledged. Transfers are applied in
    /// sender order, so without deadlines or evictions the result does not depend on the network.
    Synchronous,
    /// Waits only for transfers that are at least `rounds` rounds old. Newer transfers are applied as they
    /// arrive.
    Bounded {
        /// Maximum number of rounds that a node may run ahead of a missing transfer.
        rounds: u64,
    },
    /// Never waits.
    Asynchronous,
}

/// Settings that all nodes of a run agree on.
#[derive(Debug, Clone)]
pub struct PeerMachineConfig {
    /// The communication graph.
    pub topology: Arc<dyn Topology>,
    /// Push or symmetric mixing.
    pub mode: MixingMode,
    /// Mixing method.
    pub method: MixingMethod,
    /// Whether to weight nodes by the example counts in the membership, instead of equally.
    pub weighted: bool,
    /// Barrier before the next round.
    pub barrier: RoundBarrier,
    /// The run's seed.
    pub seed: u64,
    /// Mass floor of the starvation guard in push mode. A node limits its shares so that it keeps this much
    /// mass, or its self-weight in the matrix if that is smaller. 0.3 is the recommended value, and 0
    /// disables the guard.
    pub w_min: f64,
    /// Milliseconds after which a round continues without the missing transfers. `None` waits indefinitely.
    pub deadline_ms: Option<u64>,
    /// Milliseconds before a transfer or poll is resent. For transfers the delay doubles, up to eight times
    /// this value.
    pub retry_ms: u64,
}

impl PeerMachineConfig {
    /// Returns whether rounds are synchronous, in which case received transfers are held until their round
    /// ends.
    pub(super) fn is_synchronous(&self) -> bool {
        self.barrier == RoundBarrier::Synchronous
    }
}

/// An input to a peer's state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum PeerEvent<T> {
    /// The node starts, or resumes after a crash with its stored state.
    Start,
    /// The training requested by [`PeerAction::Train`] has finished.
    Trained {
        /// The round that was requested.
        round: u64,
        /// Result of the training.
        done: TrainResult<T>,
    },
    /// A message arrived.
    Received(Envelope<T>),
    /// A peer joined, left or was evicted. The machine merges this with its current membership.
    Membership(Membership),
    /// A peer became unreachable, or reachable again.
    Suspected {
        /// Id of the peer.
        id: u64,
        /// Whether the peer is now considered unreachable.
        suspected: bool,
    },
    /// This node should leave gracefully.
    Leave,
    /// The timer set by [`PeerAction::WakeAt`] expired.
    Tick,
}

/// An action for the driver to perform. Actions must be performed in the order returned.
#[derive(Debug, Clone, PartialEq)]
pub enum PeerAction<T> {
    /// Send this message. Delivery may fail silently.
    Send(Envelope<T>),
    /// Run the training described by [`super::PeerMachine::train_request`], then send [`PeerEvent::Trained`].
    Train {
        /// The round number to pass back.
        round: u64,
    },
    /// Send [`PeerEvent::Tick`] at this time. Replaces any earlier timer.
    WakeAt(u64),
    /// The membership changed. The sum of `account` over the live members is the new epoch's total mass.
    Epoch {
        /// The new epoch.
        number: u64,
        /// This node's part of the total mass.
        account: Mass,
        /// If set, the reason why the topology does not support this number of nodes. A ring is used instead.
        fallback: Option<String>,
    },
    /// This node was evicted and has stopped. It can rejoin as its next incarnation, in a new
    /// [`super::PeerMachine`] with mass 1. It keeps its own model if it was only partitioned together with other
    /// peers, and copies a sponsor's model if it has fallen behind.
    Evicted,
    /// The node has handed over its mass and can shut down. Evict it from the membership.
    Left,
    /// An invalid event was ignored for this reason. The state is unchanged.
    Ignored(String),
}

/// The actions produced while handling the current event, in order.
#[derive(Debug, Clone)]
pub(super) struct Outbox<T> {
    from: Member,
    actions: Vec<PeerAction<T>>,
}

impl<T> Outbox<T> {
    pub(super) fn new(from: Member) -> Self {
        Self { from, actions: Vec::new() }
    }

    pub(super) fn push(&mut self, action: PeerAction<T>) {
        self.actions.push(action);
    }

    pub(super) fn send(&mut self, to: Member, body: MessageBody<T>) {
        self.push(PeerAction::Send(Envelope { from: self.from, to, body }));
    }

    pub(super) fn take(&mut self) -> Vec<PeerAction<T>> {
        std::mem::take(&mut self.actions)
    }
}

/// An error from creating a peer's state machine.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum MachineError {
    /// This node is not a live member.
    #[error("member {id} (incarnation {incarnation}) is not live in the initial membership")]
    NotAMember {
        /// The member's id.
        id: u64,
        /// The member's incarnation.
        incarnation: u64,
    },
    /// Symmetric mode was requested for a topology whose matrices are not symmetric.
    #[error("topology `{0}`: symmetric mode needs symmetric matrices; use push mode")]
    NotSymmetric(&'static str),
    /// The mixing method needs symmetric mode, but push mode was requested.
    #[error("{0:?} needs symmetric mode")]
    NotForPush(MixingMethod),
    /// Gradient tracking averages over nodes, so it cannot be weighted by examples.
    #[error("gradient tracking weights all nodes equally and cannot be weighted by examples")]
    NotWeighted,
    /// The mixing schedule cannot be built.
    #[error(transparent)]
    Mixing(#[from] MixingError),
}
