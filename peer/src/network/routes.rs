//! A path-vector routing table, without I/O.
//!
//! Each neighbour announces its shortest path to every member. A path lists all members on it, so loops are easy to
//! reject. A neighbour's path to itself is the shortest possible, so no third member can redirect its traffic.

use proto::v1::PeerRoute;
use spec::names::WorkerName;
use std::collections::{BTreeMap, BTreeSet};

/// Limits the routes of a table and the length of a path, because both come from other peers.
pub(super) const MAX_MEMBERS: usize = 1_024;
/// The longest DNS name with a port.
const MAX_ADDRESS_BYTES: usize = 260;

/// The routes that were announced on each link.
#[derive(Debug)]
pub(super) struct RouteTable {
    me: String,
    /// Routes by link id and destination.
    links: BTreeMap<u64, BTreeMap<String, PeerRoute>>,
}

impl RouteTable {
    pub(super) fn new(me: String) -> Self {
        Self { me, links: BTreeMap::new() }
    }

    /// Replaces the routes of a link to the authenticated `neighbour`. Invalid routes are ignored.
    pub(super) fn update(&mut self, link: u64, neighbour: &str, routes: Vec<PeerRoute>) {
        let is_valid = |route: &PeerRoute| {
            let mut seen = BTreeSet::from([&self.me]);
            route.path.first().is_some_and(|first| first == neighbour)
                && route.path.len() < MAX_MEMBERS
                && route.address.len().max(route.detector_address.len()) <= MAX_ADDRESS_BYTES
                && route.path.iter().all(|name| name.parse::<WorkerName>().is_ok() && seen.insert(name))
        };
        let valid = routes.into_iter().take(MAX_MEMBERS).filter(is_valid);
        let routes = valid.filter_map(|route| Some((route.path.last()?.clone(), route))).collect();
        self.links.insert(link, routes);
    }

    pub(super) fn remove(&mut self, link: u64) {
        self.links.remove(&link);
    }

    /// Returns the shortest route to each member. The newest link wins a tie, because an older one may be dead.
    pub(super) fn shortest(&self) -> BTreeMap<String, PeerRoute> {
        let mut best = BTreeMap::new();
        for (name, route) in self.links.values().flatten() {
            let known = best.entry(name).or_insert(route);
            if route.path.len() <= known.path.len() {
                *known = route;
            }
        }
        best.into_iter().map(|(name, route)| (name.clone(), route.clone())).collect()
    }

    /// Returns the links that lead to `member` without passing any of `visited`, in the order of [`Self::shortest`].
    pub(super) fn next_hops(&self, member: &str, visited: &[String]) -> Vec<u64> {
        let routes =
            self.links.iter().rev().filter_map(|(link, routes)| Some((*link, &routes.get(member)?.path)));
        let mut usable: Vec<_> =
            routes.filter(|(_, path)| !path.iter().any(|name| visited.contains(name))).collect();
        usable.sort_by_key(|(_, path)| path.len());
        usable.into_iter().map(|(link, _)| link).collect()
    }
}

/// Returns what a peer announces: its route to itself, and its shortest routes with its own name in front.
pub(super) fn announcement(own: &PeerRoute, shortest: &BTreeMap<String, PeerRoute>) -> Vec<PeerRoute> {
    let extend =
        |route: &PeerRoute| PeerRoute { path: [&own.path[..], &route.path[..]].concat(), ..route.clone() };
    std::iter::once(own.clone()).chain(shortest.values().map(extend)).take(MAX_MEMBERS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(path: &str) -> PeerRoute {
        PeerRoute { path: path.split(' ').map(str::to_owned).collect(), ..PeerRoute::default() }
    }

    /// Exchanges announcements along `edges` often enough to converge. A link's id is the neighbour's index.
    fn converge(tables: &mut [RouteTable], edges: &[(usize, usize)]) {
        for _ in 0..tables.len() {
            for (from, to) in edges.iter().flat_map(|&(a, b)| [(a, b), (b, a)]) {
                let name = tables[from].me.clone();
                let routes = announcement(&route(&name), &tables[from].shortest());
                tables[to].update(from as u64, &name, routes);
            }
        }
    }

    #[test]
    fn a_ring_uses_shortest_paths_and_routes_around_a_dead_member() {
        let mut tables: Vec<_> = (0..12).map(|index| RouteTable::new(format!("p{index}"))).collect();
        let edges: Vec<_> = (0..12).map(|index| (index, (index + 1) % 12)).collect();
        converge(&mut tables, &edges);
        for index in 1..12 {
            assert_eq!(tables[0].shortest()[&format!("p{index}")].path.len(), index.min(12 - index));
        }
        assert_eq!(tables[0].next_hops("p6", &["p9".to_owned()]), [1]);
        tables[0].remove(1);
        tables[2].remove(1);
        converge(&mut tables, &edges[2..]);
        assert_eq!(tables[0].shortest()["p2"].path.len(), 10);
        assert!(tables.iter().all(|table| table.next_hops("p1", &[]).is_empty()));
    }

    #[test]
    fn routes_with_a_loop_or_in_the_name_of_another_member_are_ignored() {
        let mut table = RouteTable::new("a".to_owned());
        table.update(0, "b", ["b", "c", "b a d", "b e b", "b 127.0.0.1:1"].map(route).into());
        assert_eq!(table.shortest(), [("b".to_owned(), route("b"))].into());
    }
}
