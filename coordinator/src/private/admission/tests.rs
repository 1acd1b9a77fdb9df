//! Tests of admission with an empty ledger, a used ledger, and other active runs.

use super::*;
use spec::RunSpec;

const LENGTH: usize = 4;

fn aggregator(section: &str) -> PrivateAggregator {
    let text = format!(
        "name='r'\nrounds=10\n[model]\nkind='flat'\nparameters={LENGTH}\n[data]\nname='d'\n\
         [cohort]\npopulation=100\n[privacy]\nunit='client'\nadjacency='zero_out'\nclip_norm=1.0\ndelta=1e-5\n\
         mechanism='central_gaussian'\nsampling={{kind='poisson',rate=0.1}}\n{section}\n"
    );
    let spec = RunSpec::from_toml(&text).unwrap();
    let algorithm = spec.algorithm.make().unwrap();
    PrivateAggregator::from_spec(&spec, algorithm.as_ref(), LENGTH).unwrap().unwrap()
}

fn empty(aggregator: &PrivateAggregator) -> PrivacyJournal {
    PrivacyJournal::open("d", aggregator.spec().unit(), aggregator.spec().adjacency())
}

fn pay(
    journal: &mut PrivacyJournal,
    run: &str,
    aggregator: &PrivateAggregator,
    rounds: std::ops::RangeInclusive<u64>,
) {
    for round in rounds {
        journal.release(run, round, aggregator.plan().each_round.clone().unwrap()).unwrap();
    }
}

#[test]
fn a_run_over_budget_is_refused_with_what_would_fit() {
    let aggregator = aggregator("epsilon=2.0");
    let mut journal = empty(&aggregator);
    aggregator.admit(&journal, 10, &[]).unwrap();
    pay(&mut journal, "other-1", &aggregator, 1..=4);
    let error = aggregator.admit(&journal, 10, &[]).unwrap_err().to_string();
    assert!(error.contains("above the budget of 2") && error.contains("at most 6 rounds fit"), "{error}");
    assert!(!error.contains("active runs"), "{error}");
    aggregator.admit(&journal, 6, &[]).unwrap();
    assert!(aggregator.hides_cohort());
}

#[test]
fn the_remaining_releases_of_active_runs_are_reserved() {
    let aggregator = aggregator("epsilon=2.0");
    let mut journal = empty(&aggregator);
    let active = [ActiveRun { run: "a-1", aggregator: &aggregator, rounds: 7 }];
    // The spent and reserved rounds add up to the same total before and after some rounds are charged.
    for paid in [0, 3] {
        pay(&mut journal, "a-1", &aggregator, 1..=paid);
        let error = aggregator.admit(&journal, 10, &active).unwrap_err().to_string();
        let rest = format!("active runs: `a-1` ({} rounds)", 7 - paid);
        assert!(error.contains("at most 3 rounds fit") && error.contains(&rest), "{paid}: {error}");
        aggregator.admit(&journal, 3, &active).unwrap();
    }
    // An ended run reserves nothing beyond what it has released.
    aggregator.admit(&journal, 7, &[]).unwrap();
    assert!(aggregator.admit(&journal, 8, &[]).is_err());
    pay(&mut journal, "a-1", &aggregator, 4..=7);
    assert!(!aggregator.admit(&journal, 4, &active).unwrap_err().to_string().contains("active runs"));
}

#[test]
fn a_run_cannot_use_budget_reserved_for_another() {
    let (strict, generous, open) =
        (aggregator("epsilon=2.0"), aggregator("epsilon=8.0"), aggregator("noise_multiplier=1.0"));
    let journal = empty(&strict);
    let active = [ActiveRun { run: "strict-1", aggregator: &strict, rounds: 10 }];
    for aggregator in [&generous, &open] {
        let error = aggregator.admit(&journal, 5, &active).unwrap_err().to_string();
        assert!(
            error.contains("the budget of run `strict-1`") && error.contains("above the budget of 2"),
            "{error}"
        );
        assert!(error.contains("not even one round fits"), "{error}");
        aggregator.admit(&journal, 10, &[]).unwrap();
    }
    // A run without a budget still counts against the budgets of other runs.
    let active = [ActiveRun { run: "open-1", aggregator: &open, rounds: 10 }];
    assert!(strict.admit(&journal, 10, &active).unwrap_err().to_string().contains("`open-1` (10 rounds)"));
}
