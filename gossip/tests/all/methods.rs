//! Tests momentum, gradient tracking, compressed gossip and RelaySum on the simulated network. Peers must
//! match the all-node reference under loss, duplication, reordering and restarts, and must survive membership
//! changes.

use crate::support::{CALM, Faults, Net, config};
use gossip::{
    MixingSchedule, Params,
    machine::{MixingMethod, PeerMachineConfig, RoundBarrier, RoundPhase},
    report::MixingMode,
    rule::{LocalStepConfig, LocalTask, NodeVectors, RoundInput, choose},
};
use serde_json::{Value, json};

/// Exposes the network's quadratic objectives to a reference algorithm.
struct Quadratics<'a>(&'a Net);

impl LocalTask for Quadratics<'_> {
    fn train(
        &mut self,
        at: (usize, u64),
        start: &[f64],
        _: &LocalStepConfig,
        shift: Option<&[f64]>,
    ) -> Vec<f64> {
        let mut y = start.to_vec();
        for _ in 0..self.0.steps {
            let slope = self.gradient(at, &y);
            for k in 0..y.len() {
                y[k] -= self.0.eta * (slope[k] + shift.map_or(0.0, |shift| shift[k]));
            }
        }
        y
    }

    fn gradient(&mut self, at: (usize, u64), point: &[f64]) -> Vec<f64> {
        let (a, c) = &self.0.tasks[&(at.0 as u64)];
        (0..3).map(|k| a[k] * (point[k] - c[k])).collect()
    }

    fn compress(&mut self, _: (usize, u64), vector: &[f64]) -> Vec<f64> {
        (self.0.compress)(vector)
    }

    fn step(&self, _: u64) -> f64 {
        self.0.eta
    }
}

/// Keeps only the coordinate with the largest magnitude.
fn top_1(v: &[f64]) -> Vec<f64> {
    let top = (0..v.len()).max_by(|a, b| v[*a].abs().total_cmp(&v[*b].abs())).unwrap();
    (0..v.len()).map(|k| if k == top { v[k] } else { 0.0 }).collect()
}

fn grid(v: &[f64]) -> Vec<f64> {
    v.iter().map(|v| 0.05 * (v / 0.05 + 0.5).floor()).collect()
}

const ROUNDS: usize = 30;

/// Returns all nodes' models at the start of each round. With `kills`, nodes are periodically crashed and
/// restored from their stored state.
fn on_the_wire(net: &mut Net, nodes: usize, kills: bool) -> Vec<NodeVectors> {
    let mut models = vec![vec![Vec::new(); nodes]; ROUNDS + 1];
    let (mut at, mut down) = (40, None);
    while models.iter().flatten().any(Vec::is_empty) {
        assert!(net.now < 1_000_000, "stuck");
        let training = net.up().filter(|node| node.phase() == RoundPhase::Training);
        for node in training.filter(|node| node.round() <= ROUNDS as u64) {
            let place = &mut models[node.round() as usize][node.me().id as usize];
            if place.is_empty() {
                *place = node.model().unwrap().to_vec();
            }
        }
        net.step();
        if kills && net.now > at {
            at = net.now + 25;
            if let Some(id) = down.take() {
                net.resume(id);
            } else {
                let id = (at / 25) % nodes as u64;
                net.crash(id);
                down = Some(id);
            }
        }
    }
    models
}

/// Builds a registered algorithm twice: as a network of peers and as the all-node reference.
fn both(
    name: &str,
    keys: Value,
    mut config: PeerMachineConfig,
    nodes: usize,
) -> (Net, gossip::rule::ConfiguredAlgorithm, MixingSchedule) {
    let chosen = choose(name, &serde_json::from_value::<Params>(keys).unwrap()).unwrap();
    config.method = chosen.rule.method();
    assert_eq!(chosen.row.mode, config.mode);
    let schedule = MixingSchedule::new(config.topology.clone(), nodes, config.seed).unwrap();
    (Net::new(config, nodes as u64, 7), chosen, schedule)
}

fn symmetric(kind: &str, keys: Value) -> PeerMachineConfig {
    config(kind, keys, MixingMode::Symmetric, RoundBarrier::Synchronous)
}

fn push(kind: &str, keys: Value) -> PeerMachineConfig {
    // Disable the starvation guard, which the reference algorithm does not have.
    PeerMachineConfig { w_min: 0.0, ..config(kind, keys, MixingMode::Push, RoundBarrier::Synchronous) }
}

#[test]
fn peers_follow_the_rules_on_a_bad_network() {
    let tree = json!({"edges": [[0, 1], [1, 2], [1, 3], [3, 4]], "directed": false});
    let lopsided = json!({"edges": [[0, 1], [0, 2], [1, 2], [2, 3], [3, 0]]});
    for (name, keys, config, nodes, compress) in [
        ("qg-dsgdm", json!({"theta": 0.7}), symmetric("ring", json!({})), 6, grid as fn(&[f64]) -> Vec<f64>),
        ("qg-dsgdm", json!({}), symmetric("base-graph", json!({})), 6, grid),
        ("gradient-tracking", json!({}), symmetric("ring", json!({})), 6, grid),
        ("gradient-tracking", json!({}), symmetric("base-graph", json!({})), 5, grid),
        ("push-diging", json!({}), push("static-exponential", json!({})), 6, grid),
        ("push-diging", json!({}), push("edges", lopsided.clone()), 4, grid),
        ("choco-sgd", json!({"gamma": 0.3}), symmetric("ring", json!({})), 6, top_1),
        ("choco-sgd", json!({"gamma": 0.3}), symmetric("star", json!({})), 5, top_1),
        ("qdfedavgm", json!({}), symmetric("torus", json!({})), 9, grid),
        ("relaysgd", json!({}), symmetric("path", json!({})), 6, grid),
        ("relaysgd", json!({}), symmetric("star", json!({})), 5, grid),
        ("relaysgd", json!({}), symmetric("edges", tree), 5, grid),
    ] {
        for faults in [CALM, Faults { loss: 0.3, duplicate: 0.3, delay: 40 }] {
            let (mut net, mut chosen, schedule) = both(name, keys.clone(), config.clone(), nodes);
            (net.faults, net.compress) = (faults, compress);
            if name == "qdfedavgm" {
                net.steps = 3;
            }
            // Redo the first training, which started before these settings were applied.
            net.begin_again();
            let got = on_the_wire(&mut net, nodes, faults.loss > 0.0);
            chosen.rule.begin(vec![vec![0.0; 3]; nodes]);
            for (number, got) in (0..).zip(&got[1..]) {
                let mut task = Quadratics(&net);
                chosen.rule.round(RoundInput { number, schedule: &schedule, task: &mut task }).unwrap();
                for (got, want) in got.concat().iter().zip(chosen.rule.models().concat()) {
                    assert!((got - want).abs() < 1e-9, "{name}, round {number}: {got} instead of {want}");
                }
            }
        }
    }
}

/// Returns the final distance from the global optimum. One node crashes and is evicted, one crashes and
/// rejoins, one joins and one leaves, and then many rounds run without faults.
fn after_changes(config: PeerMachineConfig, steps: u64, rounds: u64) -> (f64, Net) {
    after_changes_in(Net::new(config, 7, 11), steps, rounds)
}

fn after_changes_in(mut net: Net, steps: u64, rounds: u64) -> (f64, Net) {
    (net.eta, net.steps) = (0.02, steps);
    net.faults = Faults { loss: 0.1, duplicate: 0.1, delay: 10 };
    net.begin_again();
    net.run_until(600);
    net.crash(5);
    net.run_until(700);
    net.evict(5, 0);
    net.run_until(1_000);
    net.crash(2);
    net.run_until(1_050);
    net.evict(2, 1);
    net.run_until(1_200);
    net.join(2);
    net.run_until(1_500);
    net.join(9);
    net.run_until(2_000);
    net.leave(3);
    while !net.peers[&3].left {
        net.step();
    }
    net.evict(3, 4);
    net.agree();
    net.faults = CALM;
    let round = net.lowest_round() + rounds;
    assert!(net.run_to_round(round));
    (net.distance(&net.optimum()), net)
}

#[test]
#[ignore = "slow: long computation"]
fn tracking_finds_the_optimum_of_the_remaining_nodes() {
    for (mode, kind, barrier) in [
        (MixingMode::Symmetric, "ring", RoundBarrier::Synchronous),
        (MixingMode::Symmetric, "ring", RoundBarrier::Asynchronous),
        (MixingMode::Push, "static-exponential", RoundBarrier::Synchronous),
        (MixingMode::Push, "one-peer-exponential", RoundBarrier::Synchronous),
        (MixingMode::Push, "static-exponential", RoundBarrier::Bounded { rounds: 1 }),
    ] {
        for steps in [1, 3] {
            let tracking = PeerMachineConfig {
                method: MixingMethod::Tracking,
                ..config(kind, json!({}), mode, barrier)
            };
            let (off, net) = after_changes(tracking.clone(), steps, 2_000);
            let (plain, _) =
                after_changes(PeerMachineConfig { method: MixingMethod::Average, ..tracking }, steps, 2_000);
            assert!(off < 1e-7 && plain > 1e-3, "{kind}, {barrier:?}, {steps} steps: {off}, without {plain}");
            // Σ y = Σ g was checked after every event, including under loss and after membership changes.
            assert!(net.tracked > 2_000, "{kind}, {barrier:?}: {}", net.tracked);
            // As a control, the check fails if one node is left out.
            let all: Vec<_> = net.up().collect();
            let missing = Net::tracked_gap(&all[1..]);
            assert!(missing.is_none_or(|(error, size)| error > 1e-3 * size), "{missing:?}");
        }
    }
}

#[test]
fn custom_tracking_matches_the_built_in_rule_on_the_remaining_nodes() {
    let (mut net, mut chosen, schedule) =
        both("gradient-tracking", json!({}), symmetric("ring", json!({})), 6);
    let rule: Vec<NodeVectors> = (0..ROUNDS as u64)
        .map(|number| {
            if number == 0 {
                chosen.rule.begin(vec![vec![0.0; 3]; 6]);
            }
            let mut task = Quadratics(&net);
            chosen.rule.round(RoundInput { number, schedule: &schedule, task: &mut task }).unwrap();
            chosen.rule.models()
        })
        .collect();
    net = Net::with_own_tracking(symmetric("ring", json!({})), 6, 7);
    net.faults = Faults { loss: 0.3, duplicate: 0.3, delay: 40 };
    let got = on_the_wire(&mut net, 6, true);
    for (got, want) in got[1..].concat().concat().iter().zip(rule.concat().concat()) {
        assert!((got - want).abs() < 1e-9, "{got} instead of {want}");
    }
    for barrier in [RoundBarrier::Synchronous, RoundBarrier::Asynchronous] {
        let ring = config("ring", json!({}), MixingMode::Symmetric, barrier);
        let (off, _) = after_changes_in(Net::with_own_tracking(ring, 7, 11), 1, 2_000);
        assert!(off < 1e-7, "{barrier:?}: {off}");
    }
}

#[test]
fn compressed_and_relayed_runs_survive_changes_of_the_membership() {
    let run = |method, kind: &str, rounds| {
        after_changes(PeerMachineConfig { method, ..symmetric(kind, json!({})) }, 1, rounds).0
    };
    let plain = run(MixingMethod::Average, "ring", 1_000);
    let compressed = run(MixingMethod::Compressed { gamma: 1.0 }, "ring", 1_000);
    assert!((compressed - plain).abs() < 0.05, "without loss in the compressor: {compressed} {plain}");
    let relayed = run(MixingMethod::Relay, "path", 1_000);
    assert!(relayed < 0.3, "{relayed}");
}

#[test]
fn differences_that_a_deadline_cut_off_are_not_missing() {
    for (kind, compress) in [("ring", top_1 as fn(&[f64]) -> Vec<f64>), ("star", grid)] {
        let mut config = symmetric(kind, json!({}));
        (config.method, config.deadline_ms) = (MixingMethod::Compressed { gamma: 0.2 }, Some(25));
        let mut net = Net::new(config, 8, 2);
        (net.eta, net.compress) = (0.0, compress);
        net.faults = Faults { loss: 0.3, duplicate: 0.2, delay: 15 };
        net.begin_again();
        let moved: Vec<f64> = (0..8).map(|id| f64::from(id * id)).collect();
        net.set_models(&moved);
        assert!(net.run_to_round(300));
        net.faults = CALM;
        let round = net.lowest_round() + 600;
        assert!(net.run_to_round(round));
        // Nodes may be a round apart, but the models have stopped changing.
        let sum = net.up().map(|node| node.model().unwrap()[0]).sum::<f64>();
        assert!((sum - 140.0).abs() < 1e-6, "{kind}: {sum}");
        let off = net.distance(&[17.5, 0.0, 0.0]);
        assert!(off < if kind == "ring" { 1e-6 } else { 0.3 }, "{kind}: {off}");
    }
}

#[test]
fn a_method_without_its_mode_is_refused() {
    use gossip::machine::{Member, Membership, PeerMachine};
    let members = Membership::new((0..4).map(|id| Member { id, incarnation: 0 }));
    for method in
        [MixingMethod::Relay, MixingMethod::Compressed { gamma: 1.0 }, MixingMethod::Momentum { theta: 0.5 }]
    {
        let config = PeerMachineConfig { method, ..push("static-exponential", json!({})) };
        let refused = PeerMachine::begin(config, members.live()[0], members.clone(), 0, vec![0.0]);
        assert!(refused.unwrap_err().to_string().contains("symmetric mode"));
    }
}
