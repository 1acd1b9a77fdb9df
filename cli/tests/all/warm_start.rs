//! Tests the commands that start a run from a weights file or from another run, and that extend a finished
//! run.

use crate::fleet::ProcessFleet;
use serde_json::Value;

fn id(answer: &[Value]) -> String {
    answer[0]["id"].as_str().unwrap().to_owned()
}

#[test]
fn a_run_starts_from_a_file_or_another_run_and_can_be_extended() {
    let mut fleet = ProcessFleet::new(true);
    fleet.start();
    let first = fleet.submit(2, 20);
    fleet.events(&first);
    let (spec, file) = (fleet.path("run.toml"), fleet.path("first.safetensors"));
    let (spec, file) = (spec.to_str().unwrap(), file.to_str().unwrap());
    fleet.run_json(&["run", "export", &first, "--to", file]).unwrap();
    let of_file = id(&fleet.run_json(&["run", "submit", spec, "--weights", file]).unwrap());
    fleet.events(&of_file);
    let of_run = id(&fleet.run_json(&["run", "submit", spec, "--from", &first]).unwrap());
    fleet.events(&of_run);
    assert_eq!(fleet.digests(&of_file), fleet.digests(&of_run), "both begin with the same model");
    assert_ne!(fleet.digests(&of_file), fleet.digests(&first), "and not with that of the seed");

    let extended = fleet.run_json(&["run", "extend", &first, "--rounds", "2"]).unwrap();
    assert_eq!(extended[0]["rounds"], 4);
    let ends = fleet.events(&first).iter().filter(|event| event["event"] == "finished").count();
    assert_eq!((ends, fleet.metrics(&first).len()), (2, 4), "watching goes on over the first end");

    for (arguments, want) in [
        (["--weights", spec], "it is not a safetensors file"),
        (["--weights", "none"], "cannot read none"),
        (["--from", "none-9"], "no run `none-9`; known: "),
    ] {
        let error = fleet.run_json(&[&["run", "submit", spec], &arguments[..]].concat()).unwrap_err();
        assert!(error.contains(want), "{error}");
    }
}
