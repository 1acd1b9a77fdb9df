//! The two steps of a masked evaluation, with sites that are late, leave or restart.

use super::*;
use algorithms::evaluation::{HeldOutPeople, Metrics};
use proto::score_sums::{PooledSums, SiteSums, SumReport};
use spec::RunSpec;

const DEADLINE: Event = Event::Timer(MachineTimer::Evaluation { round: 0 });

/// Starts an evaluation of the sites `a` to `d`, each step of which may take a second.
fn start() -> Scenario {
    let run = "name='r'\nrounds=1\nmodel.kind='linear'\ndata.name='d'\nsecure={}\ncohort.min_workers=4\n\
               evaluation={only=true,federated=true,deadline_s=1}";
    let spec = RunSpec::from_toml(run).unwrap();
    let mut scenario = Scenario::new(MachineSettings::from(&spec));
    scenario.machine = scenario.machine.with_score_sums(&spec, None).unwrap();
    scenario.join(0, &["a", "b", "c", "d"]);
    scenario.at(0, Event::Committed { round: 0, digest: DIGEST });
    scenario
}

/// Lets sites answer the current step.
fn answer(scenario: &mut Scenario, now: Millis, sites: &str) {
    let sums = SiteSums::from_totals(Metrics::default(), (10, 5, 2.0), None);
    let report = match scenario.machine.sum_plan() {
        Some(plan) => SumReport::Vector(sums.vector(plan).unwrap(), false),
        None => SumReport::Offer(sums.offer(DIGEST)),
    };
    for site in sites.split(' ') {
        scenario.machine.handle_sum_report(site, 0, report.clone(), now);
    }
}

fn rows(scenario: &Scenario) -> Option<u64> {
    scenario.machine.evaluation_summary(0).unwrap().figures.get("loss").map(|figure| figure.coverage.rows)
}

#[test]
fn a_site_that_is_late_with_its_offer_is_left_out() {
    let mut scenario = start();
    answer(&mut scenario, 1, "a b c");
    scenario.at(1_000, DEADLINE);
    answer(&mut scenario, 1_001, "d a a b c");
    assert_eq!(rows(&scenario), Some(30));
}

#[test]
fn a_restarted_site_offers_again_and_the_second_step_has_its_own_deadline() {
    let mut scenario = start();
    answer(&mut scenario, 1, "a");
    scenario.at(2, Event::Left { worker: "a".into() });
    assert!(scenario.join(3, &["a"]).contains(&Action::Evaluate { worker: "a".into(), round: 0 }));
    answer(&mut scenario, 999, "b c d a");
    scenario.at(1_000, DEADLINE);
    answer(&mut scenario, 1_001, "a b c d");
    assert_eq!(rows(&scenario), Some(40));
}

#[test]
fn a_sum_is_never_repeated_without_one_of_its_sites() {
    let mut scenario = start();
    answer(&mut scenario, 1, "a b c d");
    answer(&mut scenario, 2, "a b c");
    scenario.at(3, Event::Left { worker: "d".into() });
    let actions = scenario.at(1_001, DEADLINE);
    assert!(!actions.iter().any(|action| matches!(action, Action::Evaluate { .. })));
    assert_eq!(rows(&scenario), None);
}

#[test]
fn both_steps_wait_for_a_site_that_reconnects() {
    let mut scenario = start();
    let asks_a = Action::Evaluate { worker: "a".into(), round: 0 };
    answer(&mut scenario, 1, "a");
    scenario.at(2, Event::Left { worker: "a".into() });
    answer(&mut scenario, 3, "b c d");
    assert!(scenario.machine.sum_plan().is_none() && scenario.join(4, &["a"]).contains(&asks_a));
    answer(&mut scenario, 5, "a");
    scenario.at(6, Event::Left { worker: "a".into() });
    answer(&mut scenario, 7, "b c d");
    assert!(scenario.join(8, &["a"]).contains(&asks_a));
    answer(&mut scenario, 9, "a");
    assert_eq!(rows(&scenario), Some(40));
}

/// Lets sites with three records each, whose minimum applies to the total, answer the current step.
fn answer_pooled(scenario: &mut Scenario, now: Millis, sites: &str, minimum: u64) {
    let sums = SiteSums::from_totals(Metrics::default(), (3, 2, 2.0), None);
    let pooled = PooledSums::new(sums, HeldOutPeople::new(3, Vec::new()), Some(minimum));
    let mut offer = SiteSums::from_totals(Metrics::default(), (0, 0, 0.0), None).offer(DIGEST);
    offer.pooled = pooled.offer();
    let report = match scenario.machine.sum_plan() {
        Some(plan) => SumReport::Vector(pooled.vector(plan).unwrap(), false),
        None => SumReport::Offer(offer),
    };
    for site in sites.split(' ') {
        scenario.machine.handle_sum_report(site, 0, report.clone(), now);
    }
}

#[test]
fn a_minimum_applies_to_the_total_after_a_sum_of_counts() {
    for (minimum, steps, expected) in [(12, 3, Some(12)), (13, 2, None)] {
        let mut scenario = start();
        (1..=steps).for_each(|now| answer_pooled(&mut scenario, now, "a b c d", minimum));
        assert_eq!(rows(&scenario), expected);
    }
}

#[test]
fn a_site_refuses_a_lower_minimum_and_totals_that_lack_it() {
    let mut scenario = start();
    (1..=2).for_each(|now| answer_pooled(&mut scenario, now, "a b c d", 5));
    let plan = scenario.machine.sum_plan().unwrap();
    let vector = |rows, minimum| {
        let sums = SiteSums::from_totals(Metrics::default(), (rows, 2, 2.0), None);
        PooledSums::new(sums, HeldOutPeople::new(rows, Vec::new()), Some(minimum)).vector(plan).is_some()
    };
    assert_eq!([vector(3, 5), vector(3, 6), vector(13, 5)], [true, false, false]);
}

#[test]
fn with_an_older_site_every_site_applies_its_own_minimum() {
    let mut scenario = start();
    answer_pooled(&mut scenario, 1, "d", 5);
    (2..=3).for_each(|now| answer(&mut scenario, now, "a b c"));
    assert_eq!(rows(&scenario), Some(30));
}
