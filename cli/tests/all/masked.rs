//! Secure aggregation between real processes over TLS: the models are those of a run whose coordinator sees each update,
//! through `kill -9`, too.

use crate::fleet::{Fleet, WORKERS, draw_secret, until};
use std::time::Duration;

const SCAFFOLD: &str = "algorithm = { kind = \"scaffold\" }\n";

fn end(fleet: &Fleet, run: &str) -> String {
    fleet.events(run).last().unwrap()["event"].as_str().unwrap().to_owned()
}

#[test]
fn a_secure_run_has_the_models_of_one_that_is_not() {
    let mut fleet = Fleet::new(true);
    fleet.share_secret();
    fleet.start();
    // Means by examples and of all alike, two folds of one vector, scalars in the upload, a stateful rule.
    for kind in ["fedavg", "scaffold", "fednova", "feddyn"] {
        let algorithm = format!("algorithm = {{ kind = \"{kind}\" }}\n");
        let plain = fleet.submit_with(3, 30, &algorithm);
        assert_eq!(end(&fleet, &plain), "finished");
        let secure = fleet.submit_with(3, 30, &format!("{algorithm}[secure]\n"));
        assert_eq!(end(&fleet, &secure), "finished", "{kind}");
        assert_eq!(fleet.results(&secure), fleet.results(&plain), "{kind}");
        let losses = |run: &str| -> Vec<f64> {
            fleet.metrics(run).iter().map(|line| line["train_loss"].as_f64().unwrap()).collect()
        };
        for (masked, seen) in losses(&secure).into_iter().zip(losses(&plain)) {
            assert!((masked - seen).abs() < 1e-5, "{kind}: a mean loss of {masked}, expected {seen}");
        }
        let applied = fleet.events(&secure).into_iter().filter(|event| event["event"] == "update_applied");
        assert!(applied.into_iter().all(|event| event["examples"] == 1 && event["train_loss"].is_null()));
    }
}

#[test]
fn a_secure_run_survives_kills_and_has_the_same_models() {
    const ROUNDS: u64 = 8;
    let mut fleet = Fleet::new(true);
    fleet.share_secret();
    fleet.start();
    let plain = fleet.submit_with(ROUNDS, 400, SCAFFOLD);
    assert_eq!(end(&fleet, &plain), "finished");
    let secure = fleet.submit_with(ROUNDS, 400, &format!("{SCAFFOLD}[secure]\n"));
    for victim in [WORKERS, 0, WORKERS, 1, 2, WORKERS] {
        let rounds = || {
            let shown = fleet.ask(&["run", "show", &secure]).ok()?;
            Some(shown[0]["metrics"].as_array()?.len())
        };
        let before = until("the run's metrics", rounds);
        until("another round", || rounds().filter(|now| *now > before || *now as u64 == ROUNDS));
        // In the middle of a round, wherever that is.
        std::thread::sleep(Duration::from_millis(37 * victim as u64));
        if victim == WORKERS {
            fleet.kill_coordinator();
            fleet.start_coordinator();
        } else {
            fleet.kill_worker(victim);
            fleet.start_worker(victim);
        }
    }
    assert_eq!(end(&fleet, &secure), "finished");
    assert_eq!(fleet.results(&secure), fleet.results(&plain));
}

#[test]
fn a_worker_with_another_secret_is_named() {
    let mut fleet = Fleet::new(true);
    fleet.share_secret();
    fleet.tell_secret(2, &draw_secret());
    fleet.start();
    let run = fleet.submit_with(3, 5, &format!("{SCAFFOLD}[secure]\n"));
    let why = until("a reason", || {
        let shown = fleet.ask(&["run", "show", &run]).ok()?;
        shown[0]["reason"].as_str().filter(|reason| reason.contains("masks differently")).map(str::to_owned)
    });
    assert!(why.contains("`worker-3`") && why.contains("`secure.secret` is not the same"), "{why}");
}
