//! The one-peer hypercube: in round t, each pair of nodes whose ids differ in bit `t mod D` averages.
//!
//! It is undirected and requires `n = 2^D` nodes. Each node sends one message per round, and D rounds give
//! the exact mean.

use crate::{
    NodeCountError, Topology, TopologyContext, TopologyEntry,
    topology::{Parameterless, log2_ceil, require_power_of_two},
};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    citation: "Cybenko, J. Parallel Distrib. Comput. 1989, 7(2) (dimension exchange)",
    ..TopologyEntry::plain::<OnePeerHypercube>()
};

#[derive(Debug, Default)]
struct OnePeerHypercube;

impl Parameterless for OnePeerHypercube {
    const NAME: &'static str = "one-peer-hypercube";
}

impl Topology for OnePeerHypercube {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn period(&self, nodes: usize) -> Option<u64> {
        Some(u64::from(log2_ceil(nodes).max(1)))
    }

    fn check(&self, view: &TopologyContext) -> Result<(), NodeCountError> {
        require_power_of_two(ROW.name, view.nodes)
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        let to = node ^ (1 << (view.round % u64::from(log2_ceil(view.nodes).max(1))));
        if to < view.nodes { vec![to] } else { Vec::new() }
    }
}
