//! The static exponential graph: each node sends to the `τ = ⌈log₂ n⌉` nodes that are 1, 2, 4, … positions
//! ahead.
//!
//! Disagreement shrinks by a factor of `1 − 2/(1 + τ)` per round for even n, and faster for odd n.

use crate::{
    Topology, TopologyContext, TopologyEntry,
    topology::{Parameterless, circulant, log2_ceil},
};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    citation: "Ying et al., NeurIPS 2021, arXiv:2110.13363",
    ..TopologyEntry::plain::<StaticExponential>()
};

#[derive(Debug, Default)]
struct StaticExponential;

impl Parameterless for StaticExponential {
    const NAME: &'static str = "static-exponential";
}

impl Topology for StaticExponential {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn directed(&self) -> bool {
        true
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        circulant(node, view.nodes, (0..log2_ceil(view.nodes)).map(|k| 1 << k))
    }
}
