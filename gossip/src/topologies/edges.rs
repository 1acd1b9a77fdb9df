//! A graph given as a list of edges. Weights are derived from the degrees, given explicitly, or balanced by
//! Sinkhorn's iteration so that plain averaging is unbiased.
//!
//! Edges connect peer names or node numbers. Names are numbered in the order of their ids, like the members.

use crate::{
    MixingShare, NodeCountError, ParamError, Params, Topology, TopologyContext, TopologyEntry,
    topology::{node_label, normalise_receivers, params_of, parse, peer_id},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

const NAME: &str = "edges";

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    name: NAME,
    citation: "Sinkhorn and Knopp, Pacific J. Math. 1967, 21(2) (balanced weights)",
    make: |params| {
        let wrong = |detail| ParamError::Key { topology: NAME, detail };
        let mut params = params.clone();
        let names = number_names(&mut params).map_err(wrong)?;
        let config: Config = parse(NAME, &params)?;
        Ok(Box::new(Edges::new(&config, names).map_err(wrong)?))
    },
    defaults: || params_of(&Config::default()),
};

/// The topology's parameters, set under `[topology]` in a run file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The edges, each as `[sender, receiver]` or `[sender, receiver, weight]`. Senders and receivers are
    /// either all peer names or all node numbers from 0. Default: no edges, which is the graph of a single node.
    #[schemars(with = "Vec<WrittenEdge>")]
    pub edges: Vec<Edge>,
    /// Whether edges are one-way. If false, each edge also connects in reverse. Default: true.
    pub directed: bool,
    /// How edge weights are determined: `degree` (default), `given` or `sinkhorn`.
    pub weights: Origin,
}

impl Default for Config {
    fn default() -> Self {
        Self { edges: Vec::new(), directed: true, weights: Origin::Degree }
    }
}

/// An edge as written in a run file.
#[derive(JsonSchema)]
#[serde(untagged)]
#[allow(dead_code, reason = "it only describes the run file, whose names are numbered before parsing")]
enum WrittenEdge {
    /// Names of the sender and the receiver.
    Named(String, String),
    /// Names of the sender and the receiver, and the fraction that the sender gives to the receiver.
    NamedWeighted(String, String, f64),
    /// Numbers of the sender and the receiver.
    Plain(usize, usize),
    /// Numbers of the sender and the receiver, and the fraction that the sender gives to the receiver.
    Weighted(usize, usize, f64),
}

/// An edge between numbered nodes.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Edge {
    /// Sender and receiver.
    Plain(usize, usize),
    /// Sender, receiver and the fraction that the sender gives to the receiver.
    Weighted(usize, usize, f64),
}

/// How edge weights are determined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Origin {
    /// Derives the weights from the node degrees, as other topologies do.
    Degree,
    /// Uses the third element of each edge. The sender keeps the remaining weight.
    Given,
    /// Scales uniform weights on the edges and self-loops until all rows and columns sum to 1. This is always
    /// possible on a strongly connected graph.
    Sinkhorn,
}

/// Largest allowed node id. It bounds the graph's memory and catches typing errors.
const MAX_NODE: usize = 65_535;

/// Replaces the peer names in `edges` by node numbers. Returns the name of each node, if there were names.
fn number_names(params: &mut Params) -> Result<Option<Vec<String>>, String> {
    let edges = params.get_mut("edges").and_then(Value::as_array_mut).into_iter().flatten();
    let ends: Vec<&mut Value> =
        edges.filter_map(Value::as_array_mut).flat_map(|edge| edge.iter_mut().take(2)).collect();
    let mut names: Vec<String> = ends.iter().filter_map(|end| end.as_str().map(str::to_owned)).collect();
    if names.is_empty() {
        return Ok(None);
    }
    names.sort_by_cached_key(|name| peer_id(name));
    names.dedup();
    for end in ends {
        let node = names.iter().position(|name| !name.is_empty() && end.as_str() == Some(name));
        let wrong = || format!("edges: {end} is not a peer name, expected only names or only numbers");
        *end = node.ok_or_else(wrong)?.into();
    }
    Ok(Some(names))
}

fn edge_label(names: Option<&[String]>, from: usize, to: usize) -> String {
    format!("{} → {}", node_label(names, from), node_label(names, to))
}

#[derive(Debug)]
struct Edges {
    names: Option<Vec<String>>,
    directed: bool,
    graph: Vec<Vec<usize>>,
    columns: Option<Vec<Vec<MixingShare>>>,
}

impl Edges {
    fn new(config: &Config, names: Option<Vec<String>>) -> Result<Self, String> {
        let mut columns: Vec<Vec<MixingShare>> = vec![Vec::new()];
        for edge in &config.edges {
            let (from, to, weight) = match *edge {
                Edge::Plain(from, to) => (from, to, None),
                Edge::Weighted(from, to, weight) => (from, to, Some(weight)),
            };
            let edge = edge_label(names.as_deref(), from, to);
            if from == to || from.max(to) > MAX_NODE {
                return Err(format!("edges: {edge}, expected two different names, or ids up to {MAX_NODE}"));
            }
            let weight = match (config.weights, weight) {
                (Origin::Given, Some(weight)) if weight > 0.0 && weight <= 1.0 => weight,
                (Origin::Given, Some(weight)) => {
                    return Err(format!("edges: {edge} has weight {weight}, expected above 0 and at most 1"));
                }
                (Origin::Given, None) => return Err(format!("edges: {edge} has no weight")),
                (_, _) => 1.0,
            };
            columns.resize_with(columns.len().max(from.max(to) + 1), Vec::new);
            columns[from].push(MixingShare { to, weight });
            if !config.directed {
                columns[to].push(MixingShare { to: from, weight });
            }
        }
        sorted(&mut columns, names.as_deref())?;
        let graph = columns.iter().map(|column| column.iter().map(|share| share.to).collect()).collect();
        let columns = match config.weights {
            Origin::Degree => None,
            Origin::Given => Some(with_rest(columns, names.as_deref())?),
            Origin::Sinkhorn => Some(balanced(columns, config.directed)?),
        };
        Ok(Self { names, directed: config.directed, graph, columns })
    }
}

impl Topology for Edges {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn directed(&self) -> bool {
        self.directed
    }

    fn fixed_nodes(&self) -> Option<usize> {
        Some(self.graph.len())
    }

    fn names(&self) -> Option<&[String]> {
        self.names.as_deref()
    }

    fn check(&self, view: &TopologyContext) -> Result<(), NodeCountError> {
        if view.nodes == self.graph.len() {
            return Ok(());
        }
        let names = self.names().map_or_default(|names| format!(" ({})", names.join(", ")));
        let expected = format!("{}, the number of nodes in `edges`{names}", self.graph.len());
        Err(NodeCountError { topology: NAME, nodes: view.nodes, expected })
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        let to = self.graph.get(node).cloned().unwrap_or_default();
        normalise_receivers(node, to.into_iter().filter(|to| *to < view.nodes).collect())
    }

    fn given(&self, view: &TopologyContext) -> Option<Vec<Vec<MixingShare>>> {
        self.columns.clone().filter(|columns| columns.len() == view.nodes)
    }
}

fn sorted(columns: &mut [Vec<MixingShare>], names: Option<&[String]>) -> Result<(), String> {
    for (from, column) in columns.iter_mut().enumerate() {
        column.sort_by_key(|share| share.to);
        if let Some(pair) = column.windows(2).find(|pair| pair[0].to == pair[1].to) {
            return Err(format!("edges: {} is listed twice", edge_label(names, from, pair[0].to)));
        }
    }
    Ok(())
}

fn with_rest(
    mut columns: Vec<Vec<MixingShare>>,
    names: Option<&[String]>,
) -> Result<Vec<Vec<MixingShare>>, String> {
    for (from, column) in columns.iter_mut().enumerate() {
        let sent: f64 = column.iter().map(|share| share.weight).sum();
        if sent > 1.0 + 1e-12 {
            let from = node_label(names, from);
            return Err(format!("edges: node {from} sends {sent}, expected at most 1 in total"));
        }
        insert_own(from, column, (1.0 - sent).max(0.0));
    }
    Ok(columns)
}

fn insert_own(node: usize, column: &mut Vec<MixingShare>, weight: f64) {
    let at = column.partition_point(|share| share.to < node);
    column.insert(at, MixingShare { to: node, weight });
}

/// Iteration limit for Sinkhorn scaling, which converges linearly. A graph that needs more is rejected.
const ITERATIONS: usize = 200_000;

/// Returns the doubly stochastic matrix `D_r A D_c`, where `A` has the edges and self-loops. For undirected
/// graphs `D_r = D_c`, so the result is exactly symmetric.
fn balanced(mut columns: Vec<Vec<MixingShare>>, directed: bool) -> Result<Vec<Vec<MixingShare>>, String> {
    let nodes = columns.len();
    columns.iter_mut().enumerate().for_each(|(from, column)| insert_own(from, column, 1.0));
    let row_sums = |by_column: &[f64]| {
        let mut sums = vec![0.0; nodes];
        for (column, scale) in columns.iter().zip(by_column) {
            for share in column {
                sums[share.to] += scale;
            }
        }
        sums
    };
    let column_sums = |by_row: &[f64]| -> Vec<f64> {
        columns.iter().map(|column| column.iter().map(|share| by_row[share.to]).sum()).collect()
    };
    let mut rows = vec![1.0; nodes];
    let mut cols = vec![1.0; nodes];
    for _ in 0..ITERATIONS {
        let sums = row_sums(&cols);
        let off = rows.iter().zip(&sums).map(|(row, sum)| (row * sum - 1.0_f64).abs()).fold(0.0, f64::max);
        if off < 1e-14 * nodes as f64 {
            for (column, by_column) in columns.iter_mut().zip(&cols) {
                for share in column.iter_mut() {
                    share.weight = rows[share.to] * by_column;
                }
            }
            return Ok(columns);
        }
        if directed {
            rows = sums.iter().map(|sum| 1.0 / sum).collect();
            cols = column_sums(&rows).iter().map(|sum| 1.0 / sum).collect();
        } else {
            // Knight, Ruiz and Uçar 2014: the symmetric form of the same fixed point.
            rows = rows.iter().zip(&sums).map(|(row, sum)| (row / sum).sqrt()).collect();
            cols.clone_from(&rows);
        }
    }
    Err(format!(
        "weights = \"sinkhorn\": no balance after {ITERATIONS} iterations, expected a strongly connected graph"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MixingMatrix, WeightScheme};
    use serde_json::json;

    fn build(value: &serde_json::Value) -> Result<Box<dyn Topology>, ParamError> {
        (ROW.make)(value.as_object().unwrap())
    }

    fn mixing(value: &serde_json::Value, nodes: usize) -> MixingMatrix {
        MixingMatrix::new(
            build(value).unwrap().as_ref(),
            WeightScheme::Push,
            &TopologyContext { nodes, round: 0, seed: 0 },
        )
        .unwrap()
    }

    const UNEVEN: [[usize; 2]; 5] = [[0, 1], [0, 2], [1, 2], [2, 3], [3, 0]];

    #[test]
    fn sinkhorn_makes_the_mean_unbiased() {
        let uneven = mixing(&json!({"edges": UNEVEN}), 4).row_sums();
        assert!(uneven.iter().any(|sum| (sum - 1.0).abs() > 0.1));
        for directed in [true, false] {
            let value = json!({"edges": UNEVEN, "weights": "sinkhorn", "directed": directed});
            let even = mixing(&value, 4).row_sums();
            assert!(even.iter().all(|sum| (sum - 1.0).abs() < 1e-12), "{even:?}");
        }
    }

    #[test]
    fn explicit_weights_are_used_and_the_remainder_is_the_self_weight() {
        let mixing = mixing(&json!({"edges": [[0, 1, 0.25], [1, 0, 0.1]], "weights": "given"}), 2);
        let close = |got: f64, want: f64| assert!((got - want).abs() < 1e-14, "{got} {want}");
        close(mixing.apply(&[1.0, 0.0])[0], 0.75);
        close(mixing.apply(&[0.0, 1.0])[1], 0.9);
    }

    #[test]
    fn bad_edges_are_named() {
        for (value, message) in [
            (json!({"edges": [[1, 1]]}), "1 → 1"),
            (json!({"edges": [[0, 1], [0, 1]]}), "twice"),
            (json!({"edges": [[0, 1]], "weights": "given"}), "no weight"),
            (json!({"edges": [[0, 1, -0.5]], "weights": "given"}), "weight -0.5"),
            (json!({"edges": [[0, 1, 0.6], [0, 2, 0.6]], "weights": "given"}), "node 0 sends 1.2"),
            (json!({"edges": [[0, 1], [1, 2]], "weights": "sinkhorn"}), "strongly connected"),
            (json!({"edges": [[0, 99_999_999]]}), "up to 65535"),
            (json!({"edges": [[0]]}), "Edge"),
            (json!({"edges": [["a", "a"]]}), "a → a"),
            (json!({"edges": [["a", "b"], ["a", "b"]]}), "a → b is listed twice"),
            (json!({"edges": [["a", 1]]}), "1 is not a peer name"),
            (json!({"edges": [["a", ""]]}), "is not a peer name"),
        ] {
            let error = build(&value).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
        let nodes = 5;
        let error =
            build(&json!({"edges": UNEVEN})).unwrap().check(&TopologyContext { nodes, round: 0, seed: 0 });
        assert!(error.unwrap_err().to_string().contains("expected 4"));
    }
}
