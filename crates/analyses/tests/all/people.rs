//! The disclosure rules count people rather than rows, and protect a value that dominates its column.

use analyses::{AnalysisError, Columns, Report, report::Cell, run_locally};
use serde_json::{Value, json};

use crate::patients::{Dataset, UNMASKED, number};

/// Each of 50 people has this many consecutive rows.
const VISITS: usize = 6;

fn with_people(table: &Dataset) -> Columns {
    table.rows().with_people((0..300).map(|row| row / VISITS as u64).collect()).expect("one person per row")
}

/// Runs an analysis, and checks that the result does not depend on how people are split or on the order of their rows.
fn run(table: &Dataset, settings: &Value) -> Result<Report, AnalysisError> {
    let (analysis, rows) = (table.build(settings)?, with_people(table));
    let site =
        |site| rows.select_rows(&(0..300).rev().filter(|row| row / VISITS % 3 == site).collect::<Vec<_>>());
    let split = run_locally(&*analysis, &[0, 1, 2].map(site));
    assert_eq!(split, run_locally(&*analysis, &[rows]));
    split
}

fn with_unit(people: usize) -> Dataset {
    Dataset::patients().with_levels(
        "unit",
        &["main", "rare"],
        (0..300).map(|row| u16::from(row < people * VISITS)),
    )
}

#[test]
fn a_group_needs_five_people_however_many_rows_it_has() {
    for (people, is_shown) in [(1, false), (4, false), (5, true)] {
        let table = with_unit(people);
        let grouped = json!({"kind": "describe", "by": "unit", "columns": ["weeks"]});
        let curves = json!({"kind": "kaplan-meier", "time": "weeks", "event": "died", "by": "unit"});
        for settings in [&grouped, &curves] {
            assert!(table.run(settings).to_text().contains("rare"));
            let report = run(&table, settings).unwrap();
            assert_eq!(report.to_text().contains("rare"), is_shown);
            assert_eq!(report.rows_left_out == Cell::Hidden, !is_shown && *settings == grouped);
        }
        assert_eq!(
            table.build(&grouped).unwrap().check_site(&with_people(&table), &UNMASKED).is_ok(),
            is_shown
        );
        let counts = run(&table, &json!({"kind": "describe", "columns": ["unit"]})).unwrap();
        assert_eq!(*counts.tables[0].cell(1, "count"), if is_shown { Cell::Count(30) } else { Cell::Hidden });
        let glm = json!({"kind": "glm", "family": "linear", "outcome": "weeks", "columns": ["unit"]});
        assert_eq!(run(&table, &glm).unwrap().model.is_some(), is_shown);
        let trees = json!({"kind": "trees", "outcome": "weeks", "columns": ["unit"], "count": 1, "depth": 2});
        assert_eq!(number(&run(&table, &trees).unwrap(), "importance", 0, "splits"), f64::from(is_shown));
    }
}

#[test]
fn a_total_over_groups_does_not_count_one_person_several_times() {
    let table =
        with_unit(1).with_levels("visit", &["a", "b", "c", "d", "e", "f"], (0..300).map(|row| row % 6));
    let report = run(&table, &json!({"kind": "describe", "by": "visit", "columns": ["unit"]})).unwrap();
    assert_eq!(*report.tables[0].cell(13, "count"), Cell::Hidden);
}

#[test]
fn quantiles_and_bins_do_not_isolate_a_person() {
    let table = Dataset::patients().with_numbers("height", (0..300).map(|row| f64::from(150 + row / 6)));
    let settings = json!({"kind": "describe", "columns": ["height"], "quantiles": [0.5, 0.98], "bins": 100});
    assert!(number(&table.run(&settings), "summary", 0, "q98") >= 198.0);
    let report = run(&table, &settings).unwrap();
    assert!((number(&report, "summary", 0, "q50") - 174.5).abs() <= 1.0);
    assert!(report.histograms[0].bins.iter().all(|bin| !(1..30).contains(&bin.count)));
    assert_eq!(*report.tables[0].cell(0, "q98"), Cell::Hidden);
}

#[test]
fn people_do_not_change_the_estimates() {
    let glm =
        json!({"kind": "glm", "family": "logistic", "outcome": "readmitted", "columns": ["crp", "station"]});
    let report = run(&Dataset::patients(), &glm).unwrap();
    assert_eq!(report.tables, Dataset::patients().run(&glm).tables);
    assert!(report.notes.concat().contains("treat the rows as independent"));
}

#[test]
fn no_model_describes_the_outcome_of_one_row_or_one_person() {
    let trees = json!({"kind": "trees", "outcome": "cost", "columns": ["weeks"], "count": 1, "depth": 2});
    let glm = json!({"kind": "glm", "family": "linear", "outcome": "cost", "columns": ["weeks"]});
    for (slope, cause) in [(0.0, "differs from its usual value"), (1.0, "dominates")] {
        let costs = |rows| {
            Dataset::patients().with_numbers(
                "cost",
                (0..300).map(|row| if row < rows { 2e6 } else { slope * f64::from(row) }),
            )
        };
        for settings in [&trees, &glm] {
            costs(1).assert_fails(settings, cause);
            assert!(costs(6).run(settings).model.is_some());
            assert!(run(&costs(6), settings).unwrap_err().to_string().contains(cause));
        }
    }
}

#[test]
fn a_dominant_value_has_no_mean_and_no_coefficient() {
    let describe = json!({"kind": "describe", "columns": ["cost"]});
    let glm = json!({"kind": "glm", "family": "linear", "outcome": "weeks", "columns": ["cost"]});
    // The other values have a sum of squared deviations of 2,227,550, so the limit is at 15,025.
    for (largest, is_hidden) in [(14_900.0, false), (15_100.0, true)] {
        let table = Dataset::patients().with_numbers("cost", (1..300).map(f64::from).chain([largest]));
        let summary = table.run(&describe);
        assert_eq!(
            ["mean", "sd", "q50"].map(|name| *summary.tables[0].cell(0, name) == Cell::Hidden),
            [is_hidden, is_hidden, false]
        );
        assert_eq!(table.run(&glm).model.is_none(), is_hidden);
        assert_eq!(table.build(&describe).unwrap().check_site(&table.rows(), &UNMASKED).is_err(), is_hidden);
    }
}
