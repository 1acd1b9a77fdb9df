//! The reset chain, a test topology: node i sends to i + 1 and to 0, and node 0 sends only to 1.
//!
//! It is strongly connected with a large spectral gap, but exponentially unbalanced: the last nodes hold
//! `n·2^−(n−2) / (2.5 − 2^−(n−1))` of a uniform share. Push-sum training on this graph needs the starvation
//! guard.

use crate::{Topology, TopologyContext, TopologyEntry, topology::Parameterless};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    citation: "Nedić and Olshevsky, IEEE TAC 2015, arXiv:1303.2289 (imbalance exponential in n)",
    ..TopologyEntry::plain::<ResetChain>()
};

#[derive(Debug, Default)]
struct ResetChain;

impl Parameterless for ResetChain {
    const NAME: &'static str = "reset-chain";
}

impl Topology for ResetChain {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn directed(&self) -> bool {
        true
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        let next = Some(node + 1).filter(|next| *next < view.nodes);
        (node > 0).then_some(0).into_iter().chain(next).collect()
    }
}
