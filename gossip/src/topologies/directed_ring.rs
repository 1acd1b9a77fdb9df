//! The directed ring: each node sends half of its mass to its successor.
//!
//! It is the sparsest strongly connected graph, with one message per node per round. Disagreement shrinks by
//! a factor of `cos(π/n)` per round.

use crate::{
    Topology, TopologyContext, TopologyEntry,
    topology::{Parameterless, circulant},
};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    citation: "Nedić and Olshevsky, IEEE TAC 2015, arXiv:1303.2289 (push-sum over directed graphs)",
    ..TopologyEntry::plain::<DirectedRing>()
};

#[derive(Debug, Default)]
struct DirectedRing;

impl Parameterless for DirectedRing {
    const NAME: &'static str = "directed-ring";
}

impl Topology for DirectedRing {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn directed(&self) -> bool {
        true
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        circulant(node, view.nodes, [1])
    }
}
