//! Tests that a tabular model is evaluated on held-out rows, and that each hospital is evaluated on its own
//! rows.

use serde_json::Value;
use std::{fmt::Write as _, fs, path::Path, process::Command};

/// Generates a table of patients from three hospitals. In the third, the relation between `crp` and the
/// diagnosis is reversed.
fn ward(patients: usize) -> String {
    let mut text = "hospital,crp,age,diagnosis\n".to_owned();
    for patient in 0..patients {
        let hospital = patient / 10 % 3;
        let is_high = patient % 2 == 0;
        let crp = f64::from(u8::from(is_high)) * 10.0 + (patient * 7 % 13) as f64 / 10.0;
        let diagnosis = if is_high == (hospital < 2) { "ill" } else { "well" };
        writeln!(
            text,
            "{},{crp},{},{diagnosis}",
            ["north", "east", "south"][hospital],
            30 + patient * 13 % 50
        )
        .unwrap();
    }
    text
}

/// Runs a command and returns its JSON output and its standard error.
fn starling(folder: &Path, line: &str) -> (Value, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    let output = command.current_dir(folder).args(line.split(' ')).output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{stderr}");
    (serde_json::from_slice(&output.stdout).unwrap(), stderr)
}

#[test]
fn a_model_is_evaluated_on_held_out_rows() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| fs::write(folder.path().join(name), text).unwrap();
    write("ward.csv", ward(600));
    write("new.csv", ward(120));
    write(
        "run.toml",
        "name = 'ward'\nrounds = 10\nmodel = { kind = 'linear' }\nlocal = { epochs = 3, batch = 10, lr = 0.1 }\n\
         data = { name = 'ward', partition = { kind = 'natural' } }\n"
            .to_owned(),
    );
    let simulate = "simulate run.toml --data ward.csv --read key=hospital --clients 3 --out one --json";
    let (point, _) = starling(folder.path(), simulate);
    assert_eq!(point["client_accuracy_worst_decile"], 0.0, "the hospital that differs is seen: {point}");

    let evaluate = |rest: &str| {
        let line = format!("evaluate --model one/model.safetensors --run one/run.toml --json --data {rest}");
        let (found, stderr) = starling(folder.path(), &line);
        (found["examples"].as_u64().unwrap(), stderr.contains("was trained on this table"))
    };
    let held_out = point["summary"]["rows"]["held_out"].as_u64().unwrap();
    assert_eq!(evaluate("ward.csv"), (held_out, true));
    assert_eq!(evaluate("new.csv"), (120, false));
    assert!(matches!(evaluate("new.csv --held-out"), (6..=24, false)));
}
