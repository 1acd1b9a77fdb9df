//! The hypercube: each node is connected to the nodes whose ids differ in one bit. It requires `n = 2^D`
//! nodes.
//!
//! Each node sends log₂ n messages per round. Disagreement shrinks by a factor of `(D − 1)/(D + 1)` per
//! round.

use crate::{
    NodeCountError, Topology, TopologyContext, TopologyEntry,
    topology::{Parameterless, log2_ceil, normalise_receivers, require_power_of_two},
};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    citation: "Cybenko, J. Parallel Distrib. Comput. 1989, 7(2) (diffusion on hypercubes)",
    ..TopologyEntry::plain::<Hypercube>()
};

#[derive(Debug, Default)]
struct Hypercube;

impl Parameterless for Hypercube {
    const NAME: &'static str = "hypercube";
}

impl Topology for Hypercube {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn check(&self, view: &TopologyContext) -> Result<(), NodeCountError> {
        require_power_of_two(ROW.name, view.nodes)
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        let others = (0..log2_ceil(view.nodes)).map(|bit| node ^ (1 << bit));
        normalise_receivers(node, others.filter(|to| *to < view.nodes).collect())
    }
}
