//! The one-peer hypercube: in round t, each pair of nodes whose ids differ in bit `t mod D` averages.
//!
//! It is undirected and requires `n = 2^D` nodes. Each node sends one message per round, and D rounds give
//! the exact mean.

use crate::{
    Row, SizeError, Topology, View,
    topology::{Plain, log2_ceil, power_of_two},
};

/// The registry entry of this topology.
pub const ROW: Row = Row {
    citation: "Cybenko, J. Parallel Distrib. Comput. 1989, 7(2) (dimension exchange)",
    ..Row::plain::<OnePeerHypercube>()
};

#[derive(Debug, Default)]
struct OnePeerHypercube;

impl Plain for OnePeerHypercube {
    const NAME: &'static str = "one-peer-hypercube";
}

impl Topology for OnePeerHypercube {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn period(&self, nodes: usize) -> Option<u64> {
        Some(u64::from(log2_ceil(nodes).max(1)))
    }

    fn check(&self, view: &View) -> Result<(), SizeError> {
        power_of_two(ROW.name, view.nodes)
    }

    fn out_neighbours(&self, node: usize, view: &View) -> Vec<usize> {
        let to = node ^ (1 << (view.round % u64::from(log2_ceil(view.nodes).max(1))));
        if to < view.nodes { vec![to] } else { Vec::new() }
    }
}
