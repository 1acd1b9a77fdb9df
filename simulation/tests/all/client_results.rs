//! Tests per-client evaluation of the final model: fine-tuning, unseen clients and client names from the data
//! set.

use data::{DataSource, Dataset, Split};
use simulation::training::{
    FinalClientMetrics, SimulationError, SimulationOutcome, SimulationSetup, StopSignal, run,
};
use spec::RunSpec;
use std::time::Duration;

const CLIENTS: usize = 10;

fn spec(rest: &str) -> RunSpec {
    let text = format!(
        "name='s'\nrounds=6\nseed=3\n[model]\nkind='linear'\n[local]\nbatch=10\nlr=0.05\n[data]\nname='digits'\n{rest}"
    );
    RunSpec::from_toml(&text).expect("a run file")
}

fn go(spec: RunSpec, train: Dataset, threads: usize) -> SimulationOutcome {
    attempt(spec, train, threads).expect("it comes to its end")
}

fn attempt(spec: RunSpec, train: Dataset, threads: usize) -> Result<SimulationOutcome, SimulationError> {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let test =
        DataSource::Digits { train: 600, test: 200, seed: 0 }.load(Split::Test, 0).expect("digits are drawn");
    let setup = SimulationSetup {
        spec,
        clients: CLIENTS,
        train,
        test: Some(test),
        threads,
        folder: folder.path().to_owned(),
        placement: engine::cuda::Placement::default(),
        checkpoint: Duration::from_hours(1),
        memory: 1 << 30,
        reproducible_noise: true,
        stop: StopSignal::default(),
        own: None,
        answers: None,
    };
    run(&setup, &mut |_| ())
}

fn digits() -> Dataset {
    DataSource::Digits { train: 600, test: 200, seed: 0 }.load(Split::Train, 0).expect("digits are drawn")
}

#[test]
fn unseen_clients_take_no_part_and_fine_tuning_helps_each_on_its_labels() {
    let keys = "partition={kind='pathological',classes=2}\n[evaluation]\ntuned=2\nheld_out_clients=0.2";
    let outcome = go(spec(keys), digits(), 1);
    let unseen = |client: &&FinalClientMetrics| client.is_unseen;
    assert_eq!((outcome.clients.len(), outcome.clients.iter().filter(unseen).count()), (CLIENTS, 2));
    assert_eq!(outcome.lines[0].metrics.participants, 8);
    let mean =
        |of: fn(&FinalClientMetrics) -> f64| outcome.clients.iter().map(of).sum::<f64>() / CLIENTS as f64;
    let (before, after) =
        (mean(|client| client.metrics["accuracy"]), mean(|client| client.tuned["accuracy"]));
    assert!(after > before + 0.1, "{before} {after}");
    assert_eq!(go(spec(keys), digits(), 3), outcome, "on any number of threads");
}

#[test]
fn a_round_that_needs_clients_who_never_take_part_is_refused() {
    let keys = "partition={kind='iid'}\n[evaluation]\nheld_out_clients=0.2\n[cohort]\nmin_updates=9";
    let error = attempt(spec(keys), digits(), 1).expect_err("8 clients take part").to_string();
    assert!(error.contains("cohort.min_updates") && error.contains("8 clients"), "{error}");
}

#[test]
fn a_partition_with_its_own_seed_ignores_the_run_seed() {
    let examples = |keys: &str| -> Vec<usize> {
        let text = format!("{keys}partition={{kind='quantity',alpha=0.5}}\n[evaluation]\ntuned=1");
        go(spec(&text), digits(), 1).clients.iter().map(|client| client.examples).collect()
    };
    let fixed = "partition_seed=3\n";
    assert_eq!(examples(fixed), examples(""), "the run's seed is 3");
    assert_ne!(examples("partition_seed=4\n"), examples(""));
}

#[test]
fn noise_on_the_inputs_makes_the_task_harder() {
    let accuracy = |keys: &str| {
        let outcome = go(spec(&format!("partition={{kind='iid'}}\n{keys}")), digits(), 1);
        outcome.evaluation.and_then(|found| found.accuracy).expect("it is evaluated")
    };
    let (clean, noisy) = (accuracy(""), accuracy("noise=2.0"));
    assert!(noisy < clean - 0.05, "{clean} {noisy}");
}

#[test]
fn each_client_is_evaluated_with_its_own_input_noise() {
    let clients = go(spec("partition={kind='iid'}\nnoise=2.0\n[evaluation]\ntuned=1"), digits(), 1).clients;
    let sum = |some: &[FinalClientMetrics]| some.iter().map(|client| client.metrics["accuracy"]).sum::<f64>();
    let (first, last) = (sum(&clients[..3]), sum(&clients[7..]));
    assert!(first > last, "the last have most: {first} {last}");
}
