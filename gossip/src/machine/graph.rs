//! Maps the topology onto the live members, giving a node's neighbours and weights in each round.
//!
//! The graph is derived from the configuration and the membership. It is rebuilt for each epoch and never
//! stored.

use super::{
    MachineError, Member, Membership, MixingMethod, MixingMode, PeerMachineConfig, custom_graph::CustomGraph,
    weights::NodeWeights,
};
use crate::{MixingSchedule, MixingShare, Params, make};
use std::sync::Arc;

/// One node's view of the graph in one epoch.
#[derive(Debug, Clone)]
pub(super) struct EpochGraph {
    pub(super) me: Member,
    /// Live members, in the order of their positions in the schedule.
    pub(super) live: Vec<Member>,
    pub(super) schedule: MixingSchedule,
    /// The warning for a custom graph that no longer connects the live members.
    pub(super) split: Option<String>,
    pub(super) weights: NodeWeights,
}

impl EpochGraph {
    pub(super) fn new(
        config: &PeerMachineConfig,
        me: Member,
        membership: &Membership,
        schedule: MixingSchedule,
    ) -> Self {
        let live = membership.live();
        let split =
            CustomGraph::new(config.topology.as_ref(), membership).and_then(|graph| graph.split(&live));
        Self { me, live, schedule, split, weights: NodeWeights::default() }
    }

    /// Returns this node's receivers in `round`, with their weights.
    pub(super) fn column(&self, round: u64) -> Vec<(Member, f64)> {
        let Some(position) = self.position(self.me) else { return Vec::new() };
        self.others(self.schedule.mixing(round).column(position))
    }

    /// Returns this node's senders in `round`, with their weights.
    pub(super) fn row(&self, round: u64) -> Vec<(Member, f64)> {
        let Some(position) = self.position(self.me) else { return Vec::new() };
        self.others(&self.schedule.mixing(round).row(position))
    }

    fn others(&self, shares: &[MixingShare]) -> Vec<(Member, f64)> {
        let with_member = shares.iter().map(|share| (self.live[share.to], share.weight));
        with_member.filter(|(peer, _)| *peer != self.me).collect()
    }

    /// Returns whether this node also assigns `weight` to its edge with `peer` in `round`.
    pub(super) fn agrees(&self, peer: u64, round: u64, weight: f64) -> bool {
        let at = |id| self.live.binary_search_by_key(&id, |member| member.id).ok();
        let (Some(peer), Some(me)) = (at(peer), at(self.me.id)) else { return false };
        let mixing = self.schedule.mixing(round);
        mixing.column(peer).iter().any(|share| share.to == me && share.weight == weight)
    }

    pub(super) fn position(&self, member: Member) -> Option<usize> {
        self.live.binary_search(&member).ok()
    }
}

/// Returns a warning if the nodes of a numbered graph cannot be matched with the known peers.
pub(super) fn numbering_problem(config: &PeerMachineConfig, membership: &Membership) -> Option<String> {
    let nodes = config.topology.fixed_nodes()?;
    CustomGraph::new(config.topology.as_ref(), membership).is_none().then(|| {
        format!(
            "`topology.edges` numbers {nodes} peers, but {} have joined the run, so its edges are not enforced; \
             write the edges with the peers' names",
            membership.all().count()
        )
    })
}

/// Builds the schedule for the live members and validates it against the mode and method.
pub(super) fn schedule(
    config: &PeerMachineConfig,
    membership: &Membership,
) -> Result<MixingSchedule, MachineError> {
    let live = membership.live();
    let topology = match CustomGraph::new(config.topology.as_ref(), membership) {
        Some(graph) => Arc::new(graph.restrict(&live)),
        None => Arc::clone(&config.topology),
    };
    let schedule = MixingSchedule::new(topology, live.len(), config.seed)?;
    if config.mode == MixingMode::Push
        && !matches!(config.method, MixingMethod::Average | MixingMethod::Tracking)
    {
        return Err(MachineError::NotForPush(config.method));
    }
    if config.weighted && config.method == MixingMethod::Tracking {
        return Err(MachineError::NotWeighted);
    }
    if config.mode == MixingMode::Symmetric && !schedule.symmetric() {
        return Err(MachineError::NotSymmetric(config.topology.name()));
    }
    Ok(schedule)
}

/// Builds the fallback for a topology that does not support `nodes` nodes: a ring, or a path for RelaySum.
pub(super) fn fallback_schedule(config: &PeerMachineConfig, nodes: usize) -> MixingSchedule {
    let name = match (config.mode, config.method) {
        (MixingMode::Push, _) => "directed-ring",
        // RelaySum needs a tree.
        (_, MixingMethod::Relay) => "path",
        _ => "ring",
    };
    let ring = make(name, &Params::new()).expect("a ring needs no parameters");
    MixingSchedule::new(Arc::from(ring), nodes, config.seed).expect("a ring exists for any number of nodes")
}
