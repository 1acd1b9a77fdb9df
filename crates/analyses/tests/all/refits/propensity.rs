//! Regressions with weights from a model of the treatment.

use analyses::{
    Cache,
    disclosure::{SiteLimits, Violation},
};
use serde_json::{Value, json};

use super::{MASKED, assert_fails, assert_table, build, golden, merged, model, patients, run};
use crate::{patients::Dataset, protocol::transcript};

fn weighted(outcome: Value, keys: &Value) -> Value {
    merged(
        outcome,
        &json!({"columns": ["readmitted"], "weights": merged(json!({"propensity": "base"}), keys)}),
    )
}

fn linear(keys: &Value) -> Value {
    weighted(json!({"kind": "glm", "family": "linear", "outcome": "weeks"}), keys)
}

#[test]
fn weighted_regressions_and_their_diagnostics_match_statsmodels() {
    for case in golden()["propensity"].as_array().unwrap() {
        let report = run(&patients(), &model("logistic"), &linear(&case["keys"]));
        for table in ["weights", "balance", "coefficients"] {
            assert_table(&report, table, &case[table]);
        }
    }
}

#[test]
fn weighted_cox_models_match_r() {
    for case in golden()["propensity"].as_array().unwrap() {
        let report = run(&patients(), &model("logistic"), &weighted(model("cox"), &case["keys"]));
        assert_table(&report, "coefficients", &case["cox"]);
    }
}

/// Treats the older half of the patients, and the youngest one, who therefore gets a huge weight.
fn one_unlikely_treatment() -> Dataset {
    let treated = (0..300).map(|row| f64::from(row == 0 || row > 150));
    patients().with_numbers("age", (0..300).map(f64::from)).with_numbers("readmitted", treated)
}

#[test]
fn concentrated_weights_fail_unless_they_are_limited() {
    let table = one_unlikely_treatment();
    assert_fails(&table, &model("logistic"), &linear(&json!({})), "effective sample size below 5");
    let report = run(&table, &model("logistic"), &linear(&json!({"max": 5})));
    assert!(report.to_text().contains("standard deviations in `age`"));
}

#[test]
fn a_site_checks_the_weights_of_each_question() {
    let table = one_unlikely_treatment();
    let study = build(&table, &model("logistic"), &linear(&json!({"max": 70}))).unwrap();
    let (last, _) = transcript(&*study, &table.rows()).0.pop().unwrap();
    let mut limits = SiteLimits::new(MASKED);
    limits.checks_expressions = true;
    let violation = |rows| {
        let figures = study.question_figures(&last.question, &rows, &mut Cache::default()).unwrap();
        figures.iter().find_map(|figure| limits.check(figure).err())
    };
    let found: Vec<_> = table.deal(3).into_iter().map(violation).collect();
    assert_eq!(found, [Some(Violation::ConcentratedWeights), None, None]);
}

#[test]
fn invalid_settings_are_explained() {
    for (base, keys, expected) in [
        (model("linear"), json!({}), "must be a logistic"),
        (merged(model("logistic"), &json!({"columns": []})), json!({}), "list its confounders"),
        (model("logistic"), json!({"truncate": [1, 99]}), "analyses.refit.weights.truncate"),
        (model("logistic"), json!({"max": 0.99}), "expected above 1"),
        (model("logistic"), json!({"trim": true}), "unknown field `trim`"),
    ] {
        assert_fails(&patients(), &base, &linear(&keys), expected);
    }
}
