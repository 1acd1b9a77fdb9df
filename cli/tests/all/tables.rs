//! Tests schema negotiation between three sites whose tables were exported by different tools. They train one
//! model, which then scores a fourth file. Also tests three sites whose texts use different alphabets.

use crate::fleet::{ProcessFleet, wait_until};
use std::{fs, path::Path, process::Command};

/// Generates rows with an identifier, two numbers, an uninformative category and a diagnosis that the first
/// number predicts.
pub(crate) fn patients(from: usize, count: usize) -> Vec<[String; 5]> {
    let patient = |i: usize| {
        let ill = i.is_multiple_of(3);
        let crp = if ill { 40.25 } else { 4.25 } + (i * 7 % 13) as f64 / 4.0;
        let age = 30.5 + (i * 13 % 50) as f64;
        let sex = ["f", "m"][i * 5 % 7 % 2];
        let diagnosis = if ill { "malignant" } else { "benign" };
        [format!("P{i}"), crp.to_string(), age.to_string(), sex.to_owned(), diagnosis.to_owned()]
    };
    (from..from + count).map(patient).collect()
}

/// Writes rows as a German spreadsheet does.
pub(crate) fn german(rows: &[[String; 5]]) -> String {
    let lines = rows.iter().map(|row| row.join(";").replace('.', ",") + "\r\n").collect::<Vec<_>>();
    format!("\u{feff}Patient;CRP;Age;Sex;Diagnosis\r\n{}", lines.concat())
}

/// Writes rows as pandas does, with its row numbers.
pub(crate) fn pandas(rows: &[[String; 5]]) -> String {
    let lines = rows.iter().zip(0..).map(|(row, at)| format!("{at},{}\n", row.join(",")));
    format!(",patient,crp,age,sex,diagnosis\n{}", lines.collect::<Vec<_>>().concat())
}

/// Writes rows as R does, with the columns in another order.
pub(crate) fn reversed(rows: &[[String; 5]]) -> String {
    let line = |[id, crp, age, sex, diagnosis]: &[String; 5]| {
        format!("\"{diagnosis}\",\"{sex}\",{age},{crp},\"{id}\"\n")
    };
    let lines: Vec<String> = rows.iter().map(line).collect();
    format!("\"diagnosis\",\"sex\",\"age\",\"crp\",\"patient\"\n{}", lines.concat())
}

pub(crate) fn starling(folder: &Path, arguments: &[&str]) -> Result<String, String> {
    let done =
        Command::new(env!("CARGO_BIN_EXE_starling")).current_dir(folder).args(arguments).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
}

/// Writes a table for each site and configures its worker to use it.
pub(crate) fn with_tables(tables: [String; 3]) -> ProcessFleet {
    with_files("csv", "kind = \"table\"", tables)
}

/// Writes a file with this extension for each site, and configures its worker with the dataset settings in
/// `keys`.
fn with_files(ending: &str, keys: &str, files: [String; 3]) -> ProcessFleet {
    let fleet = ProcessFleet::new(false);
    for (name, file) in ["worker-1", "worker-2", "worker-3"].into_iter().zip(files) {
        let (config, path) = (fleet.path(&format!("{name}.toml")), fleet.path(&format!("{name}.{ending}")));
        fs::write(&path, file).unwrap();
        let text = fs::read_to_string(&config).unwrap();
        let kept: Vec<&str> = text.lines().take_while(|line| !line.starts_with("share")).collect();
        let data = format!("[data.ward]\n{keys}\npath = \"{}\"\n", path.display());
        fs::write(&config, format!("{}\n{data}", kept.join("\n"))).unwrap();
    }
    fleet
}

fn run_file(schema: &str) -> String {
    format!(
        "name = \"ward\"\nrounds = 6\nmodel = {{ kind = \"linear\" }}\nlocal = {{ epochs = 3, batch = 10, lr = 0.2 }}\n\
         cohort = {{ min_workers = 3, min_updates = 3, deadline_s = 60 }}\n\
         evaluation = {{ federated = true, central = false }}\n[data]\nname = \"ward\"\n{schema}"
    )
}

#[test]
fn sites_with_different_export_formats_train_one_model_that_scores_new_rows() {
    let all = patients(0, 240);
    let healthy: Vec<_> = all[80..160].iter().filter(|row| row[4] == "benign").cloned().collect();
    let mut fleet = with_tables([german(&all[..80]), pandas(&healthy), reversed(&all[160..])]);
    let folder = fleet.folder.path().to_owned();
    let schema = starling(&folder, &["schema", "worker-1.csv", "worker-2.csv", "worker-3.csv"]).unwrap();
    let reported = ["worker-1", "worker-2", "worker-3"].map(|site| {
        let file = format!("{site}.json");
        starling(&folder, &["schema", &format!("{site}.csv"), "--tell", &file]).unwrap();
        file
    });
    assert!(!fs::read_to_string(folder.join(&reported[0])).unwrap().contains("P1"), "no cell is told");
    let from_descriptions = starling(&folder, &["schema", &reported[2], &reported[0], &reported[1]]).unwrap();
    assert_eq!(schema, from_descriptions, "neither the order of sites nor where it is made changes a byte");

    fs::write(folder.join("run.toml"), run_file(&schema)).unwrap();
    fleet.start();
    let made = fleet.run_json(&["run", "submit", folder.join("run.toml").to_str().unwrap()]).unwrap();
    let run = made[0]["id"].as_str().unwrap().to_owned();
    fleet.events(&run);
    let model = folder.join("model.safetensors");
    fleet.run_json(&["run", "export", &run, "--to", model.to_str().unwrap()]).unwrap();

    let mut new = patients(500, 30);
    new[0][0] = "=1+1".to_owned();
    let text = german(&new).replace(";Diagnosis", "").replace(";malignant", "").replace(";benign", "");
    fs::write(folder.join("new.csv"), text).unwrap();
    let scored =
        starling(&folder, &["predict", "--model", "model.safetensors", "--data", "new.csv"]).unwrap();
    let lines: Vec<&str> = scored.lines().collect();
    assert_eq!(lines[0], "\u{feff}Patient;CRP;Age;Sex;prediction;p(benign);p(malignant)");
    assert!(lines[1].starts_with("'=1+1;"), "a formula stays text: {}", lines[1]);
    for (line, row) in lines[1..].iter().zip(&new) {
        assert_eq!(line.split(';').nth(4), Some(row[4].as_str()), "{line}");
    }
    assert_eq!(lines.len(), 31);
}

#[test]
fn a_site_whose_targets_are_near_the_mean_still_reports_r_squared() {
    let table = |spread: f64| {
        let with_days = |[id, crp, age, sex, _]: [String; 5]| {
            let days = 100.0 + spread * (age.parse::<f64>().unwrap() - 55.0);
            [id, crp, age, sex, format!("{days:.4}")]
        };
        pandas(&patients(0, 100).into_iter().map(with_days).collect::<Vec<_>>())
    };
    let mut fleet = with_tables([0.01, 1.01, 1.02].map(table));
    let config = fleet.path("worker-1.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap() + "\n[policy]\nmin_records = 5\n").unwrap();
    fs::write(fleet.path("run.toml"), run_file("")).unwrap();
    fleet.start();
    wait_until("three workers", || (0..3).all(|index| fleet.is_connected(index)).then_some(()));
    let submitted = fleet.run_json(&["run", "submit", fleet.path("run.toml").to_str().unwrap()]).unwrap();
    fleet.events(submitted[0]["id"].as_str().unwrap());
    let history = ["worker", "history", "--json", "--config", config.to_str().unwrap()];
    let history = starling(fleet.folder.path(), &history).unwrap();
    assert!(history.contains("scores") && !history.contains("withheld: metric"), "{history}");
}

#[test]
fn a_number_is_predicted_in_its_own_unit() {
    let stays = |from, count| -> Vec<[String; 5]> {
        let with_days = |[id, crp, age, sex, _]: [String; 5]| {
            let days = 2.0 + 0.25 * crp.parse::<f64>().unwrap() + 0.05 * age.parse::<f64>().unwrap();
            [id, crp, age, sex, format!("{days:.4}")]
        };
        patients(from, count).into_iter().map(with_days).collect()
    };
    let mut fleet = with_tables([german(&stays(0, 80)), pandas(&stays(80, 80)), reversed(&stays(160, 80))]);
    let folder = fleet.folder.path().to_owned();
    fs::write(folder.join("run.toml"), run_file("")).unwrap();
    fleet.start();
    wait_until("three workers", || (0..3).all(|index| fleet.is_connected(index)).then_some(()));
    let made = fleet.run_json(&["run", "submit", folder.join("run.toml").to_str().unwrap()]).unwrap();
    let run = made[0]["id"].as_str().unwrap().to_owned();
    fleet.events(&run);
    let shown = fleet.run_json(&["run", "show", &run]).unwrap();
    let last = shown[0]["metrics"].as_array().unwrap().last().unwrap().clone();
    assert!(last["eval_metrics"]["r2"].as_f64().unwrap() > 0.99, "{last}");
    assert_eq!(last["federated_accuracy"], serde_json::Value::Null, "a number has none");
    let model = folder.join("model.safetensors");
    fleet.run_json(&["run", "export", &run, "--to", model.to_str().unwrap()]).unwrap();

    let new = stays(500, 30);
    fs::write(folder.join("new.csv"), german(&new)).unwrap();
    let with = ["--model", "model.safetensors", "--data", "new.csv"];
    let evaluation =
        starling(&folder, &[&["evaluate", "--run", "run.toml", "--json"], &with[..]].concat()).unwrap();
    let evaluation: serde_json::Value = serde_json::from_str(&evaluation).unwrap();
    assert!(
        evaluation["mae"].as_f64().unwrap() < 0.3 && evaluation["r2"].as_f64().unwrap() > 0.99,
        "{evaluation}"
    );
    let scored = starling(&folder, &[&["predict"], &with[..]].concat()).unwrap();
    for (line, row) in scored.lines().skip(1).zip(&new) {
        let days: f64 = line.rsplit(';').next().unwrap().replace(',', ".").parse().unwrap();
        assert!((days - row[4].parse::<f64>().unwrap()).abs() < 1.0, "{line}");
    }
}

#[test]
fn sites_are_asked_for_the_schema_that_a_run_lacks() {
    let all = patients(0, 240);
    let healthy: Vec<_> = all[80..160].iter().filter(|row| row[4] == "benign").cloned().collect();
    let mut fleet = with_tables([german(&all[..80]), pandas(&healthy), reversed(&all[160..])]);
    let folder = fleet.folder.path().to_owned();
    let written = starling(&folder, &["schema", "worker-1.csv", "worker-2.csv", "worker-3.csv"]).unwrap();
    fleet.start();
    wait_until("three workers", || (0..3).all(|index| fleet.is_connected(index)).then_some(()));
    let train = |schema: &str| {
        fs::write(folder.join("run.toml"), run_file(schema)).unwrap();
        let made = fleet.run_json(&["run", "submit", folder.join("run.toml").to_str().unwrap()]).unwrap();
        let events = fleet.events(made[0]["id"].as_str().unwrap());
        let agreed = events.iter().find(|event| event["event"] == "schema_agreed").cloned();
        (events.last().unwrap()["model_digest"].clone(), agreed)
    };
    let (asked, agreed) = train("");
    let agreed = agreed.unwrap();
    assert_eq!(agreed["classes"], serde_json::json!(["benign", "malignant"]));
    assert_eq!(agreed["sites"], serde_json::json!(["worker-1", "worker-2", "worker-3"]));
    assert!(!fleet.log("coordinator").contains("P1"), "no cell is told");
    assert_eq!((asked, None), train(&written), "the model is that of the schema in the run file");
}

#[test]
fn sites_whose_texts_have_different_letters_train_one_model() {
    let texts = [
        "Größe übt Ärger, schöne Bäche fließen süß.\n",
        "Ένα μικρό καράβι ταξιδεύει.\n",
        "A small ship is under way.\n",
    ];
    let keys = "kind = \"text\"\nkey = \"none\"";
    let mut fleet = with_files("txt", keys, texts.map(|text| text.repeat(40)));
    let folder = fleet.folder.path().to_owned();
    let written =
        starling(&folder, &["schema", "worker-1.txt", "worker-2.txt", "worker-3.txt", "--json"]).unwrap();
    let written: serde_json::Value = serde_json::from_str(&written).unwrap();
    let alphabet = written["schema"]["alphabet"].as_str().unwrap();
    assert!("ßάA".chars().all(|letter| alphabet.contains(letter)), "{alphabet}");

    let lstm = "\"char-lstm\", hidden = 16, layers = 1";
    let run = run_file("").replace("\"linear\"", lstm).replace("rounds = 6", "rounds = 2");
    fs::write(folder.join("run.toml"), run).unwrap();
    fleet.start();
    wait_until("three workers", || (0..3).all(|index| fleet.is_connected(index)).then_some(()));
    let made = fleet.run_json(&["run", "submit", folder.join("run.toml").to_str().unwrap()]).unwrap();
    let run = made[0]["id"].as_str().unwrap().to_owned();
    let events = fleet.events(&run);
    let agreed = events.iter().find(|event| event["event"] == "schema_agreed").unwrap();
    assert_eq!(agreed["sites"], serde_json::json!(["worker-1", "worker-2", "worker-3"]));
    assert_eq!(agreed["inputs"], alphabet.chars().count() + 1);

    let model = folder.join("model.safetensors");
    fleet.run_json(&["run", "export", &run, "--to", model.to_str().unwrap()]).unwrap();
    let with = ["--model", "model.safetensors", "--run", "run.toml", "--data", "worker-2.txt", "--json"];
    let evaluation = starling(&folder, &[&["evaluate"], &with[..]].concat()).unwrap();
    let evaluation: serde_json::Value = serde_json::from_str(&evaluation).unwrap();
    assert_eq!(evaluation["confusion"]["classes"], agreed["inputs"], "the model knows its alphabet");
}

#[test]
fn a_cell_that_cannot_be_read_is_shown_to_its_owner_only() {
    let all = patients(0, 60);
    let mut broken = all.clone();
    broken[9][1] = "Zenzi Quirlbach".to_owned();
    let broken = pandas(&broken);
    let mut fleet = with_tables([pandas(&all), pandas(&all), broken]);
    let folder = fleet.folder.path().to_owned();
    let schema = starling(&folder, &["schema", "worker-1.csv"]).unwrap();
    let run = run_file(&schema).replace("min_updates = 3", "min_updates = 2");
    fs::write(folder.join("run.toml"), run).unwrap();
    fleet.start();
    let made = fleet.run_json(&["run", "submit", folder.join("run.toml").to_str().unwrap()]).unwrap();
    let reported = serde_json::Value::from(fleet.events(made[0]["id"].as_str().unwrap())).to_string();
    assert!(reported.contains("line 11, column crp: not a number"), "{reported}");
    assert!(!reported.contains("Zenzi") && !fleet.log("coordinator").contains("Zenzi"));
    assert!(fleet.log("worker-3").contains("Zenzi Quirlbach"), "its owner reads what is wrong");
}

fn sample(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/samples").join(name)).unwrap()
}

#[test]
fn a_private_run_with_a_schema_runs_at_sites_with_a_budget() {
    let keys = "kind = \"table\"\nleave_out = [\"patient\"]";
    let mut fleet = with_files("csv", keys, [1, 2, 3].map(|site| sample(&format!("ward-{site}.csv"))));
    for site in 1..=3 {
        let config = fleet.path(&format!("worker-{site}.toml"));
        let budget = "[budgets]\nward = { epsilon = 8.0, delta = 1e-5 }\n";
        fs::write(&config, fs::read_to_string(&config).unwrap() + budget).unwrap();
    }
    let file = fleet.path("run.toml");
    let text = include_str!("../fixtures/private-with-schema.toml");
    fs::write(&file, text.split("[data.schema]").next().unwrap()).unwrap();
    fleet.start();
    let refusal = fleet.run_json(&["run", "submit", file.to_str().unwrap()]).unwrap_err();
    assert!(refusal.contains("`starling init run TABLE --target COLUMN --epsilon E`"), "{refusal}");
    fs::write(&file, text).unwrap();
    let made = fleet.run_json(&["run", "submit", file.to_str().unwrap()]).unwrap();
    let run = made[0]["id"].as_str().unwrap();
    fleet.events(run);
    let metrics = fleet.metrics(run);
    let epsilon = metrics.last().unwrap()["epsilon"].as_f64().unwrap();
    assert!(metrics.len() == 5 && (2.9..=3.0).contains(&epsilon), "{metrics:?}");
}

#[test]
fn a_filled_in_template_replaces_the_measured_schema_of_a_private_run() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::write(folder.join("ward.csv"), sample("ward-1.csv")).unwrap();
    let sample = include_str!("../fixtures/private-with-schema.toml").replace("rounds = 5", "rounds = 1");
    let settings = sample.split("[data.schema]").next().unwrap();
    let simulate = |schema: &str, out: &str| {
        fs::write(folder.join("run.toml"), format!("{settings}partition = {{ kind = \"iid\" }}\n{schema}"))
            .unwrap();
        let arguments = ["simulate", "run.toml", "--data", "ward.csv", "--clients", "3", "--out", out];
        let done = Command::new(env!("CARGO_BIN_EXE_starling")).current_dir(folder).args(arguments).output();
        let done = done.unwrap();
        (done.status.success(), String::from_utf8_lossy(&done.stderr).into_owned())
    };
    let (succeeded, log) = simulate(&starling(folder, &["schema", "ward.csv"]).unwrap(), "measured");
    assert!(succeeded && log.contains("look measured from the data") && log.contains("--template"), "{log}");

    let template = starling(folder, &["schema", "ward.csv", "--template"]).unwrap();
    assert!(!template.contains("mean") && !template.contains("std"), "{template}");
    let (succeeded, log) = simulate(&template, "empty");
    assert!(!succeeded && log.contains("column `Age`: expected `range = [least, largest]`"), "{log}");
    let (succeeded, log) = simulate(&template.replace("range = []", "range = [0, 150]"), "filled");
    assert!(succeeded && !log.contains("measured"), "{log}");
}

#[test]
fn evaluating_commands_warn_if_the_model_predicts_one_class() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let rows =
        (0..400).map(|row| format!("{},{}\n", row % 2, if row % 7 == 0 { "ill" } else { "\u{1b}[1mwell" }));
    fs::write(folder.join("ward.csv"), format!("x,label\n{}", rows.collect::<Vec<_>>().concat())).unwrap();
    for command in [
        "demo --data ward.csv --workers 2 --rounds 1 --model linear --out demo",
        "evaluate --model demo/model.safetensors --run demo/run.toml --data ward.csv",
        "simulate demo/run.toml --data ward.csv --clients 2 --out simulated",
        "compare simulated",
    ] {
        let done = Command::new(env!("CARGO_BIN_EXE_starling"))
            .current_dir(folder)
            .args(command.split(' '))
            .output();
        let done = done.unwrap();
        let printed = String::from_utf8([done.stdout, done.stderr].concat()).unwrap();
        let warning = r": the model predicts only one class, `\u{1b}[1mwell`";
        assert!(done.status.success() && printed.contains(warning), "{command}: {printed}");
        assert!(!printed.contains('\u{1b}'), "{command}: {printed}");
    }
}

#[test]
fn simulated_sites_negotiate_the_schema_of_real_workers() {
    let mut all = patients(0, 200);
    // A site reports neither a rare category nor sums that one value dominates.
    all[3][3] = "x".to_owned();
    all[90][2] = "90000.5".to_owned();
    // A simulation numbers its clients by size.
    let tables = [german(&all[..89]), pandas(&all[89..155]), reversed(&all[155..])];
    let mut fleet = with_tables(tables.clone());
    let folder = fleet.folder.path().to_owned();
    fs::create_dir(folder.join("sites")).unwrap();
    for (number, table) in (1..).zip(tables) {
        fs::write(folder.join(format!("sites/worker-{number}.csv")), table).unwrap();
    }
    fs::write(folder.join("run.toml"), run_file("").replace("lr = 0.2", "lr = 0.001")).unwrap();
    fleet.start();
    let made = fleet.run_json(&["run", "submit", folder.join("run.toml").to_str().unwrap()]).unwrap();
    let run = made[0]["id"].as_str().unwrap();
    fleet.events(run);
    let simulate =
        ["simulate", "run.toml", "--data", "sites", "--set", "data.partition.kind=natural", "--json"];
    let summary: serde_json::Value = serde_json::from_str(&starling(&folder, &simulate).unwrap()).unwrap();
    assert_eq!(summary["model_digest"], fleet.digests(run)[5]);
    let evaluate = [
        "evaluate",
        "--run",
        "run.toml",
        "--model",
        summary["model_file"].as_str().unwrap(),
        "--data",
        "sites",
        "--json",
    ];
    let scores: serde_json::Value = serde_json::from_str(&starling(&folder, &evaluate).unwrap()).unwrap();
    assert_eq!(
        scores["examples"], summary["summary"]["rows"]["held_out"],
        "only the held-out rows are evaluated: {scores}"
    );
}
