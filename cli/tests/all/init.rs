//! Tests that the files from `starling init` work as they are written.

use crate::{
    fleet::ProcessFleet,
    tables::{german, pandas, patients, starling},
};
use serde_json::{Value, json};
use std::{fs, path::Path};

fn init(folder: &Path, arguments: &[&str]) -> Value {
    serde_json::from_str(&starling(folder, &[&["init"], arguments, &["--json"]].concat()).unwrap()).unwrap()
}

/// Runs the simulation that `init run` suggested, and returns its JSON. Its arguments must need no quotes.
fn simulate(folder: &Path, printed: &Value, more: &[&str]) -> Value {
    let words: Vec<&str> = printed["next"][0].as_str().unwrap().split(' ').skip(1).collect();
    let output = starling(folder, &[&words, more, &["--json", "--threads", "1"]].concat()).unwrap();
    serde_json::from_str(output.lines().last().unwrap()).unwrap()
}

#[test]
fn the_run_file_for_a_table_learns_and_holds_no_values() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::write(folder.join("ward.csv"), german(&patients(0, 150))).unwrap();
    let printed = init(folder, &["run", "ward.csv"]);
    assert_eq!(
        [&printed["task"], &printed["target"], &printed["identifiers"]],
        [&json!("classification"), &json!("Diagnosis"), &json!(["Patient"])]
    );
    assert_eq!(simulate(folder, &printed, &[])["accuracy"], 1.0);
    starling(folder, &["run", "check", "run.toml", "--data", "ward.csv", "--strict"]).unwrap();

    fs::write(folder.join("other.csv"), german(&patients(500, 40)).replace("benign", "harmless")).unwrap();
    init(folder, &["run", "other.csv", "--dataset", "ward", "--out", "other.toml"]);
    let [first, second] =
        ["run.toml", "other.toml"].map(|file| fs::read_to_string(folder.join(file)).unwrap());
    assert_eq!(first, second);

    let printed = init(folder, &["run", "ward.csv", "--target", "CRP", "--force"]);
    assert_eq!(printed["task"], "regression");
    simulate(folder, &printed, &["--set", "rounds=1", "--out", "regression"]);
}

#[test]
fn the_run_files_for_peers_pass_the_check() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::write(folder.join("curve.csv"), curve(150, |a, noise| a + noise)).unwrap();
    let peers = ["run", "curve.csv", "--target", "y", "--mode", "decentralised", "--sites", "3", "--force"];
    for more in [&[][..], &["--epsilon", "2"][..]] {
        init(folder, &[&peers[..], more].concat());
        starling(folder, &["run", "check", "run.toml"]).unwrap();
    }
}

/// Returns a table whose `y` is a function of the first of four inputs and of uniform noise.
fn curve(rows: usize, outcome: impl Fn(f64, f64) -> f64) -> String {
    let mut state = 1_u64;
    let mut uniform = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        f64::from((state >> 40) as u32) / f64::from(1 << 23) - 1.0
    };
    let lines = (0..rows).map(|_| {
        let [a, b, c, d, noise] = std::array::from_fn(|_| uniform());
        format!("{a:.4},{b:.4},{c:.4},{d:.4},{:.4}\n", outcome(a, noise))
    });
    std::iter::once("a,b,c,d,y\n".to_owned()).chain(lines).collect()
}

#[test]
fn the_default_network_stops_early_only_if_more_rounds_do_not_help() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let train = |name: &str, table: String| {
        let file = format!("{name}.csv");
        fs::write(folder.join(&file), table).unwrap();
        let printed = init(folder, &["run", &file, "--target", "y", "--force"]);
        let result = simulate(folder, &printed, &["--out", name]);
        (result["rounds"].as_u64().unwrap(), result["eval_metrics"]["r2"].as_f64().unwrap())
    };
    let (early, r2) = train("noisy", curve(700, |a, noise| a + noise));
    assert!(early < 300 && r2 > 0.3, "{early} rounds, R² {r2}");
    let (rounds, r2) = train("wavy", curve(700, |a, _| (8.0 * a).sin()));
    assert!(rounds > early && r2 > 0.9, "{rounds} rounds, R² {r2}");
}

#[test]
fn only_a_large_table_gets_deeper_trees() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    for (rows, is_deep) in [(2_000, false), (25_000, true)] {
        fs::write(folder.join("t.csv"), curve(rows, |a, noise| a + noise)).unwrap();
        init(folder, &["run", "t.csv", "--target", "y", "--model", "trees", "--force"]);
        assert_eq!(fs::read_to_string(folder.join("run.toml")).unwrap().contains("depth = 6"), is_deep);
    }
}

#[test]
fn the_suggested_site_command_keeps_the_reading_options() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("ward.csv"), german(&patients(0, 150))).unwrap();
    let printed =
        init(folder.path(), &["run", "ward.csv", "--read", "missing_values=999", "--read", "label=Sex"]);
    let command = printed["next"][1].as_str().unwrap();
    assert!(command.contains("missing_values=999") && !command.contains("label="), "{command}");
}

#[test]
fn the_run_files_for_images_and_text_pass_the_check() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::write(folder.join("book.txt"), "a few words, and a few more.\n".repeat(200)).unwrap();
    let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/data/tests/fixtures/cat-dog");
    for (data, task) in
        [("book.txt", "next-character prediction"), (images.to_str().unwrap(), "classification")]
    {
        assert_eq!(init(folder, &["run", data, "--force"])["task"], task);
        starling(folder, &["run", "check", "run.toml", "--data", data, "--strict"]).unwrap();
        init(folder, &["site", data, "--force", "--dataset", "a.b"]);
        starling(folder, &["data", "a.b", "--config", "worker.toml"]).unwrap();
    }
}

#[test]
fn mistakes_are_refused_and_no_file_changes() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let table = pandas(&patients(0, 60));
    for (file, text) in [("ward.csv", &*table), ("run.toml", "mine"), ("book.txt", "some words\n")] {
        fs::write(folder.join(file), text).unwrap();
    }
    for (line, expected) in [
        ("run ward.csv", "--force"),
        ("run ward.csv --out ./ward.csv --force", "is the data file"),
        ("run ward.csv --force --size 8", "only for images"),
        ("site none.csv", "none.csv"),
        ("site ward.csv --target diagnosys", "has no column `diagnosys`"),
        ("site ward.csv --target age --read label=sex", "give only one"),
        ("site ward.csv --coordinator ftp://a", "coordinator"),
        ("site book.txt --target a", "is not a table"),
        ("site book.txt --read exclude=a", "--read exclude"),
    ] {
        let arguments: Vec<&str> = ["init"].into_iter().chain(line.split(' ')).collect();
        let error = starling(folder, &arguments).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
    assert_eq!(fs::read_to_string(folder.join("run.toml")).unwrap(), "mine");
    assert_eq!(fs::read_to_string(folder.join("ward.csv")).unwrap(), table);
    assert!(!folder.join("worker.toml").exists());
}

#[test]
fn two_sites_with_odd_names_train_together() {
    let mut fleet = ProcessFleet::new(false);
    let folder = fleet.path("");
    let target = r"it's a\b.c";
    let tables = [german(&patients(0, 90)), pandas(&patients(90, 90))];
    for (index, table) in tables.into_iter().enumerate() {
        let (name, file) = (format!("worker-{}", index + 1), format!("Größe's #{index}.csv"));
        fs::write(folder.join(&file), table.replace("Diagnosis", target).replace("diagnosis", target))
            .unwrap();
        let shared = [&file, "--target", target, "--dataset", "ward", "--force"];
        let out = format!("{name}.toml");
        init(
            &folder,
            &[
                &["site"],
                &shared[..],
                &["--name", &name, "--out", &out, "--coordinator", &fleet.url(), "--preset=open"],
            ]
            .concat(),
        );
        init(&folder, &[&["run"], &shared[..], &["--sites", "2"]].concat());
        // The worker's state would otherwise be in the folder from which the tests run.
        let mut config: toml::Table = fs::read_to_string(folder.join(&out)).unwrap().parse().unwrap();
        assert_eq!(config["data"]["ward"]["exclude"].as_array().unwrap().len(), 1, "{config}");
        config["state_dir"] = folder.join(&name).to_str().unwrap().into();
        fs::write(folder.join(out), config.to_string()).unwrap();
    }
    fleet.start_coordinator();
    (0..2).for_each(|index| fleet.start_worker(index));
    let submitted = fleet.run_json(&["run", "submit", folder.join("run.toml").to_str().unwrap()]).unwrap();
    let run = submitted[0]["id"].as_str().unwrap();
    fleet.events(run);
    let metrics = fleet.metrics(run);
    assert_eq!((metrics.len(), &metrics[99]["federated_accuracy"]), (100, &json!(1.0)));
}
