//! Without a timeout, rounds and evaluations wait for every site that reports progress.

use super::*;

const SILENCE: Millis = 10_000;
const DEADLINE: Event = Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 });

/// Opens a round that only `c` has not answered.
fn waiting_for_c(min_updates: usize) -> Scenario {
    let (silence_ms, evaluation_silence_ms) = (Some(SILENCE), Some(SILENCE));
    let settings =
        MachineSettings { silence_ms, evaluation_silence_ms, min_updates, federated_every: 1, ..rules() };
    let mut scenario = Scenario::new(settings);
    scenario.join(0, &["a", "b", "c"]);
    for worker in ["a", "b"] {
        scenario.update(1, worker, 0);
    }
    scenario
}

/// Lets `c` work for two minutes from `start`, while `timer` keeps firing.
fn work(scenario: &mut Scenario, start: Millis, timer: &Event) -> Millis {
    for step in 1..=24 {
        scenario.at(start + step * 5_000, Event::Progress { worker: "c".into(), round: 0, mark: (2, step) });
        scenario.at(start + step * 5_000, timer.clone());
    }
    let (minutes, awaited) = stalls::long_wait(&scenario.machine).unwrap();
    assert_eq!((minutes, awaited.collect::<Vec<_>>()), (2, vec![&"c".to_owned()]));
    start + 120_000
}

#[test]
fn a_working_site_is_in_the_round_and_in_its_evaluation() {
    let mut scenario = waiting_for_c(2);
    let now = work(&mut scenario, 0, &DEADLINE);
    assert_eq!(scenario.update(now, "c", 0), UploadDecision::Accept);
    assert_eq!(scenario.commits()[0].1, ["a", "b", "c"]);

    scenario.at(now, Event::Committed { round: 0, digest: DIGEST });
    for worker in ["a", "b"] {
        let report = PredictionTotals { predictions: 10, correct: 5, loss_sum: 2.0 }.into();
        scenario.at(now, Event::Evaluated { worker: worker.into(), round: 0, report });
    }
    let timer = Event::Timer(MachineTimer::Evaluation { round: 0 });
    let now = work(&mut scenario, now, &timer);
    assert!(scenario.machine.evaluation_summary(0).is_none());
    scenario.at(now + SILENCE, timer);
    assert_eq!(scenario.machine.evaluation_summary(0).unwrap().unscored.listed.len(), 1);
}

#[test]
fn a_silent_site_is_cancelled_only_if_the_round_can_close_without_it() {
    for (min_updates, closes) in [(2, true), (3, false)] {
        let mut scenario = waiting_for_c(min_updates);
        let now = work(&mut scenario, 0, &DEADLINE);
        let actions = scenario.at(now + SILENCE, DEADLINE);
        assert_eq!(actions.iter().any(|action| matches!(action, Action::Abandon { .. })), closes);
        assert_eq!(scenario.commits().len(), usize::from(closes));
    }
}
