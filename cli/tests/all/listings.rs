//! Tests paged listings with real processes.

use crate::fleet::{ProcessFleet, wait_until};

#[test]
#[ignore = "slow: starts four processes"]
fn listings_are_paged_and_errors_name_few_runs() {
    let mut fleet = ProcessFleet::new(true);
    fleet.start();
    wait_until("the workers", || (0..3).all(|index| fleet.is_connected(index)).then_some(()));
    let call = |line: &str| fleet.run_json(&line.split(' ').collect::<Vec<_>>());
    let column = |line: &str, key: &str| -> Vec<String> {
        call(line).unwrap().iter().map(|row| row[key].as_str().unwrap().to_owned()).collect()
    };
    let file = fleet.path("run.toml");
    std::fs::write(
        &file,
        "name='a'\nrounds=1\nmodel={kind='flat',parameters=4}\ndata.name='digits'\ncohort.min_workers=9",
    )
    .unwrap();
    let ids: Vec<_> = (0..22).flat_map(|_| column(&format!("run submit {}", file.display()), "id")).collect();
    assert_eq!(column("run list", "id"), ids);
    assert_eq!(column("run list --reverse --limit 2", "id"), ["a-22", "a-21"]);
    for unknown in ["run show a", "run show b"] {
        let error = call(unknown).unwrap_err();
        assert!(error.contains("a-22") && error.contains("and 2 older ones"), "{error}");
    }
    call("run cancel a-8").unwrap();
    call("run delete a-8").unwrap();
    assert_eq!(column("run list --after a-8 --limit 2", "id"), ["a-9", "a-10"]);
    assert!(call("run list --after a").unwrap_err().contains("expected a run id"));
    assert_eq!(column("worker list --after worker-1 --limit 1", "name"), ["worker-2"]);
    let last = &call("identity list --reverse --limit 1").unwrap()[0];
    let line = format!("identity list --reverse --limit 1 --after worker-3/worker/{}", last["serial"]);
    assert_eq!(column(&line, "name"), ["worker-2"]);
    assert_eq!(column("identity list --after worker-2", "name"), ["worker-3"]);
    assert_eq!(column("identity list --after worker-2 --reverse --limit 1", "name"), ["worker-1"]);
    let before = column("identity list", "serial");
    assert_eq!(before, column("identity list --limit 99", "serial"));
    for _ in 0..2 {
        call("identity renew").unwrap();
    }
    assert_eq!(column("identity list", "serial").len(), before.len() + 2);
}
