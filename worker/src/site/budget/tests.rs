//! Tests budget reservation for whole runs, using real ledger files.

use super::*;
use privacy::{Adjacency, Mechanism, NoiseMultiplier, PrivacyUnit, Probability, Sampling};
use std::path::Path;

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
    assert!(text.contains("holds ε = 0.000000") && text.contains("above the budget of 3"), "{text}");
    assert!(budgets.ledgers.journal("ward").is_none());
    let spent = train(&mut budgets, &cost("r-2", 4, NOISE), 1..=4);
    let text = refusal(&mut budgets, &cost("r-3", 40, NOISE), 0);
    assert!(text.contains(&format!("holds ε = {spent:.6} at δ = 1e-5")), "{text}");
    // The number of rounds that the refusal suggests is admitted, and one more is not.
    let fit: u64 = text.split("; ").last().unwrap().split(' ').next().unwrap().parse().unwrap();
    assert!(budgets.reserve(&cost("r-4", fit + 1, NOISE), 0).is_err());
    assert!(train(&mut budgets, &cost("r-5", fit, NOISE), 1..=fit) <= 3.0);
}

#[test]
fn a_run_under_way_keeps_its_room_until_it_ends_or_lapses() {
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
        assert!(text.contains("`ward` holds ε = 2.00") || text.contains("`ward` holds ε = 1.99"), "{text}");
    }
    let mut ledgers = PrivacyLedgers::open(folder.path()).unwrap();
    assert_eq!(["chosen", "ward"].map(|name| ledgers.journal(name).unwrap().rounds("old-1")), [4, 4]);
    ledgers.reset("ward", "new records").unwrap();
    let spent = train(&mut open(folder.path(), 2.5), &cost("r-2", 4, NOISE), 1..=4);
    assert!(spent < 2.01, "{spent}");
}
