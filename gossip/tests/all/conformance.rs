//! Tests the properties that every topology in the registry must have.

use gossip::{
    MixingError, MixingMatrix, Params, Topology, TopologyContext, TopologyEntry, WeightScheme, shares,
    topologies::TOPOLOGIES,
};

/// Builds a topology with its defaults, and once more with each boolean key inverted.
fn variants(row: &TopologyEntry) -> Vec<Box<dyn Topology>> {
    let defaults = (row.defaults)();
    let mut variants = vec![defaults.clone()];
    for (key, value) in &defaults {
        if let Some(value) = value.as_bool() {
            let mut turned = defaults.clone();
            turned.insert(key.clone(), (!value).into());
            variants.push(turned);
        }
    }
    variants.iter().map(|params| (row.make)(params).unwrap()).collect()
}

/// Calls `check` for every topology, at every supported size up to 20 and a few larger ones, in the first six
/// rounds.
fn each(mut check: impl FnMut(&dyn Topology, &TopologyContext)) {
    for topology in TOPOLOGIES.iter().flat_map(variants) {
        for nodes in (0..=20).chain([25, 32, 33]) {
            let views = (0..6).map(|round| TopologyContext { nodes, round, seed: 7 });
            let supported = |view: &TopologyContext| topology.check(view).is_ok();
            views.filter(supported).for_each(|view| check(topology.as_ref(), &view));
        }
    }
}

fn weights(topology: &dyn Topology) -> WeightScheme {
    if topology.directed() { WeightScheme::Push } else { WeightScheme::Metropolis }
}

#[test]
fn topologies_are_named_cited_and_build_from_their_defaults() {
    for row in TOPOLOGIES {
        assert!(!row.citation.is_empty(), "{}", row.name);
        assert_eq!(gossip::make(row.name, &(row.defaults)()).unwrap().name(), row.name);
        assert!(gossip::make(row.name, &Params::new()).is_ok(), "{}: every key has a default", row.name);
        let unknown = Params::from_iter([("no_such_key".to_owned(), 1.into())]);
        let message = gossip::make(row.name, &unknown).unwrap_err().to_string();
        assert!(message.contains(row.name) && message.contains("no_such_key"), "{message}");
    }
    let mut names: Vec<&str> = TOPOLOGIES.iter().map(|row| row.name).collect();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), TOPOLOGIES.len());
}

#[test]
fn every_listed_topology_is_registered() {
    let names: Vec<&str> = TOPOLOGIES.iter().map(|row| row.name).collect();
    for name in [
        "base-graph",
        "broadcast-hub",
        "directed-ring",
        "edges",
        "erdos-renyi",
        "full",
        "grid",
        "hypercube",
        "k-peer-exponential",
        "one-peer-exponential",
        "one-peer-hypercube",
        "path",
        "random-k-out",
        "random-pair",
        "reset-chain",
        "ring",
        "star",
        "static-exponential",
        "torus",
    ] {
        assert!(names.contains(&name), "{name}");
    }
}

#[test]
fn each_topology_supports_some_size_and_reports_unsupported_ones() {
    for topology in TOPOLOGIES.iter().flat_map(variants) {
        let check = |nodes| topology.check(&TopologyContext { nodes, round: 0, seed: 7 });
        assert!((1..10).any(|nodes| check(nodes).is_ok()), "{topology:?}");
        for error in (1..40).filter_map(|nodes| check(nodes).err()) {
            assert_eq!(error.topology, topology.name());
            // Computing the graph for an unsupported size must not panic.
            let view = TopologyContext { nodes: error.nodes, round: 1, seed: 7 };
            topology.graph(&view);
            assert!(matches!(
                MixingMatrix::new(topology.as_ref(), weights(topology.as_ref()), &view),
                Err(MixingError::Size(_))
            ));
        }
    }
}

#[test]
fn neighbours_are_sorted_unique_and_exclude_the_node() {
    each(|topology, view| {
        let graph = topology.graph(view);
        assert_eq!(graph, topology.graph(view), "pure");
        for (node, to) in graph.iter().enumerate() {
            assert!(to.is_sorted_by(|a, b| a < b), "{topology:?} {view:?} {node}: {to:?}");
            assert!(
                to.iter().all(|to| *to < view.nodes && *to != node),
                "{topology:?} {view:?} {node}: {to:?}"
            );
            if view.round < 2 {
                assert_eq!(*to, topology.out_neighbours(node, view), "{topology:?} {view:?} {node}");
            }
        }
    });
}

#[test]
fn known_edges_are_there() {
    let table: [(&str, usize, usize, &[usize]); 22] = [
        ("ring", 6, 0, &[1, 5]),
        ("ring", 2, 0, &[1]),
        ("directed-ring", 6, 5, &[0]),
        ("path", 6, 0, &[1]),
        ("path", 6, 3, &[2, 4]),
        ("grid", 12, 0, &[1, 4]),
        ("grid", 12, 5, &[1, 4, 6, 9]),
        ("grid", 7, 3, &[2, 4]),
        ("torus", 12, 0, &[1, 3, 4, 8]),
        ("torus", 9, 4, &[1, 3, 5, 7]),
        ("star", 5, 0, &[1, 2, 3, 4]),
        ("star", 5, 3, &[0]),
        ("full", 4, 2, &[0, 1, 3]),
        ("hypercube", 8, 5, &[1, 4, 7]),
        ("one-peer-hypercube", 8, 5, &[4]),
        ("static-exponential", 10, 8, &[0, 2, 6, 9]),
        ("one-peer-exponential", 10, 9, &[0]),
        ("k-peer-exponential", 9, 8, &[0, 1]),
        ("broadcast-hub", 4, 0, &[1, 2, 3]),
        ("broadcast-hub", 4, 2, &[0]),
        ("reset-chain", 5, 0, &[1]),
        ("reset-chain", 5, 3, &[0, 4]),
    ];
    for (kind, nodes, node, want) in table {
        let topology = gossip::make(kind, &Params::new()).unwrap();
        assert_eq!(
            topology.out_neighbours(node, &TopologyContext { nodes, round: 0, seed: 0 }),
            want,
            "{kind}"
        );
    }
}

#[test]
fn undirected_means_that_each_edge_has_its_reverse() {
    each(|topology, view| {
        let graph = topology.graph(view);
        let edges = graph.iter().enumerate().flat_map(|(node, to)| to.iter().map(move |to| (node, *to)));
        for (node, to) in edges.filter(|_| !topology.directed()) {
            assert!(graph[to].contains(&node), "{topology:?} {view:?}: {node} → {to}");
        }
    });
}

#[test]
fn the_schedule_repeats_after_its_period() {
    each(|topology, view| {
        let Some(period) = topology.period(view.nodes) else { return };
        assert!(period > 0);
        let later = TopologyContext { round: view.round + 5 * period, ..*view };
        assert_eq!(topology.graph(view), topology.graph(&later));
        assert_eq!(topology.given(view), topology.given(&later));
    });
}

#[test]
fn every_node_can_reach_every_other_node() {
    each(|topology, view| {
        if view.round > 0 || view.nodes == 0 {
            return;
        }
        // With one random pair per round, reaching every node takes about n log n rounds.
        let rounds = topology.period(view.nodes).unwrap_or(30) * view.nodes as u64;
        let mut knows = vec![false; view.nodes];
        knows[view.nodes / 2] = true;
        for round in 0..rounds {
            let graph = topology.graph(&TopologyContext { round, ..*view });
            let before = knows.clone();
            for to in graph.iter().zip(before).filter(|(_, knows)| *knows).flat_map(|(to, _)| to) {
                knows[*to] = true;
            }
            if knows.iter().all(|knows| *knows) {
                return;
            }
        }
        panic!("{topology:?} {view:?}: {knows:?}");
    });
}

#[test]
fn mixing_conserves_mass_and_symmetric_mixing_conserves_the_mean() {
    each(|topology, view| {
        let mixing = MixingMatrix::new(topology, weights(topology), view).unwrap();
        assert!(mixing.column_sums().iter().all(|sum| *sum == 1.0), "{topology:?} {view:?}");
        if !topology.directed() {
            assert!(mixing.symmetric(), "{topology:?} {view:?}");
            assert!(mixing.row_sums().iter().all(|sum| *sum == 1.0), "{topology:?} {view:?}");
        }
        for node in (0..view.nodes).take(if view.round == 0 { 3 } else { 0 }) {
            let own = shares(topology, weights(topology), node, view).unwrap();
            assert_eq!(own, mixing.column(node), "{topology:?} {view:?} {node}");
            assert!(own.iter().all(|share| share.weight > 0.0 && share.weight <= 1.0), "{own:?}");
            assert!(own.iter().any(|share| share.to == node), "a node keeps a part, or all may be periodic");
        }
    });
}

#[test]
fn metropolis_weights_are_refused_for_directed_graphs() {
    each(|topology, view| {
        let got = MixingMatrix::new(topology, WeightScheme::Metropolis, view);
        let expected = MixingError::Directed { topology: topology.name() };
        assert_eq!(got.err(), topology.directed().then_some(expected));
    });
}
