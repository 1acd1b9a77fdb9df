//! The static exponential graph: each node sends to the `τ = ⌈log₂ n⌉` nodes that are 1, 2, 4, … positions
//! ahead.
//!
//! Disagreement shrinks by a factor of `1 − 2/(1 + τ)` per round for even n, and faster for odd n.

use crate::{
    Row, Topology, View,
    topology::{Plain, circulant, log2_ceil},
};

/// The registry entry of this topology.
pub const ROW: Row =
    Row { citation: "Ying et al., NeurIPS 2021, arXiv:2110.13363", ..Row::plain::<StaticExponential>() };

#[derive(Debug, Default)]
struct StaticExponential;

impl Plain for StaticExponential {
    const NAME: &'static str = "static-exponential";
}

impl Topology for StaticExponential {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn directed(&self) -> bool {
        true
    }

    fn out_neighbours(&self, node: usize, view: &View) -> Vec<usize> {
        circulant(node, view.nodes, (0..log2_ceil(view.nodes)).map(|k| 1 << k))
    }
}
