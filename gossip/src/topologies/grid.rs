//! The two-dimensional grid without wrap-around, with up to four neighbours per node. A prime number of nodes
//! gives a path.

use crate::{
    NodeCountError, Topology, TopologyContext, TopologyEntry,
    topology::{lattice, lattice_error, normalise_receivers, params_of, parse},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    name: "grid",
    citation: "Ying et al., NeurIPS 2021, arXiv:2110.13363 (compared there)",
    make: |params| {
        let config: Config = parse("grid", params)?;
        Ok(Box::new(Grid(config)))
    },
    defaults: || params_of(&Config::default()),
};

/// The topology's parameters, set under `[topology]` in a run file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Number of rows, which must divide the number of nodes. Default: the layout closest to a square.
    pub rows: Option<usize>,
}

#[derive(Debug)]
struct Grid(Config);

impl Topology for Grid {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn check(&self, view: &TopologyContext) -> Result<(), NodeCountError> {
        let error = || lattice_error(ROW.name, self.0.rows, view.nodes);
        lattice(self.0.rows, view.nodes).map(|_| ()).ok_or_else(error)
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        let Some((rows, columns)) = lattice(self.0.rows, view.nodes) else { return Vec::new() };
        let row = node / columns.max(1);
        let column = node % columns.max(1);
        let mut to = Vec::new();
        to.extend((row > 0).then(|| node - columns));
        to.extend((row + 1 < rows).then(|| node + columns));
        to.extend((column > 0).then(|| node - 1));
        to.extend((column + 1 < columns).then(|| node + 1));
        normalise_receivers(node, to)
    }
}
