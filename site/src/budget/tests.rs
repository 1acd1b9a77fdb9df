//! Tests budget reservation for whole runs, using real ledger files.

use super::*;
use privacy::{Adjacency, Mechanism, NoiseMultiplier, PrivacyEvent, Probability, Sampling, budget::round_up};
use spec::plan::{RunPlan, Target};
use std::{num::NonZeroU64, path::Path};

const DELTA: f64 = 1e-5;
/// With this multiplier, 4 rounds of 5 steps at a rate of 0.1 cost ε = 2.000 by dp-accounting's PLD accountant.
const NOISE: f64 = 1.36213;

fn open(folder: &Path, epsilon: f64) -> PrivacyBudgets {
    let text =
        format!("name = 'w'\nbudgets.ward = {{ epsilon = {epsilon:?}, delta = 1e-5 }}\n[policy.model.ward]");
    let config = Config { state_dir: folder.to_owned(), ..toml::from_str(&text).unwrap() };
    PrivacyBudgets::open(&config).unwrap()
}

fn cost(run: &str, rounds: u64, noise: f64) -> RunCost {
    let event = PrivacyEvent {
        mechanism: Mechanism::Gaussian { noise_multiplier: NoiseMultiplier::new(noise).unwrap() },
        sampling: Sampling::Poisson { rate: Probability::new(0.1).unwrap() },
        count: NonZeroU64::new(5).unwrap(),
    };
    let round = PrivacyCharge {
        dataset: "ward".into(),
        run: run.into(),
        round: 1,
        unit: PrivacyUnit::Record,
        adjacency: Adjacency::ZeroOut,
        event,
        gates: Vec::new(),
    };
    RunCost { round, rounds, is_custom: true }
}

/// Charges these rounds of a run and returns the ledger's ε.
fn train(budgets: &mut PrivacyBudgets, cost: &RunCost, rounds: std::ops::RangeInclusive<u64>) -> f64 {
    let pay = |round| {
        let cost = RunCost { round: PrivacyCharge { round, ..cost.round.clone() }, ..cost.clone() };
        budgets.reserve(&cost, 0).unwrap();
        budgets.admit_round(&cost.round).unwrap();
        budgets.charge(&cost, &format!("digest-{round}"), DELTA, 0).unwrap()
    };
    rounds.map(pay).fold(0.0, f64::max)
}

fn refusal(budgets: &mut PrivacyBudgets, cost: &RunCost, now: u64) -> String {
    budgets.reserve(cost, now).unwrap_err().to_string()
}

#[test]
fn a_run_within_the_budget_finishes_across_restarts() {
    for budget in [3.0, 2.01] {
        let folder = tempfile::tempdir().unwrap();
        let run = cost("r-1", 4, NOISE);
        train(&mut open(folder.path(), budget), &run, 1..=2);
        let spent = train(&mut open(folder.path(), budget), &run, 3..=4);
        assert!((spent - 2.0).abs() < 1e-3, "{spent}");
    }
}

#[test]
fn a_run_beyond_the_budget_spends_nothing_and_the_refusal_gives_the_ledgers_amount() {
    let folder = tempfile::tempdir().unwrap();
    let mut budgets = open(folder.path(), 3.0);
    let text = refusal(&mut budgets, &cost("r-1", 40, NOISE), 0);
    assert!(text.contains("holds ε = 0 at") && text.contains("above the budget of 3"), "{text}");
    assert!(budgets.ledgers.journal("ward").is_none());
    train(&mut budgets, &cost("r-2", 4, NOISE), 1..=4);
    let spent = round_up(budgets.spent("ward", DELTA).0);
    let text = refusal(&mut budgets, &cost("r-3", 40, NOISE), 0);
    assert!(text.contains(&format!("holds ε = {spent} at δ = 1e-5")), "{text}");
    // The number of rounds that the refusal suggests is admitted, and one more is not.
    let fit: u64 = text.split("; ").last().unwrap().split(' ').next().unwrap().parse().unwrap();
    assert!(budgets.reserve(&cost("r-4", fit + 1, NOISE), 0).is_err());
    assert!(train(&mut budgets, &cost("r-5", fit, NOISE), 1..=fit) <= 3.0);
}

#[test]
fn an_active_run_keeps_its_reservation_until_it_ends_or_expires() {
    let folder = tempfile::tempdir().unwrap();
    train(&mut open(folder.path(), 3.0), &cost("r-1", 6, NOISE), 1..=1);
    let mut budgets = open(folder.path(), 3.0);
    let second = cost("r-2", 4, NOISE);
    assert!(refusal(&mut budgets, &second, 60).contains("reserved for r-1"));
    open(folder.path(), 3.0).reserve(&second, RESERVATION_SECONDS).unwrap();
    budgets.release("r-1").unwrap();
    budgets.reserve(&second, 60).unwrap();
}

#[test]
fn after_a_run_that_needed_the_tightest_accountant_no_other_mechanism_is_admitted() {
    let folder = tempfile::tempdir().unwrap();
    let mut budgets = open(folder.path(), 2.01);
    train(&mut budgets, &cost("r-1", 4, NOISE), 1..=1);
    budgets.release("r-1").unwrap();
    assert!(refusal(&mut budgets, &cost("r-2", 1, 9.0), 0).contains("same noise multiplier"));
    budgets.reserve(&cost("r-3", 3, NOISE), 0).unwrap();
    // The owner can raise the budget.
    open(folder.path(), 8.0).reserve(&cost("r-2", 1, 9.0), 0).unwrap();
}

#[test]
fn amounts_spent_under_a_name_that_a_run_chose_are_kept() {
    let folder = tempfile::tempdir().unwrap();
    let mut earlier = PrivacyLedgers::open(folder.path()).unwrap();
    for round in 1..=4 {
        let payment = PrivacyCharge { dataset: "chosen".into(), round, ..cost("old-1", 4, NOISE).round };
        earlier.charge(&payment, "digest").unwrap();
    }
    for _ in 0..2 {
        let text = refusal(&mut open(folder.path(), 2.5), &cost("r-2", 4, NOISE), 0);
        assert!(text.contains("`ward` holds ε = 2."), "{text}");
    }
    let mut ledgers = PrivacyLedgers::open(folder.path()).unwrap();
    assert_eq!(["chosen", "ward"].map(|name| ledgers.journal(name).unwrap().rounds("old-1")), [4, 4]);
    ledgers.reset("ward", "new records").unwrap();
    let spent = train(&mut open(folder.path(), 2.5), &cost("r-2", 4, NOISE), 1..=4);
    assert!(spent < 2.01, "{spent}");
}

#[test]
fn interleaved_runs_cost_the_same_as_consecutive_ones_and_a_retry_costs_more() {
    let runs = [cost("r-2", 4, 2.0), cost("r-1", 4, 2.0)];
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [mut consecutive, mut interleaved] = folders.each_ref().map(|folder| open(folder.path(), 3.0));
    for run in &runs {
        train(&mut consecutive, run, 1..=4);
    }
    for round in 1..=4 {
        for run in &runs {
            train(&mut interleaved, run, round..=round);
        }
    }
    let mut spent = interleaved.spent("ward", 0.1);
    assert_eq!(spent, consecutive.spent("ward", DELTA));
    let refused = (0..100).find(|retry| {
        let is_refused = interleaved.record(&runs[0], &format!("retry-{retry}"), 0).is_err();
        let before = std::mem::replace(&mut spent, interleaved.spent("ward", DELTA));
        assert_eq!(spent > before, !is_refused);
        is_refused
    });
    assert!(refused > Some(0) && spent.0 <= 3.0, "{refused:?} {spent:?}");
}

fn table_config(folder: &Path, keys: &str) -> Config {
    let text = format!(
        "name='w'\nbudgets.ward={{epsilon=3,delta=1e-5}}\n[data.ward]\nkind='table'\npath='w.csv'\n{keys}"
    );
    Config { state_dir: folder.to_owned(), ..toml::from_str(&text).unwrap() }
}

#[test]
fn charges_per_row_and_per_person_are_never_added_up() {
    let folder = tempfile::tempdir().unwrap();
    let with = |keys: &str| PrivacyBudgets::open(&table_config(folder.path(), keys)).unwrap();
    let run = |name: &str| RunCost { is_custom: false, ..cost(name, 2, 4.0) };
    let ledgers = || PrivacyLedgers::open(folder.path()).unwrap();
    let shown = || ledgers().status(ledgers().journal("ward").unwrap()).unwrap().person;
    train(&mut with(""), &run("r-1"), 1..=1);
    for name in ["r-1", "r-2"] {
        let text = refusal(&mut with("person='id'"), &run(name), 0);
        assert!(text.contains("charges per row") && text.contains("ledger reset ward"), "{text}");
    }
    assert_eq!(shown(), None);

    ledgers().reset("ward", "count patients").unwrap();
    for name in ["r-2", "r-3"] {
        train(&mut with("person='id'"), &run(name), 1..=2);
    }
    assert_eq!(shown().as_deref(), Some("id"));
    for keys in ["", "person='visit'"] {
        assert!(refusal(&mut with(keys), &run("r-4"), 0).contains("changed or removed"));
    }
    assert!(refusal(&mut with("person='id'"), &cost("r-4", 1, 4.0), 0).contains("custom model"));
    ledgers().charge(&run("by-another-program").round, "digest").unwrap();
    assert_eq!(shown(), None);
}

#[test]
fn a_preview_writes_nothing_and_predicts_the_charge_and_the_refusal() {
    let training = "rounds=2\nlocal.steps=3\nprivacy.unit='record'\nprivacy.adjacency='zero_out'\n\
        privacy.mechanism='dp_sgd'\nprivacy.clip_norm=1\nprivacy.sampling={kind='poisson',rate=0.5}\n";
    let peers = "mode='decentralised'\nalgorithm.kind='dfedavg'\ntopology={kind='ring',nodes=3}";
    for keys in [
        format!("{training}model.kind='linear'"),
        format!("{training}model={{kind='external',name='net'}}"),
        format!("{training}model.kind='linear'\n{peers}"),
        "analysis.kind='describe'\ndata.schema={version=1,kind='table',columns=[{name='x',kind='yes-no'}]}"
            .to_owned(),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let config = table_config(folder.path(), "");
        let text = format!("name='r'\ndata.name='ward'\nprivacy.run_epsilon=1.7\nprivacy.delta=1e-3\n{keys}");
        let spec = RunSpec::from_toml(&text).unwrap();
        assert_eq!(RunSpec::from_json(&spec.to_job_json()).unwrap().privacy, spec.privacy);
        let first: BudgetPreview = preview(&config, "r-1", &spec).unwrap().unwrap();
        assert_eq!((first.spent, first.delta, first.budget, &first.refusal), (0.0, DELTA, Some(3.0), &None));
        assert!(first.run_epsilon > 2.2 && folder.path().read_dir().unwrap().next().is_none(), "{first:?}");

        let run = RunPlan::from_validated(spec.clone(), Target::for_mode(spec.mode)).unwrap();
        let plan = PrivacyPlan::from_plan(&run, 100).unwrap().unwrap();
        let cost = |run| RunCost::new(&config, run, 0, &spec, &plan);
        let mut budgets = PrivacyBudgets::open(&config).unwrap();
        train(&mut budgets, &cost("r-1"), 1..=spec.rounds);
        let second = preview(&config, "r-2", &spec).unwrap().unwrap();
        assert_eq!([second.spent, budgets.spent("ward", 1e-3).0], [first.total_after; 2]);
        assert_eq!(second.refusal, Some(refusal(&mut budgets, &cost("r-2"), 0)));
        assert_eq!(preview(&config, "r-3", &RunSpec { privacy: None, ..spec }).unwrap(), None);
    }
}
