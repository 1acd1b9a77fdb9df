//! The torus: a grid whose rows and columns wrap around, with four neighbours per node. A prime number of
//! nodes gives a ring.
//!
//! On an a × b torus with both sides at least 3, disagreement shrinks by a factor of `(3 + 2 cos(2π/max(a,
//! b)))/5` per round.

use crate::{
    NodeCountError, Topology, TopologyContext, TopologyEntry,
    topology::{lattice, lattice_error, normalise_receivers, params_of, parse},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    name: "torus",
    citation: "Ying et al., NeurIPS 2021, arXiv:2110.13363 (compared there)",
    make: |params| {
        let config: Config = parse("torus", params)?;
        Ok(Box::new(Torus(config)))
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
struct Torus(Config);

impl Topology for Torus {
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
        let at = |row: usize, column: usize| (row % rows) * columns + column % columns;
        let vertical = [at(row + 1, column), at(row + rows - 1, column)];
        let horizontal = [at(row, column + 1), at(row, column + columns - 1)];
        normalise_receivers(node, [vertical, horizontal].concat())
    }
}
