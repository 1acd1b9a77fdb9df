//! The random k-out graph: each node sends to k random nodes and to its successor on a ring.
//!
//! The ring guarantees strong connectivity. Without it, a small k usually gives a disconnected graph (for n =
//! 16 and k = 2, only 12 % of samples are strongly connected). `redraw` samples new receivers in each round.
//! That mixes quickly, but individual nodes can run low on mass, which the starvation guard limits.

use crate::{
    NodeCountError, ParamError, Topology, TopologyContext, TopologyEntry,
    analysis::components,
    seed::RandomStream,
    topology::{normalise_receivers, params_of, parse},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const NAME: &str = "random-k-out";
/// Number of sampling attempts before k is rejected as too low.
const DRAWS: u64 = 200;

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    name: NAME,
    citation: "Fenner and Frieze, Combinatorica 1982, 2(4); Kempe, Dobra and Gehrke, FOCS 2003 (redrawn)",
    make: |params| {
        let config: Config = parse(NAME, params)?;
        if config.degree == 0 {
            let detail = "degree = 0, expected at least 1".to_owned();
            return Err(ParamError::Key { topology: NAME, detail });
        }
        Ok(Box::new(RandomKOut(config)))
    },
    defaults: || params_of(&Config::default()),
};

/// The topology's parameters, set under `[topology]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Number of random receivers per node, k. At least 1. Default: 2.
    pub degree: usize,
    /// Whether each node also sends to its successor on a directed ring. Default: true.
    pub ring: bool,
    /// Whether to sample new receivers in each round instead of once. Default: false.
    pub redraw: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self { degree: 2, ring: true, redraw: false }
    }
}

#[derive(Debug)]
struct RandomKOut(Config);

impl RandomKOut {
    fn draw(&self, view: &TopologyContext, draw: u64) -> Vec<Vec<usize>> {
        let round = if self.0.redraw { view.round } else { 0 };
        let mut stream = RandomStream::new(view.seed, NAME, &[view.nodes as u64, round, draw]);
        let receivers = |node| {
            let others = (0..view.nodes).filter(|other| *other != node).collect();
            let mut to = stream.choose(others, self.0.degree);
            to.extend(self.0.ring.then(|| (node + 1) % view.nodes));
            normalise_receivers(node, to)
        };
        (0..view.nodes).map(receivers).collect()
    }

    /// Samples the graph. A fixed graph without a ring is resampled until it is strongly connected.
    fn lucky(&self, view: &TopologyContext) -> Option<Vec<Vec<usize>>> {
        if self.0.ring || self.0.redraw {
            return Some(self.draw(view, 0));
        }
        (0..DRAWS).map(|draw| self.draw(view, draw)).find(|graph| components(graph).len() <= 1)
    }
}

impl Topology for RandomKOut {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn directed(&self) -> bool {
        true
    }

    fn period(&self, _nodes: usize) -> Option<u64> {
        (!self.0.redraw).then_some(1)
    }

    fn check(&self, view: &TopologyContext) -> Result<(), NodeCountError> {
        let expected =
            || format!("ring = true or a higher degree: {DRAWS} draws gave no strongly connected graph");
        let error = || NodeCountError { topology: NAME, nodes: view.nodes, expected: expected() };
        self.lucky(view).map(|_| ()).ok_or_else(error)
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        self.graph(view).swap_remove(node)
    }

    fn graph(&self, view: &TopologyContext) -> Vec<Vec<usize>> {
        self.lucky(view).unwrap_or_else(|| vec![Vec::new(); view.nodes])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIEW: TopologyContext = TopologyContext { nodes: 16, round: 0, seed: 1 };

    fn graph(config: Config, view: TopologyContext) -> Vec<Vec<usize>> {
        RandomKOut(config).graph(&view)
    }

    #[test]
    fn each_node_draws_k_and_has_its_successor() {
        for (node, to) in graph(Config::default(), VIEW).iter().enumerate() {
            assert!(to.contains(&((node + 1) % 16)) && (2..=3).contains(&to.len()), "{node}: {to:?}");
        }
        assert!(graph(Config { ring: false, ..Config::default() }, VIEW).iter().all(|to| to.len() == 2));
    }

    #[test]
    fn redrawn_graphs_change_with_the_round() {
        let redrawn = Config { redraw: true, ..Config::default() };
        let later = TopologyContext { round: 1, ..VIEW };
        assert_ne!(graph(redrawn, VIEW), graph(redrawn, later));
        assert_eq!(graph(Config::default(), VIEW), graph(Config::default(), later));
    }

    #[test]
    fn a_disconnected_random_graph_is_refused_with_advice_to_add_a_ring() {
        let lonely = RandomKOut(Config { degree: 1, ring: false, redraw: false });
        assert!(
            lonely
                .check(&TopologyContext { nodes: 64, ..VIEW })
                .unwrap_err()
                .to_string()
                .contains("ring = true")
        );
    }
}
