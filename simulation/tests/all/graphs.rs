//! Tests decentralised simulation: determinism across threads and interruptions, every algorithm, and exact
//! averaging on suitable graphs.

use data::{DataSource, Dataset, Split};
use simulation::{
    peers::{PeerRoundMetrics, PeerSimulationEvent, PeerSimulationOutcome, run},
    training::{SimulationError, SimulationSetup, StopSignal},
};
use spec::RunSpec;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    time::Duration,
};

fn data() -> (Dataset, Dataset) {
    let source = DataSource::Digits { train: 160, test: 40, seed: 0 };
    let load = |split| source.load(split, 0).expect("digits are drawn");
    (load(Split::Train), load(Split::Test))
}

fn spec(algorithm: &str, topology: &str) -> RunSpec {
    let text = format!(
        "name='p'\nmode='decentralised'\nrounds=5\nseed=3\n[model]\nkind='mlp'\nhidden=[8]\n[data]\nname='digits'\n\
         partition={{kind='dirichlet',alpha=0.5}}\n[evaluation]\nevery=2\n[local]\nsteps=2\nbatch=10\nlr=0.05\n\
         [topology]\nnodes=8\n{topology}\n[algorithm]\nkind={algorithm}\n"
    );
    RunSpec::from_toml(&text).expect("a run file")
}

fn setup(spec: RunSpec, folder: &Path) -> SimulationSetup {
    let (train, test) = data();
    SimulationSetup {
        clients: spec.topology.as_ref().expect("peers").nodes,
        spec,
        train,
        test: Some(test),
        threads: 1,
        folder: folder.to_owned(),
        placement: engine::cuda::Placement::default(),
        checkpoint: Duration::from_hours(1),
        memory: 0,
        reproducible_noise: false,
        stop: StopSignal::default(),
        own: None,
        answers: None,
    }
}

fn go(change: impl FnOnce(&mut SimulationSetup), spec: RunSpec) -> PeerSimulationOutcome {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut setup = setup(spec, folder.path());
    change(&mut setup);
    let outcome = run(&setup, &mut |_| ()).expect("it comes to its end");
    let entries = std::fs::read_dir(folder.path()).expect("the folder is there").flatten();
    let left: Vec<_> = entries.map(|entry| entry.file_name()).collect();
    assert_eq!(left, ["metrics.jsonl"], "nothing in the making is left");
    outcome
}

/// Covers synchronous push-sum and pairwise mixing, repeated mixing, extra algorithm state, and overlapping
/// and unsynchronised rounds.
const CASES: [(&str, &str); 9] = [
    ("'sgp'", "kind='one-peer-exponential'"),
    ("'dpsgd'", "kind='ring'"),
    ("'dfedsam-mgs'", "kind='ring'"),
    ("'gradient-tracking'", "kind='ring'"),
    ("'choco-sgd'\ncompressor={kind='top-k',ratio=0.2}", "kind='ring'"),
    ("'relaysgd'", "kind='path'"),
    ("'dfedinit'", "kind='hypercube'"),
    ("'osgp'", "kind='static-exponential'"),
    ("'sgp'", "kind='random-k-out'\nbarrier='asynchronous'"),
];

/// Runs a simulation and kills it after `notices` notifications.
fn dies_after(setup: &SimulationSetup, notices: usize) -> Option<PeerSimulationOutcome> {
    let mut left = notices;
    let mut watch = |_: PeerSimulationEvent<'_>| {
        assert!(left > 0, "killed, as planned");
        left -= 1;
    };
    catch_unwind(AssertUnwindSafe(|| run(setup, &mut watch).expect("it comes to its end"))).ok()
}

#[test]
#[ignore = "slow: long computation"]
fn threads_and_interruptions_change_nothing() {
    for (algorithm, topology) in CASES {
        let spec = || spec(algorithm, topology);
        let one = go(|_| (), spec());
        assert_eq!((one.lines.len(), one.peers.len()), (5, 8), "{algorithm}");
        assert_eq!(one, go(|setup| setup.threads = 3, spec()), "{algorithm}: threads");
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut setup = setup(spec(), folder.path());
        (setup.checkpoint, setup.threads) = (Duration::ZERO, 2);
        let mut deaths = 0;
        let outcome = loop {
            match dies_after(&setup, 3) {
                Some(outcome) => break outcome,
                None => deaths += 1,
            }
            assert!(deaths < 9, "{algorithm}: it goes on");
        };
        assert!(deaths > 1, "{algorithm}");
        assert_eq!(outcome, one, "{algorithm}: interruptions");
        let text = std::fs::read_to_string(folder.path().join("metrics.jsonl")).expect("its lines");
        let lines: Vec<PeerRoundMetrics> =
            text.lines().map(|line| serde_json::from_str(line).expect("a line")).collect();
        assert_eq!(lines, one.lines, "{algorithm}");
    }
}

#[test]
fn a_stopped_simulation_resumes() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut setup = setup(spec("'sgp'", "kind='one-peer-exponential'"), folder.path());
    let stop = StopSignal::default();
    setup.stop = stop.clone();
    let mut seen = 0;
    let stopped = run(&setup, &mut |notice| {
        seen += usize::from(matches!(notice, PeerSimulationEvent::Round(_)));
        if seen == 2 {
            stop.request();
        }
    });
    assert!(matches!(stopped, Err(SimulationError::Stopped { rounds: 2 })), "{stopped:?}");
    setup.stop = StopSignal::default();
    let mut rounds = None;
    let outcome = run(&setup, &mut |notice| {
        if let PeerSimulationEvent::Started { rounds: before } = notice {
            rounds = Some(before);
        }
    });
    assert_eq!(rounds, Some(2));
    assert_eq!(outcome.expect("it ends"), go(|_| (), setup.spec.clone()));
}

#[test]
fn every_algorithm_conserves_mass_and_learns() {
    for row in gossip::rules::RULES {
        let topology = match row.name {
            "relaysgd" => "kind='path'",
            _ if row.mode == gossip::report::MixingMode::Push => "kind='directed-ring'",
            _ => "kind='ring'",
        };
        let mut spec = spec(&format!("'{}'", row.name), topology);
        if spec.peer_outer_optimizer().is_some() {
            // AdamW needs a smaller rate than SGD.
            spec.local.lr = 0.0005;
        }
        let outcome = go(|setup| setup.threads = 2, spec);
        let last = &outcome.lines[4];
        assert!((last.mass - 8.0).abs() < 1e-6, "{}: {}", row.name, last.mass);
        let learnt = last.consensus_loss < outcome.lines[1].consensus_loss;
        assert!(learnt, "{}: {:?}", row.name, outcome.lines);
        assert!(last.metrics.bytes_up > 0 && last.metrics.eval_accuracy.is_some(), "{}", row.name);
        let evaluated: Vec<bool> =
            outcome.lines.iter().map(|line| line.consensus_accuracy.is_some()).collect();
        assert_eq!(evaluated, [false, true, false, true, true], "{}", row.name);
    }
}

#[test]
fn exact_graphs_reach_consensus_and_a_ring_does_not() {
    let distance = |algorithm: &str, topology: &str| {
        let outcome =
            go(|_| (), RunSpec { rounds: 6, ..spec(algorithm, &format!("{topology}\nweighting='peers'")) });
        let line = outcome.lines.last().expect("six rounds").clone();
        (line.consensus_distance.expect("a small model"), line.consensus_predicted)
    };
    let full = distance("'dpsgd'", "kind='full'").0;
    let ring = distance("'dpsgd'", "kind='ring'").0;
    // Three mixing steps along the dimensions of an 8-node hypercube give the exact mean.
    let cube = distance("'dfedsam-mgs'\nrho=0.0\nrepeats=3", "kind='one-peer-hypercube'").0;
    assert!(full < 1e-9 && cube < 1e-9, "{full} {cube}");
    assert!(ring > 1e-4 && ring > 1e4 * full, "{ring}");
    let (measured, predicted) = distance("'sgp'", "kind='one-peer-exponential'");
    let predicted = predicted.expect("even matrices that repeat");
    assert!(predicted > measured / 20.0 && predicted < measured * 20.0, "{measured} {predicted}");
}

#[test]
fn traffic_matches_the_expected_byte_counts() {
    let sent = |algorithm: &str, topology: &str| {
        let outcome = go(|_| (), spec(algorithm, topology));
        (outcome.lines[1].metrics.bytes_up, outcome.parameters as u64)
    };
    let (bytes, d) = sent("'sgp'", "kind='one-peer-exponential'");
    assert_eq!(bytes, 8 * (4 * d + 8));
    let (bytes, d) = sent("'dpsgd'", "kind='ring'");
    assert_eq!(bytes, 8 * 2 * 4 * d);
}

#[test]
fn unsupported_peer_simulations_are_rejected() {
    let refused = |change: &dyn Fn(&mut SimulationSetup)| {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut setup = setup(spec("'sgp'", "kind='ring'"), folder.path());
        change(&mut setup);
        run(&setup, &mut |_| ()).expect_err("it is refused").to_string()
    };
    assert!(refused(&|setup| setup.clients = 5).contains("the 8 of `topology.nodes`"));
    assert!(refused(&|setup| setup.spec.data.partition = None).contains("data.partition"));
}
