//! Tests that custom graphs connect the peers that they name, and gain no edge when the membership changes.

use crate::support::{Net, config};
use gossip::{
    machine::{Membership, PeerMachineConfig, RoundBarrier, check_member},
    report::MixingMode,
    topology::peer_id,
};
use serde_json::{Value, json};

/// Peers in the order of their ids.
const NAMES: [&str; 4] = ["p1", "p3", "p2", "p4"];

fn graph(keys: Value, mode: MixingMode) -> PeerMachineConfig {
    config("edges", keys, mode, RoundBarrier::Synchronous)
}

fn network(config: PeerMachineConfig) -> Net {
    let sites: Vec<_> = NAMES.map(peer_id).into_iter().zip([10.0, 30.0, 20.0, 40.0]).collect();
    Net::mean_test(config, &sites, 600, 1)
}

/// The star around `p2`, with names and with numbers.
fn stars() -> [Value; 2] {
    [json!([["p2", "p1"], ["p2", "p3"], ["p2", "p4"]]), json!([[2, 0], [2, 1], [2, 3]])]
}

#[test]
fn recovery_adds_no_edge_to_a_star() {
    let [p1, p3, hub, p4] = NAMES.map(peer_id);
    for (mode, weights) in [(MixingMode::Push, "degree"), (MixingMode::Symmetric, "sinkhorn")] {
        for edges in stars() {
            let mut net =
                network(graph(json!({"edges": edges, "directed": false, "weights": weights}), mode));
            net.run_until(200);
            net.leave(p4);
            net.run_until(400);
            net.agree();
            assert!(mode == MixingMode::Symmetric || net.total() == 4.0);
            net.crash(p1);
            net.agree();
            net.run_until(600);
            net.crash(p3);
            net.resume(p3);
            net.join(p1);
            assert!((net.finish()[0] - 20.0).abs() < 0.1 && net.distance(&[20.0; 3]) < 3.0);
            assert!(net.edges.iter().all(|(from, to)| *from == hub || *to == hub), "{edges}");
            let node = &net.peers[&p3].node;
            assert!(node.may_send(hub, p4) && !node.may_send(p3, p4) && !node.may_send(hub, peer_id("p5")));
            assert_eq!(node.graph_problem(), None);
        }
    }
}

#[test]
fn a_graph_that_splits_is_reported_and_not_reconnected() {
    let [p1, p3, p2, p4] = NAMES.map(peer_id);
    let ring = json!({"edges": [["p1", "p2"], ["p2", "p3"], ["p3", "p4"], ["p4", "p1"]]});
    let mut net = network(graph(ring, MixingMode::Push));
    net.run_until(200);
    net.crash(p4);
    net.agree();
    let problem = net.peers[&p1].node.graph_problem().unwrap();
    assert!(problem.contains("[p1], [p2], [p3]; bring back p4"), "{problem}");
    // Its only receiver is gone, so it cannot hand anything over.
    net.leave(p3);
    net.run_until(600);
    assert!(net.peers[&p3].left);
    net.agree();
    net.join(p3);
    net.join(p4);
    assert!((net.finish()[0] - 25.0).abs() < 0.5);
    assert_eq!(net.edges, [(p1, p2), (p2, p3), (p3, p4), (p4, p1)].into());
    assert_eq!(net.peers[&p1].node.graph_problem(), None);
}

#[test]
fn a_peer_outside_the_graph_is_refused() {
    let messages = [("names p1, p3, p2, p4", "unlisted peer"), ("numbers the 4 peers", "not enforced")];
    for (edges, (reason, warning)) in stars().into_iter().zip(messages) {
        let config = graph(json!({"edges": edges, "directed": false}), MixingMode::Push);
        let topology = config.topology.as_ref();
        let mut net = network(config.clone());
        let members = net.up().next().unwrap().membership();
        assert_eq!(check_member(topology, members, "p4"), Ok(()));
        let refusal = check_member(topology, members, "p5").unwrap_err().to_string();
        assert!(refusal.contains("`p5`") && refusal.contains(reason), "{refusal}");
        assert_eq!(check_member(topology, &Membership::default(), "p5").is_err(), topology.names().is_some());
        // The members warn about a peer that joins without this check.
        net.tasks.insert(5, (vec![1.0; 3], vec![0.0; 3]));
        net.join(5);
        net.agree();
        assert!(net.up().all(|node| node.graph_problem().unwrap().contains(warning)));
    }
}
