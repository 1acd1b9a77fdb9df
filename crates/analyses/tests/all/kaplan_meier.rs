//! Survival curves against lifelines, on coarse grids, and for small groups.

use analyses::{UNLISTED, report::Cell};
use serde_json::{Value, json};

use crate::patients::{Dataset, assert_close, golden, number};

fn settings(by: Option<&str>) -> Value {
    json!({"kind": "kaplan-meier", "time": "weeks", "event": "died", "by": by})
}

#[test]
fn curves_bands_medians_and_the_log_rank_test_match_lifelines() {
    let report = Dataset::patients().run(&settings(Some("station")));
    let expected = &golden()["kaplan_meier"];
    assert_eq!(report.curves.len(), 3);
    for (group, curve) in report.curves.iter().enumerate() {
        let expected = &expected["curves"][group];
        assert!(curve.points.len() > 20);
        for point in &curve.points {
            let found =
                expected["points"].as_array().unwrap().iter().find(|found| found[0] == point.time).unwrap();
            for (index, value) in [point.survival, point.lower, point.upper].into_iter().enumerate() {
                assert_close(value, &found[index + 1], 1e-12);
            }
        }
        for (index, column) in ["median", "median_lower", "median_upper"].into_iter().enumerate() {
            assert_close(number(&report, "groups", group, column), &expected["median"][index], 0.0);
        }
    }
    for column in ["chi_squared", "p_value"] {
        assert_close(number(&report, "log_rank", 0, column), &expected[column], 1e-10);
    }
    assert!(!report.to_text().contains("rounded"));
}

#[test]
fn numbers_at_risk_are_counted_and_a_curve_ends_before_they_are_small() {
    let table = Dataset::patients();
    let (report, mut weeks) = (table.run(&settings(None)), table.column("weeks"));
    let survival = report.table("survival").unwrap();
    assert!(survival.rows.len() > 3);
    for row in 0..survival.rows.len() {
        let time = number(&report, "survival", row, "time");
        let later = weeks.iter().filter(|&&week| week >= time).count() as u64;
        assert_eq!(*survival.cell(row, "at_risk"), Cell::count(later, 5));
    }
    weeks.sort_by(f64::total_cmp);
    assert_eq!(report.curves[0].points.last().unwrap().time, weeks[300 - 5]);
}

#[test]
fn a_row_censored_inside_an_interval_is_at_risk_for_half_of_it() {
    let times = [3.0, 4.0, 10.0, 25.0].into_iter().flat_map(|time| [time; 10]);
    let events = [1.0, 0.0, 0.0, 1.0].into_iter().flat_map(|event| [event; 10]);
    let table = Dataset::default().with_numbers("weeks", times).with_numbers("died", events);
    let report = table
        .run(&json!({"kind": "kaplan-meier", "time": "weeks", "event": "died", "step": 10, "until": 15}));
    let points: Vec<(f64, f64)> =
        report.curves[0].points.iter().map(|point| (point.time, point.survival)).collect();
    let survival = 1.0 - 10.0 / 35.0;
    assert_eq!(points, [(0.0, 1.0), (10.0, survival), (15.0, survival)]);
    assert_eq!(number(&report, "groups", 0, "events"), 10.0);
    assert!(report.to_text().contains("Times are rounded up to multiples of 10."));
}

#[test]
fn small_groups_and_groups_with_few_events_have_no_curve() {
    let table = Dataset::patients()
        .with_levels("ward", &["a", "b", "c"], (0..300).map(|row| u16::from(row < 20) + u16::from(row < 3)))
        .with_numbers("died", (0..300).map(|row| f64::from(row >= 18 && row % 2 == 0)));
    let report = table.run(&settings(Some("ward")));
    assert_eq!(report.curves.iter().map(|curve| &curve.group).collect::<Vec<_>>(), ["ward = a"]);
    assert_eq!(*report.tables[0].cell(1, "events"), Cell::Hidden);
    assert_eq!((report.tables[0].rows.len(), &report.rows_left_out), (2, &Cell::Count(0)));
    assert!(report.to_text().contains("are counted in `ward = a`"));
}

#[test]
fn invalid_times_and_grids_are_refused() {
    let table = Dataset::patients();
    let mut fine = settings(None);
    fine["step"] = json!(0.001);
    table.assert_fails(&fine, "raise analysis.step");
    fine["until"] = json!(50);
    table.assert_fails(&fine, "analysis.step: is 0.001");
    table.assert_fails(&settings(Some("age")), "column `age` is numeric");
    table
        .with_numbers("weeks", [-1.0; 300])
        .assert_fails(&settings(None), "column `weeks` has an invalid value");
}

#[test]
fn events_that_the_schema_omits_are_not_dropped() {
    let codes = (0..300).map(|row| if row < 9 { UNLISTED } else { 0 });
    let table = Dataset::patients().with_levels("died", &["0"], codes);
    table.assert_fails(&settings(None), "column `died` has a value that is not in the schema");
}
