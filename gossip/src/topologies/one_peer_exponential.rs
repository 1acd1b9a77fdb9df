//! The one-peer exponential graph: in round t, each node sends half of its mass to the node `2^(t mod τ)`
//! positions ahead, where `τ = ⌈log₂ n⌉`.
//!
//! Like a directed ring, it needs one message per node per round. If n is a power of two, τ consecutive
//! rounds give the exact mean. For other n, disagreement only shrinks (by a factor of 0.6 per round for n =
//! 6).

use crate::{
    Topology, TopologyContext, TopologyEntry,
    topology::{Parameterless, circulant, log2_ceil},
};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    citation: "Ying et al., NeurIPS 2021, arXiv:2110.13363; Assran et al., ICML 2019, arXiv:1811.10792",
    ..TopologyEntry::plain::<OnePeerExponential>()
};

#[derive(Debug, Default)]
struct OnePeerExponential;

impl Parameterless for OnePeerExponential {
    const NAME: &'static str = "one-peer-exponential";
}

impl Topology for OnePeerExponential {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn directed(&self) -> bool {
        true
    }

    fn period(&self, nodes: usize) -> Option<u64> {
        Some(u64::from(log2_ceil(nodes).max(1)))
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        let hops = u64::from(log2_ceil(view.nodes).max(1));
        // The shift is below ⌈log₂ n⌉, so the hop is below n.
        circulant(node, view.nodes, [1 << (view.round % hops)])
    }
}
