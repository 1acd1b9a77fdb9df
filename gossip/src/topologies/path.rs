//! The path: nodes form a line, and each is connected to its predecessor and its successor.
//!
//! With Metropolis weights, disagreement shrinks by a factor of `1/3 + (2/3) cos(π/n)` per round (n ≥ 3).

use crate::{Topology, TopologyContext, TopologyEntry, topology::Parameterless};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    citation: "Xiao and Boyd, Systems & Control Letters 2004, 53(1)",
    ..TopologyEntry::plain::<Path>()
};

#[derive(Debug, Default)]
struct Path;

impl Parameterless for Path {
    const NAME: &'static str = "path";
}

impl Topology for Path {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        let neighbours = node.checked_sub(1).into_iter().chain([node + 1]);
        neighbours.filter(|to| *to < view.nodes).collect()
    }
}
