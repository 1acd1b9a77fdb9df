//! Maps a user-defined graph onto the members. Its edges may express agreements between sites, so a
//! membership change only ever removes or restores edges.
//!
//! A named graph identifies its nodes itself. The nodes of a numbered graph are the run's founders in id order.
//! The membership never forgets an id, so they are known as long as no other peer joins.

use super::{Member, Membership};
use crate::{MixingShare, Topology, TopologyContext, analysis::components, topology::peer_id};

/// The reason why a peer cannot take part in a run with a custom graph.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "peer `{name}` is not in `topology.edges`, which {nodes}; start a new run whose edges name this peer"
)]
pub struct NotInGraph {
    name: String,
    nodes: String,
}

/// Checks that the peer `name` has a place in the topology. `membership` is that of the run which it wants to
/// join, or empty if the run has not started.
pub fn check_member(topology: &dyn Topology, membership: &Membership, name: &str) -> Result<(), NotInGraph> {
    match CustomGraph::new(topology, membership) {
        Some(graph) if graph.node(peer_id(name)).is_none() => {
            let nodes = topology.names().map_or_else(
                || format!("numbers the {} peers that started the run", graph.ids.len()),
                |names| format!("names {}", names.join(", ")),
            );
            Err(NotInGraph { name: name.to_owned(), nodes })
        }
        _ => Ok(()),
    }
}

/// Returns whether the peer `from_id` may send vectors to `to_id`. It is false only if a custom graph has no
/// such edge. Neither peer needs to be live.
pub fn may_send(topology: &dyn Topology, membership: &Membership, from_id: u64, to_id: u64) -> bool {
    from_id == to_id
        || CustomGraph::new(topology, membership).is_none_or(|graph| graph.has_edge(from_id, to_id))
}

/// A custom graph whose nodes are identified.
pub(super) struct CustomGraph<'a> {
    topology: &'a dyn Topology,
    /// The id of each node, ascending.
    ids: Vec<u64>,
}

impl<'a> CustomGraph<'a> {
    /// Returns `None` for a generated topology, and for a numbered graph that does not fit the known peers.
    pub(super) fn new(topology: &'a dyn Topology, membership: &Membership) -> Option<Self> {
        let nodes = topology.fixed_nodes()?;
        let ids: Vec<u64> = match topology.names() {
            Some(names) => names.iter().map(|name| peer_id(name)).collect(),
            None => membership.all().map(|(member, _)| member.id).collect(),
        };
        (ids.len() == nodes).then_some(Self { topology, ids })
    }

    fn node(&self, id: u64) -> Option<usize> {
        self.ids.binary_search(&id).ok()
    }

    fn view(&self) -> TopologyContext {
        TopologyContext { nodes: self.ids.len(), round: 0, seed: 0 }
    }

    fn has_edge(&self, from_id: u64, to_id: u64) -> bool {
        let ends = self.node(from_id).zip(self.node(to_id));
        ends.is_some_and(|(from, to)| self.topology.out_neighbours(from, &self.view()).contains(&to))
    }

    /// Returns the edges between the `live` members. A member that is not in the graph has none.
    pub(super) fn restrict(&self, live: &[Member]) -> Subgraph {
        let view = self.view();
        let position = |node: usize| live.binary_search_by_key(&self.ids[node], |member| member.id).ok();
        let nodes = || live.iter().map(|member| self.node(member.id));
        let receivers =
            |node| self.topology.out_neighbours(node, &view).into_iter().filter_map(position).collect();
        let moved = |share: &MixingShare| Some(MixingShare { to: position(share.to)?, ..*share });
        // The mixing matrix gives the weight of a removed edge back to its sender.
        let columns = self.topology.given(&view).map(|given| {
            let column = |(at, node): (usize, Option<usize>)| match node {
                Some(node) => given[node].iter().filter_map(moved).collect(),
                None => vec![MixingShare { to: at, weight: 1.0 }],
            };
            nodes().enumerate().map(column).collect()
        });
        Subgraph {
            name: self.topology.name(),
            directed: self.topology.directed(),
            receivers: nodes().map(|node| node.map_or_else(Vec::new, receivers)).collect(),
            columns,
        }
    }

    /// Describes the groups into which the `live` members have split, if there are several.
    pub(super) fn split(&self, live: &[Member]) -> Option<String> {
        let groups = components(&self.restrict(live).receivers);
        if groups.len() < 2 {
            return None;
        }
        let group = |group: &Vec<usize>| format!("[{}]", self.labels(group.iter().map(|at| live[*at].id)));
        let mut groups: Vec<String> = groups.iter().map(group).collect();
        groups.sort();
        let absent =
            self.labels(self.ids.iter().copied().filter(|id| live.iter().all(|member| member.id != *id)));
        let advice = if absent.is_empty() { String::new() } else { format!("bring back {absent}, or ") };
        Some(format!(
            "the graph in `topology.edges` has split into groups that cannot agree on a model: {}; {advice}start \
             a new run with more edges",
            groups.join(", ")
        ))
    }

    fn labels(&self, ids: impl Iterator<Item = u64>) -> String {
        let label = |id| match (self.node(id), self.topology.names()) {
            (Some(node), Some(names)) => names[node].clone(),
            (Some(node), None) => format!("node {node}"),
            (None, _) => format!("unlisted peer {id:016x}"),
        };
        let mut labels: Vec<String> = ids.map(label).collect();
        labels.sort();
        labels.join(", ")
    }
}

/// The part of a custom graph that connects the live members.
#[derive(Debug)]
pub(super) struct Subgraph {
    name: &'static str,
    directed: bool,
    receivers: Vec<Vec<usize>>,
    columns: Option<Vec<Vec<MixingShare>>>,
}

impl Topology for Subgraph {
    fn name(&self) -> &'static str {
        self.name
    }

    fn directed(&self) -> bool {
        self.directed
    }

    fn out_neighbours(&self, node: usize, _view: &TopologyContext) -> Vec<usize> {
        self.receivers[node].clone()
    }

    fn given(&self, _view: &TopologyContext) -> Option<Vec<Vec<MixingShare>>> {
        self.columns.clone()
    }
}
