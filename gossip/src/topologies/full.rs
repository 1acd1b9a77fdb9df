//! The complete graph: every node is connected to every other, so one round gives the exact mean.
//!
//! It is the baseline for other topologies and the most expensive, with n − 1 messages per node per round.

use crate::{
    Topology, TopologyContext, TopologyEntry,
    topology::{Parameterless, circulant},
};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    citation: "Lian et al., NeurIPS 2017, arXiv:1705.09056 (W = 11ᵀ/n)",
    ..TopologyEntry::plain::<Full>()
};

#[derive(Debug, Default)]
struct Full;

impl Parameterless for Full {
    const NAME: &'static str = "full";
}

impl Topology for Full {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        circulant(node, view.nodes, 1..view.nodes)
    }
}
