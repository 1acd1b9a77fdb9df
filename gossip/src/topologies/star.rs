//! The star: node 0 is connected to every other node, and there are no other edges.
//!
//! With Metropolis weights, disagreement shrinks by a factor of `1 − 1/n` per round. All traffic passes
//! through node 0, which is a single point of failure.

use crate::{Topology, TopologyContext, TopologyEntry, topology::Parameterless};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    citation: "Xiao and Boyd, Systems & Control Letters 2004, 53(1)",
    ..TopologyEntry::plain::<Star>()
};

#[derive(Debug, Default)]
struct Star;

impl Parameterless for Star {
    const NAME: &'static str = "star";
}

impl Topology for Star {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        if node == 0 { (1..view.nodes).collect() } else { vec![0] }
    }
}
