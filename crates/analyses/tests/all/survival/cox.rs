//! Cox models with start-stop rows, strata, weights and a common baseline, and their diagnostics.

use analyses::{Cache, Columns, Predictor, Report, Step, report::Cell, run_locally, word_bound};
use serde_json::{Value, json};

use super::{
    assert_column, assert_fails, build, follow_up, golden, merged, rows_with_clusters, run, with_privacy,
};
use crate::patients::{Dataset, UNMASKED, assert_close, assert_coefficients, number, random};

fn plain(keys: &Value) -> Value {
    merged(json!({"kind": "cox", "time": "stop", "event": "died", "columns": ["age", "arm"]}), keys)
}

fn common_recurrent() -> Value {
    json!({
        "kind": "cox", "formula": "~ age + log(dose)", "entry": "start", "time": "stop", "event": "died",
        "strata": ["sex"], "weights": "w", "errors": {"cluster": "id"}, "baseline": "common", "step": 2,
        "time_transform": "km",
    })
}

fn assert_matches_r(name: &str, settings: &Value) -> Report {
    let (report, expected) =
        (run(&follow_up(), settings).expect("the model has a fit"), &golden()["cox"][name]);
    assert_coefficients(&report, expected);
    for (row, test) in expected["zph"].as_array().expect("a list").iter().enumerate() {
        for (index, column) in ["chi_squared", "degrees_of_freedom", "p_value"].into_iter().enumerate() {
            assert_close(number(&report, "proportional_hazards", row, column), &test[index], 1e-6);
        }
    }
    for (index, column) in ["concordance", "concordance_std_error"].into_iter().enumerate() {
        assert_close(number(&report, "fit", 0, column), &expected["concordance"][index], 1e-9);
    }
    report
}

fn relative_hazards(report: &Report, table: &Dataset) -> Vec<f64> {
    let model = Predictor::from_json(report.model.as_ref().expect("a model").json()).expect("a valid model");
    let inputs = model.inputs().iter().map(|input| table.column(&input.name)).collect();
    model.predict(&Columns::from_numbers(model.inputs(), inputs).expect("the model's columns"))
}

#[test]
fn a_plain_model_has_the_diagnostics_and_predictions_of_r() {
    let report = assert_matches_r("plain", &plain(&json!({})));
    for (row, &hazard) in relative_hazards(&report, &follow_up())[..6].iter().enumerate() {
        assert_close(hazard, &golden()["risk"][row], 1e-9);
    }
}

#[test]
fn weighted_start_stop_rows_with_strata_and_clusters_match_r() {
    let formula = "Surv(start, stop, died) ~ age + log(dose) * arm + strata(sex) + cluster(id)";
    let settings = json!({"kind": "cox", "formula": formula, "weights": "w", "time_transform": "km"});
    let report = assert_matches_r("recurrent", &settings);
    assert_close(number(&report, "fit", 0, "wald"), &golden()["cox"]["recurrent"]["wald"], 1e-5);
}

#[test]
fn breslow_ties_with_an_offset_and_robust_errors_match_r() {
    let formula = "Surv(start, stop, died == 1) ~ age + arm + offset(log(dose))";
    let keys = json!({"ties": "breslow", "errors": "robust", "time_transform": "log"});
    assert_matches_r("breslow", &merged(json!({"kind": "cox", "formula": formula}), &keys));
}

#[test]
fn a_common_baseline_matches_r_on_the_coarsened_times() {
    assert_matches_r("common_recurrent", &common_recurrent());
    let report = assert_matches_r("common", &plain(&json!({"baseline": "common", "step": 3})));
    let (expected, hazard) = (&golden()["first_row_survival"], relative_hazards(&report, &follow_up())[0]);
    assert_column(&report, "intervals", "end", &expected["time"]);
    assert_column(&report, "intervals", "events", &expected["n.event"]);
    for (row, survival) in expected["surv"].as_array().unwrap().iter().enumerate() {
        assert_close(
            libm::exp(-hazard * number(&report, "intervals", row, "cumulative_hazard")),
            survival,
            1e-7,
        );
    }
}

#[test]
fn without_a_minimum_a_common_baseline_matches_r_on_the_original_times() {
    let keys = json!({"baseline": "common", "min_count": 1, "ties": "breslow", "errors": "robust", "time_transform": "km"});
    assert_matches_r("exact", &plain(&keys));
}

#[test]
fn a_common_baseline_has_the_same_bits_at_one_site() {
    let (table, settings) = (follow_up(), common_recurrent());
    let pooled = run_locally(&*build(&table, &settings).unwrap(), &[rows_with_clusters(&table)]).unwrap();
    let split = run(&table, &settings).unwrap();
    for name in ["coefficients", "proportional_hazards", "intervals"] {
        assert_eq!(pooled.table(name).unwrap(), split.table(name).unwrap());
    }
}

#[test]
fn a_late_row_with_a_huge_hazard_leaves_no_trace_in_earlier_risk_sets() {
    let settings =
        json!({"kind": "cox", "formula": "Surv(start, stop, died) ~ age + offset(dose)", "min_count": 1});
    let [small, huge] = [0.0, 200.0].map(|offset| {
        let mut table = follow_up();
        for (name, first) in [("start", 900.0), ("stop", 901.0), ("dose", offset)] {
            let values = table.column(name);
            table = table.with_numbers(name, [&[first], &values[1..]].concat());
        }
        number(&run(&table, &settings).unwrap(), "coefficients", 0, "estimate")
    });
    assert_close(huge, &json!(small), 1e-12);
}

#[test]
fn rounds_by_time_keep_their_limits_and_are_refused_by_a_stratified_model() {
    let (table, mut next) = (follow_up(), random(5));
    let (analysis, rows) = (build(&table, &common_recurrent()).unwrap(), rows_with_clusters(&table));
    let stratified = build(&table, &plain(&json!({"columns": ["age", "dose"]}))).unwrap();
    let (limits, few) = (analysis.limits(), rows.select_rows(&[0, 1, 2, 3, 4, 5]));
    let mut step = Step::Ask(analysis.start());
    while let Step::Ask(state) = &step {
        let sum = analysis.answer(&state.question, &rows, &mut Cache::default()).unwrap();
        assert!(sum.len() <= limits.answer_words && state.question.to_bytes().len() <= limits.question_bytes);
        assert!(sum.iter().all(|word| word.abs() <= word_bound(rows.rows() as u64)));
        assert_eq!(stratified.answer_length(&state.question).is_ok(), state.question.body[0] <= 2);
        for _ in 0..20 {
            let (mut question, mut damaged) = (state.question.clone(), sum.clone());
            question.body[next() % state.question.body.len()] = next() as u8;
            let words = analysis.answer(&question, &few, &mut Cache::default()).map(|answer| answer.len());
            assert_eq!(words, analysis.answer_length(&question));
            damaged[next() % sum.len()] = [i64::MIN, i64::MAX, -1][next() % 3];
            if let Ok(Step::Done(report)) = analysis.step(state, &damaged) {
                assert!(!report.to_text().contains("NaN"));
            }
        }
        step = analysis.step(state, &sum).unwrap();
    }
}

#[test]
fn a_rare_value_is_hidden_as_a_term_and_refused_as_a_stratum() {
    let table = follow_up();
    let codes = (0..table.rows().rows()).map(|row| u16::from(row < 4));
    let table = table.with_levels("ward", &["a", "b"], codes);
    let report = run(&table, &plain(&json!({"columns": ["age", "ward"]}))).unwrap();
    assert_eq!(*report.table("proportional_hazards").unwrap().cell(1, "p_value"), Cell::Hidden);
    assert_eq!(report.model, None);
    let unmasked =
        build(&table, &plain(&json!({"strata": ["ward"]}))).unwrap().check_site(&table.rows(), &UNMASKED);
    assert!(unmasked.unwrap_err().to_string().contains("smallest stratum"));
    assert_fails(
        &table,
        &plain(&json!({"strata": ["ward"], "baseline": "common"})),
        "`ward = b` has fewer than 5",
    );
}

#[test]
fn invalid_models_are_refused_with_the_reason() {
    let table = follow_up();
    let formula = |text: &str| json!({"kind": "cox", "formula": text});
    for (settings, expected) in [
        (plain(&json!({"entry": "age"})), "`age` is not before its `stop`"),
        (plain(&json!({"entry": "stop"})), "already used in `time`"),
        (plain(&json!({"strata": ["dose"]})), "column `dose` is numeric"),
        (plain(&json!({"strata": ["arm"]})), "`arm` does not vary"),
        (plain(&json!({"step": 2})), "uses exact times"),
        (plain(&json!({"step": 1e-6, "baseline": "common"})), "raise analysis.step"),
        (plain(&json!({"formula": "~ age"})), "analysis.columns: `formula` replaces"),
        (formula("died ~ age"), "must be Surv("),
        (formula("Surv(stop, died) ~ age + age:stop"), "`stop` is part of the outcome"),
    ] {
        assert_fails(&table, &settings, expected);
    }
    let tiny = table.clone().with_numbers("w", table.column("w").iter().map(|weight| weight * 1e-9));
    assert_fails(&tiny, &plain(&json!({"weights": "w"})), "rescale them");
    assert_fails(&with_privacy(table), &common_recurrent(), "no differentially private form");
}
