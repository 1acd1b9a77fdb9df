//! Analyses that build on another one, compared with the values of `fixtures/refits.py`.

mod meta_analysis;
mod propensity;
mod validation;

use analyses::{
    Analysis, Cache, Columns, RecordPrivacy, Report, SiteRules, run_locally, study::Study, word_bound,
};
use serde_json::{Value, json};

use crate::{
    patients::{Dataset, number, random},
    protocol::transcript,
};

const MASKED: SiteRules = SiteRules { min_count: 5, allows_small_counts: true };

fn golden() -> Value {
    serde_json::from_str(include_str!("../../fixtures/refits.json")).expect("the fixture is JSON")
}

/// Returns the patients with the column `site`, which matches `deal(3)`.
fn patients() -> Dataset {
    Dataset::patients().with_levels("site", &["a", "b", "c"], (0..300).map(|row| row % 3))
}

fn merged(mut keys: Value, more: &Value) -> Value {
    keys.as_object_mut().expect("a table").extend(more.as_object().expect("a table").clone());
    keys
}

fn model(name: &str) -> Value {
    let keys = match name {
        "linear" => json!({"family": name, "outcome": "pressure"}),
        "logistic" => json!({"family": name, "outcome": "readmitted"}),
        "poisson" => json!({"family": name, "outcome": "visits", "exposure": "years"}),
        "cox" => json!({"kind": name, "time": "weeks", "event": "died"}),
        _ => json!({"kind": "trees", "outcome": name, "count": 2, "depth": 1, "rate": 0.5, "bins": 8}),
    };
    merged(json!({"kind": "glm", "columns": ["age", "crp"]}), &keys)
}

/// Builds a study of the analyses `base` and `refit`.
fn build(table: &Dataset, base: &Value, refit: &Value) -> Result<Box<dyn Analysis>, String> {
    let definitions = serde_json::from_value(json!({"base": base, "refit": refit})).expect("two tables");
    Study::parse(&definitions)
        .and_then(|study| study.build(&table.context))
        .map_err(|error| error.to_string())
}

fn run_on(table: &Dataset, sites: &[Columns], base: &Value, refit: &Value) -> Result<Report, String> {
    let report = run_locally(&*build(table, base, refit)?, sites).map_err(|error| error.to_string())?;
    Ok(report.parts.clone().pop().expect("`refit` is the last part").1)
}

fn run(table: &Dataset, base: &Value, refit: &Value) -> Report {
    run_on(table, &table.deal(3), base, refit).expect("the study has a result")
}

#[track_caller]
fn assert_fails(table: &Dataset, base: &Value, refit: &Value, expected: &str) {
    let error = run_on(table, &table.deal(3), base, refit).expect_err("the study has no result");
    assert!(error.contains(expected), "{error}");
}

#[track_caller]
fn assert_value(actual: f64, column: &str, expected: &Value) {
    let expected = expected.as_f64().expect("a number");
    let tolerance =
        if matches!(column, "auc" | "calibration_slope") { 5e-4 } else { 1e-6 * expected.abs() + 1e-10 };
    assert!((actual - expected).abs() <= tolerance, "{column}: {actual} is not {expected}");
}

#[track_caller]
fn assert_table(report: &Report, table: &str, expected: &Value) {
    for (row, cells) in expected.as_array().expect("a list of rows").iter().enumerate() {
        for (column, value) in cells.as_object().expect("a row") {
            assert_value(number(report, table, row, column), column, value);
        }
    }
}

fn each_kind() -> [(Value, Value); 4] {
    let weights = json!({"weights": {"propensity": "base", "stabilise": true, "truncate": [0.1, 0.9]}});
    [
        (model("logistic"), json!({"kind": "meta-analysis", "model": "base"})),
        (model("logistic"), json!({"kind": "validate", "model": "base", "folds": "site"})),
        (model("pressure"), json!({"kind": "validate", "model": "base", "folds": 2})),
        (model("logistic"), merged(model("linear"), &weights)),
    ]
}

#[test]
fn rounds_keep_their_limits_need_no_cache_and_survive_damage() {
    let (table, mut next) = (patients(), random(5));
    let few = table.deal(29).remove(0);
    for (base, refit) in each_kind() {
        let study = build(&table, &base, &refit).unwrap();
        let analysis = study.parts()[1].1;
        let (limits, (rounds, report)) = (analysis.limits(), transcript(analysis, &table.rows()));
        let sites = [table.deal(3), vec![few.select_rows(&[])]].concat();
        assert_eq!(Ok(report), run_locally(analysis, &sites));
        assert!(rounds.len() <= limits.rounds as usize && analysis.figures(&sites[3]).is_ok());
        for (state, mut sum) in rounds {
            assert!(sum.len() <= limits.answer_words && sum.iter().all(|word| word.abs() <= word_bound(300)));
            assert!(state.question.to_bytes().len() <= limits.question_bytes);
            assert!(analysis.step(&state, &sum[1..]).is_err());
            for word in [7, -1, i64::MAX, i64::MIN] {
                let mut question = state.question.clone();
                question.body[next() % state.question.body.len()] = next() as u8;
                if let Ok(answer) = analysis.answer(&question, &few, &mut Cache::default()) {
                    assert_eq!(analysis.answer_length(&question), Ok(answer.len()));
                }
                sum.iter_mut().skip(1 + next() % 7).step_by(7).for_each(|damaged| *damaged = word);
                if let Ok(analyses::Step::Done(report)) = analysis.step(&state, &sum) {
                    assert!(!(report.to_text() + &report.to_svg().unwrap_or_default()).contains("NaN"));
                }
            }
        }
    }
}

#[test]
fn privacy_is_refused_with_the_reason() {
    let mut table = patients();
    table.context.privacy = Some(RecordPrivacy { noise_multiplier: 1.0 });
    for (base, refit) in each_kind() {
        assert_fails(&table, &base, &refit, ", so it has no differentially private form");
    }
}
