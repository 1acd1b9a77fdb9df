//! The path: nodes form a line, and each is connected to its predecessor and its successor.
//!
//! With Metropolis weights, disagreement shrinks by a factor of `1/3 + (2/3) cos(π/n)` per round (n ≥ 3).

use crate::{Row, Topology, View, topology::Plain};

/// The registry entry of this topology.
pub const ROW: Row =
    Row { citation: "Xiao and Boyd, Systems & Control Letters 2004, 53(1)", ..Row::plain::<Path>() };

#[derive(Debug, Default)]
struct Path;

impl Plain for Path {
    const NAME: &'static str = "path";
}

impl Topology for Path {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn out_neighbours(&self, node: usize, view: &View) -> Vec<usize> {
        let neighbours = node.checked_sub(1).into_iter().chain([node + 1]);
        neighbours.filter(|to| *to < view.nodes).collect()
    }
}
