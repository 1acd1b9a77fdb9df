//! Tests the standing budget against dp-accounting and against the other accountants.

use super::*;
use crate::{
    Adjacency, NoiseMultiplier, Positive, Probability, Sampling,
    accountants::{calibrate, report},
};

const DELTA: f64 = 1e-5;

fn budget(epsilon: f64) -> PrivacyBudget {
    PrivacyBudget::new(epsilon, DELTA).unwrap()
}

fn empty() -> PrivacyLedger {
    PrivacyLedger::new(PrivacyUnit::Record, Adjacency::ZeroOut)
}

fn steps(noise: f64, rate: f64, count: u64) -> PrivacyEvent {
    PrivacyEvent {
        mechanism: Mechanism::Gaussian { noise_multiplier: NoiseMultiplier::new(noise).unwrap() },
        sampling: Sampling::Poisson { rate: Probability::new(rate).unwrap() },
        count: NonZeroU64::new(count).unwrap(),
    }
}

fn calibrated(epsilon: f64, rate: f64, count: u64) -> PrivacyEvent {
    let ledger = |z: NoiseMultiplier| Ok(single_event(&empty(), &steps(z.get(), rate, count)).unwrap());
    steps(calibrate::noise(budget(epsilon), None, ledger).unwrap().get(), rate, count)
}

fn after(runs: &[&PrivacyEvent]) -> BudgetAccount {
    let mut account = BudgetAccount::new(Some(budget(3.0)), &empty(), BudgetState::default());
    for run in runs {
        account.add((*run).clone()).unwrap();
    }
    account
}

/// The expected shares were solved with SciPy from the profiles of dp-accounting's PLD accountant.
#[test]
fn shares_lie_just_above_those_from_dp_accounting() {
    for (run, expected) in [
        (steps(0.851_903, 0.01, 500), 0.5075),
        (steps(1.36213, 0.1, 20), 0.5049),
        (steps(0.58, 0.001, 100), 0.2295),
        (steps(0.45, 0.0001, 100), 0.1585),
        (steps(4.0, 0.25, 20), 0.1889),
        (steps(1.0, 0.01, 1), 0.026),
    ] {
        let share = GaussianFilter::new(budget(3.0)).share(&single_event(&empty(), &run).unwrap());
        assert!((expected..1.01 * expected).contains(&share), "{run:?}: {share}");
    }
}

#[test]
fn a_summary_and_dp_sgd_cost_the_same_in_either_order() {
    let (summary, training) = (steps(7.032, 1.0, 1), steps(0.851_903, 0.01, 500));
    for runs in [[&summary, &training], [&training, &summary]] {
        let charged = after(&runs).charged().unwrap();
        assert!((2.101..2.11).contains(&charged), "{charged}");
    }
}

#[test]
fn one_run_may_take_the_whole_budget_and_three_a_third_each() {
    for (rate, count) in [(1.0, 1), (0.25, 20), (0.01, 500), (0.001, 100), (0.001, 100_000)] {
        assert!(after(&[&calibrated(3.0, rate, count)]).fits(), "{rate}");
        assert!(!after(&[&calibrated(3.01, rate, count)]).fits(), "{rate}");
        assert!(after(&[&calibrated(1.0, rate, count); 3]).fits(), "{rate}");
    }
}

#[test]
fn the_charge_is_never_below_the_cost_of_the_same_fixed_schedule() {
    let runs = [steps(20.0, 1.0, 3), steps(1.2, 0.01, 50), steps(9.0, 0.5, 4)];
    for adjacency in [Adjacency::ZeroOut, Adjacency::ReplaceOne] {
        let ledger = PrivacyLedger::new(PrivacyUnit::Record, adjacency);
        let mut account = BudgetAccount::new(Some(budget(2.0)), &ledger, BudgetState::default());
        for run in runs.iter().cycle().take(24) {
            account.add(run.clone()).unwrap();
            let (charged, fixed) =
                (account.charged().unwrap(), report::epsilon(account.ledger(), DELTA, 1).epsilon);
            assert!((fixed..1.4 * fixed).contains(&charged), "{charged} {fixed}");
        }
        assert!(!account.fits());
    }
}

#[test]
fn stopping_early_refunds_only_gaussian_noise_without_sampling() {
    for (round, is_refunded) in [(steps(8.0, 1.0, 1), true), (steps(2.0, 0.1, 5), false)] {
        let planned = after(&[&round.repeated(4).unwrap()]);
        let ledger = single_event(&empty(), &round).unwrap();
        let mut stopped = BudgetAccount::new(planned.budget, &ledger, planned.state.clone());
        assert_eq!(stopped.charged() < planned.charged(), is_refunded);
        stopped.add(round.repeated(3).unwrap()).unwrap();
        assert_eq!(stopped.charged(), planned.charged(), "a later run uses the steps that were paid for");
        stopped.add(round).unwrap();
        assert!(stopped.charged() > planned.charged(), "a repeated round is charged again");
    }
}

#[test]
fn the_suggested_epsilon_fits_and_a_tenth_more_does_not() {
    let first = steps(1.36213, 0.1, 20);
    for (rate, count) in [(1.0, 1), (0.05, 100)] {
        let text = after(&[&first]).refusal(&calibrated(3.0, rate, count), 1, "test").unwrap();
        let epsilon: f64 =
            text.split("run_epsilon = ").nth(1).unwrap().split('`').next().unwrap().parse().unwrap();
        assert!(after(&[&first, &calibrated(epsilon, rate, count)]).fits(), "{text}");
        assert!(!after(&[&first, &calibrated(1.1 * epsilon, rate, count)]).fits(), "{text}");
    }
}

#[test]
fn noise_shares_are_charged_under_either_filter() {
    let [variance, l1, l2] = [4e6, 1e3, 1e2].map(|value| Positive::new(value).unwrap());
    let shares = PrivacyEvent {
        mechanism: Mechanism::Skellam { variance, l1, l2 },
        sampling: Sampling::Everyone,
        count: NonZeroU64::new(24).unwrap(),
    };
    let ledger = PrivacyLedger::new(PrivacyUnit::Client, Adjacency::ZeroOut);
    for (first, rule) in [(shares.clone(), "renyi_filter"), (steps(3.8, 1.0, 1), "gaussian_filter")] {
        let mut account = BudgetAccount::new(Some(budget(3.0)), &ledger, BudgetState::default());
        for run in [first, shares.clone(), shares.clone()] {
            account.add(run).unwrap();
        }
        let status = account.status().unwrap();
        assert!(account.fits() && status.rule == rule, "{status:?}");
        assert!(status.charged.unwrap() >= report::epsilon(account.ledger(), DELTA, 1).epsilon);
        assert!(account.refusal(&shares, 9, "test").unwrap().contains("run_epsilon = "));
    }
}

#[test]
fn a_ledger_without_schedules_keeps_its_renyi_filter() {
    let stored = r#"{"rule":{"gate":{"budget":{"epsilon":3.0,"delta":1e-5},
        "rule":{"kind":"filter","measure":{"kind":"renyi","order":8.0}}},"only":null}}"#;
    let state: BudgetState = serde_json::from_str(stored).unwrap();
    let ledger = single_event(&empty(), &steps(4.0, 1.0, 1)).unwrap();
    let mut account = BudgetAccount::new(Some(budget(3.0)), &ledger, state.clone());
    // 8/(2·4²) + ln(7/8) − ln(8δ)/7
    assert!((account.charged().unwrap() - 1.464_11).abs() < 1e-5);
    account.add(steps(9.0, 0.1, 1)).unwrap();
    assert_eq!(account.state, state);
    assert_eq!(BudgetAccount::new(Some(budget(5.0)), &ledger, state).status().unwrap().rule, "renyi_filter");
}

#[test]
fn extreme_budgets_give_an_answer() {
    for (epsilon, delta, fits) in
        [(3.0, 0.0, false), (1e-6, 1e-5, false), (1e4, 0.5, true), (8.0, 1e-30, true)]
    {
        let budget = PrivacyBudget::new(epsilon, delta).ok();
        let account = BudgetAccount::new(budget, &empty(), BudgetState::default());
        assert_eq!(account.refusal(&steps(4.0, 0.25, 5), 2, "test").is_none(), fits, "{budget:?}");
    }
}
