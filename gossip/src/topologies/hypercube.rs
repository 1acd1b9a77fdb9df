//! The hypercube: each node is connected to the nodes whose ids differ in one bit. It requires `n = 2^D`
//! nodes.
//!
//! Each node sends log₂ n messages per round. Disagreement shrinks by a factor of `(D − 1)/(D + 1)` per
//! round.

use crate::{
    Row, SizeError, Topology, View,
    topology::{Plain, log2_ceil, power_of_two, tidy},
};

/// The registry entry of this topology.
pub const ROW: Row = Row {
    citation: "Cybenko, J. Parallel Distrib. Comput. 1989, 7(2) (diffusion on hypercubes)",
    ..Row::plain::<Hypercube>()
};

#[derive(Debug, Default)]
struct Hypercube;

impl Plain for Hypercube {
    const NAME: &'static str = "hypercube";
}

impl Topology for Hypercube {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn check(&self, view: &View) -> Result<(), SizeError> {
        power_of_two(ROW.name, view.nodes)
    }

    fn out_neighbours(&self, node: usize, view: &View) -> Vec<usize> {
        let others = (0..log2_ceil(view.nodes)).map(|bit| node ^ (1 << bit));
        tidy(node, others.filter(|to| *to < view.nodes).collect())
    }
}
