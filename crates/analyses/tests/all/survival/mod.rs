//! Survival analyses against R, on the table of `fixtures/record_survival.R`.

mod cox;
mod curves;

use analyses::{Analysis, Columns, RecordPrivacy, Report, run_locally, study::Study};
use serde_json::Value;

use crate::patients::{Dataset, assert_close, number};

fn golden() -> Value {
    serde_json::from_str(include_str!("../../fixtures/survival.json")).expect("the fixture is JSON")
}

fn follow_up() -> Dataset {
    let mut table = Dataset::default();
    for (name, values) in golden()["table"].as_object().expect("a map of columns") {
        let values = values.as_array().expect("a list").iter().filter_map(Value::as_f64);
        table = match name.as_str() {
            "arm" | "cause" => table.with_levels(name, &["0", "1", "2"], values.map(|code| code as u16)),
            "died" => table.with_levels(name, &["0", "1"], values.map(|code| code as u16)),
            "sex" => table.with_levels(name, &["f", "m"], values.map(|code| code as u16)),
            _ => table.with_numbers(name, values),
        };
    }
    table
}

fn rows_with_clusters(table: &Dataset) -> Columns {
    let ids = table.column("id").iter().map(|&id| id as u64).collect();
    table.rows().with_identifiers([("id".to_owned(), ids)].into()).expect("one identifier for each row")
}

/// Returns the rows of three centres, and of a fourth that has none.
fn centres(table: &Dataset) -> [Columns; 4] {
    let (rows, centres) = (rows_with_clusters(table), table.column("centre"));
    [0.0, 1.0, 2.0, 3.0].map(|centre| {
        rows.select_rows(&(0..rows.rows()).filter(|&row| centres[row] == centre).collect::<Vec<_>>())
    })
}

fn with_privacy(mut table: Dataset) -> Dataset {
    table.context.privacy = Some(RecordPrivacy { noise_multiplier: 1e-6 });
    table
}

fn merged(mut settings: Value, keys: &Value) -> Value {
    settings.as_object_mut().expect("a map").extend(keys.as_object().expect("a map").clone());
    settings
}

fn build(table: &Dataset, settings: &Value) -> Result<Box<dyn Analysis>, String> {
    let study = Study::parse(&[(String::new(), settings.as_object().expect("a map").clone())].into());
    study.and_then(|study| study.build(&table.context)).map_err(|error| error.to_string())
}

fn run(table: &Dataset, settings: &Value) -> Result<Report, String> {
    run_locally(&*build(table, settings)?, &centres(table)).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_fails(table: &Dataset, settings: &Value, expected: &str) {
    let error = run(table, settings).expect_err("the analysis has no result");
    assert!(error.contains(expected), "{error}");
}

#[track_caller]
fn assert_column(report: &Report, table: &str, column: &str, expected: &Value) {
    let expected = expected.as_array().expect("a list");
    assert_eq!(report.table(table).map(|table| table.rows.len()), Some(expected.len()));
    for (row, expected) in expected.iter().enumerate() {
        assert_close(number(report, table, row, column), expected, 1e-12);
    }
}
