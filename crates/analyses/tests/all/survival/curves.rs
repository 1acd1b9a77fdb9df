//! Table times, numbers at risk and cumulative incidence.

use analyses::report::Cell;
use serde_json::{Value, json};

use super::{assert_column, assert_fails, follow_up, golden, merged, run, with_privacy};

fn kaplan_meier(keys: &Value) -> Value {
    merged(json!({"kind": "kaplan-meier", "time": "stop", "event": "died"}), keys)
}

fn incidence(keys: &Value) -> Value {
    merged(json!({"kind": "cumulative-incidence", "time": "stop", "event": "cause", "by": "arm"}), keys)
}

#[test]
fn numbers_at_risk_at_chosen_times_match_survfit() {
    let settings =
        kaplan_meier(&json!({"by": "arm", "times": [0, 7, 12.5, 20, 30], "step": 0.5, "until": 30}));
    let report = run(&follow_up(), &settings).unwrap();
    for column in ["at_risk", "survival"] {
        assert_column(&report, "survival", column, &golden()["curves"][column]);
    }
}

#[test]
fn private_numbers_at_risk_omit_only_the_events_at_their_time() {
    let table = with_privacy(follow_up());
    let (stops, died) = (table.column("stop"), table.column("died"));
    let remaining = |time: f64| stops.iter().zip(&died).filter(|&(stop, died)| stop - died >= time).count();
    let report = run(&table, &kaplan_meier(&json!({"times": [0, 7, 20], "step": 1, "until": 30}))).unwrap();
    assert_column(&report, "survival", "at_risk", &json!([0.0, 7.0, 20.0].map(remaining)));
}

#[test]
fn rounding_does_not_keep_earlier_rows_at_risk() {
    let table = follow_up();
    let times: Vec<f64> = table.column("stop").iter().map(|time| (time - 5.5).max(0.0)).collect();
    let expected = [0.0, 10.0, 5000.0].map(|start| times.iter().filter(|&&time| time >= start).count());
    let settings = kaplan_meier(&json!({"step": 10, "times": [0, 10, 5000]}));
    let report = run(&table.with_numbers("stop", times), &settings).unwrap();
    assert_column(&report, "survival", "at_risk", &json!(expected));
    assert_eq!(*report.table("survival").unwrap().cell(2, "survival"), Cell::Empty);
}

#[test]
fn cumulative_incidence_matches_survfit_and_grays_test_matches_cmprsk() {
    let (report, expected) =
        (run(&follow_up(), &incidence(&json!({"times": [12.5, 20, 30]}))).unwrap(), golden());
    for column in ["at_risk", "incidence", "lower", "upper"] {
        assert_column(&report, "incidence", column, &expected["incidence"][column]);
    }
    assert_column(&report, "gray", "chi_squared", &expected["gray"]["stat"]);
    assert_column(&report, "gray", "p_value", &expected["gray"]["pv"]);
}

#[test]
fn a_rare_cause_has_no_curve_count_or_test() {
    let table = follow_up();
    let codes = (0..table.rows().rows()).map(|row| if row < 3 { 0 } else { 1 + row as u16 % 2 });
    let table = table.with_levels("cause", &["accident", "alive", "cancer"], codes);
    let report = run(&table, &incidence(&json!({"censored_value": "alive"}))).unwrap();
    let accidents = |name| report.table(name).unwrap().rows.iter().filter(|row| row[1] == "accident".into());
    assert!(accidents("groups").any(|row| row[3] == Cell::Hidden));
    assert!(accidents("groups").chain(accidents("curves")).all(|row| row[3].number().unwrap_or(0.0) == 0.0));
    assert_eq!(*report.table("gray").unwrap().cell(0, "p_value"), Cell::Hidden);
}

#[test]
fn invalid_settings_are_refused_with_the_reason() {
    for (keys, expected) in [
        (json!({"times": []}), "analysis.times: has 0 times"),
        (json!({"times": [-1]}), "contains -1"),
        (json!({"times": [2, 1]}), "ascending order"),
        (json!({"times": [9], "until": 8}), "follow-up ends at 8"),
        (json!({"times": [9], "step": 2}), "not a multiple of the step 2"),
        (json!({"censored_value": "alive"}), "analysis.censored_value: column `cause` has no value `alive`"),
        (json!({"by": "cause"}), "already used in `event`"),
    ] {
        assert_fails(&follow_up(), &incidence(&keys), expected);
    }
    let private = with_privacy(follow_up());
    assert_fails(&private, &incidence(&json!({})), "no differentially private form");
    assert_fails(
        &private,
        &kaplan_meier(&json!({"times": [7], "until": 100})),
        "not a multiple of the step 5",
    );
}
