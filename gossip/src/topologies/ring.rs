//! The ring: each node is connected to its two neighbours.
//!
//! It is cheap but mixes slowly. With Metropolis weights, disagreement shrinks by a factor of `1/3 + (2/3)
//! cos(2π/n)` per round (n ≥ 5), or about `1 − 4π²/(3n²)`.

use crate::{
    Topology, TopologyContext, TopologyEntry,
    topology::{Parameterless, circulant},
};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    citation: "Lian et al., NeurIPS 2017, arXiv:1705.09056",
    ..TopologyEntry::plain::<Ring>()
};

#[derive(Debug, Default)]
struct Ring;

impl Parameterless for Ring {
    const NAME: &'static str = "ring";
}

impl Topology for Ring {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        circulant(node, view.nodes, [1, view.nodes.saturating_sub(1)])
    }
}
