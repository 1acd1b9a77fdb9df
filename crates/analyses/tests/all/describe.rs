//! Summary statistics against pandas, their disclosure rules and their private form.

use analyses::{Cache, ColumnKind, MISSING, RecordPrivacy, Values, report::Cell};
use serde_json::json;

use crate::patients::{Dataset, UNMASKED, assert_close, golden, number, parse, random};

#[test]
fn statistics_by_group_match_pandas() {
    let settings =
        json!({"kind": "describe", "by": "readmitted", "columns": ["age", "crp", "station"], "min_count": 1});
    let report = Dataset::patients().run(&settings);
    let mut first_row = 0;
    for (index, name) in ["age", "crp", "station"].into_iter().enumerate() {
        let expected = &golden()["describe"][name];
        for (statistic, values) in expected.as_object().unwrap() {
            for (row, value) in values.as_array().into_iter().flatten().enumerate() {
                assert_close(number(&report, "summary", first_row + row, statistic), value, 1e-12);
            }
        }
        assert_close(
            number(&report, "differences", index, "standardised_difference"),
            &expected["difference"],
            1e-12,
        );
        first_row += 3;
    }
}

#[test]
fn quantiles_are_within_five_ranks_and_histograms_count_every_value() {
    let mut next = random(1);
    for (scale, offset) in [(1e-9, 0.0), (1.0, -0.5), (1e12, 3e12), (-40.0, 0.0)] {
        let mut values: Vec<f64> =
            (0..1001).map(|_| offset + scale * (next() as f64 / 2e9).powi(3)).collect();
        let table = Dataset::default().with_numbers("x", values.clone());
        let report = table.run(&json!({"kind": "describe", "quantiles": [0.001, 0.1, 0.5, 0.975, 0.999]}));
        values.sort_by(f64::total_cmp);
        for (column, rank) in [("q10", 100), ("q50", 500), ("q97.5", 975)] {
            let estimate = number(&report, "summary", 0, column);
            assert!((values[rank - 5]..=values[rank + 5]).contains(&estimate), "{column} at scale {scale}");
        }
        assert_eq!(["q0.1", "q99.9"].map(|column| report.tables[0].cell(0, column)), [&Cell::Hidden; 2]);
        let bins = &report.histograms[0].bins;
        assert!(
            (5..=20).contains(&bins.len()) && bins[0].lower.is_none() && bins[bins.len() - 1].upper.is_none()
        );
        for bin in bins {
            let inside = |&&x: &&f64| {
                bin.lower.is_none_or(|lower| x >= lower) && bin.upper.is_none_or(|upper| x < upper)
            };
            assert_eq!(bin.count, values.iter().filter(inside).count() as u64);
            assert!(bin.count == 0 || bin.count >= 5);
        }
    }
}

#[test]
fn quantiles_of_unix_times_keep_their_digits_in_exports_and_in_print() {
    for (first, step) in [(1_700_000_123.0, 1.0), (1_700_000_123_456_789.0, 1.0), (-52.520_08, 1e-8)] {
        let values = (0..201).map(|rank| first + step * f64::from(rank));
        let report = Dataset::default().with_numbers("time", values).run(&json!({"kind": "describe"}));
        let line = report.display_tables().remove(0).rows.remove(2).remove(1);
        let printed: Vec<f64> =
            line.split([' ', '[', ',', ']']).filter_map(|part| part.parse().ok()).collect();
        for (index, (column, rank)) in [("q50", 100.0), ("q25", 50.0), ("q75", 150.0)].into_iter().enumerate()
        {
            for estimate in [number(&report, "summary", 0, column), printed[index]] {
                assert!(((estimate - first) / step - rank).abs() < 5.0, "{column} is {estimate}: {line}");
            }
        }
    }
}

#[test]
fn constant_and_empty_columns_are_described() {
    let table = Dataset::default().with_numbers("same", [0.1; 30]).with_numbers("empty", [f64::NAN; 30]);
    let report = table.run(&json!({"kind": "describe"}));
    assert_eq!(["sd", "q50"].map(|column| number(&report, "summary", 0, column)), [0.0, 0.1]);
    assert_eq!(
        ["missing", "mean"].map(|column| report.tables[0].cell(1, column)),
        [&Cell::Count(30), &Cell::Empty]
    );
    assert!(report.histograms.is_empty());
}

#[test]
fn no_total_reveals_a_hidden_count() {
    let mut next = random(2);
    let mut hidden = 0;
    for _ in 0..60 {
        let rows = 60 + next() % 100;
        let groups: Vec<u16> = (0..rows).map(|row| row as u16 % 3).collect();
        let codes: Vec<u16> = (0..rows).map(|_| [0, 0, 0, 0, 0, 1, 1, 1, 2, MISSING][next() % 10]).collect();
        let table = Dataset::default().with_levels("g", &["a", "b", "c"], groups).with_levels(
            "x",
            &["u", "v", "w"],
            codes,
        );
        let report = table.run(&json!({"kind": "describe", "by": "g"}));
        // Levels 0 to 2 and the missing values, by groups 0 to 2 and their total.
        let cell = |level: usize, group: usize| match level {
            3 => report.tables[0].cell(group, "missing"),
            _ => report.tables[0].cell(4 * level + group, "count"),
        };
        for line in 0..4 {
            for cells in
                [[0, 1, 2, 3].map(|other| cell(line, other)), [0, 1, 2, 3].map(|other| cell(other, line))]
            {
                let count = cells.iter().filter(|cell| ***cell == Cell::Hidden).count();
                assert!(
                    count != 1 && !cells.iter().any(|cell| matches!(cell, Cell::Count(1..5))),
                    "{cells:?}"
                );
                hidden += count;
            }
        }
    }
    assert!(hidden > 0);
}

#[test]
fn a_small_group_is_left_out_of_every_total() {
    let table = Dataset::patients().with_levels("ward", &["a", "b"], (0..300).map(|row| u16::from(row < 3)));
    let settings = json!({"kind": "describe", "by": "ward", "columns": ["age", "smoker"]});
    let report = table.run(&settings);
    let without =
        table.with_levels("ward", &["a", "b"], (0..300).map(|row| if row < 3 { MISSING } else { 0 }));
    assert_eq!(report, without.run(&settings));
    assert_eq!((report.rows_used, report.rows_left_out), (Cell::Count(297), Cell::Hidden));
}

#[test]
fn neither_a_mean_nor_a_histogram_reveals_a_few_values() {
    let table = Dataset::patients()
        .with_levels("ward", &["a", "b"], (0..300).map(|row| u16::from(row < 20)))
        .with_numbers("rare", (0..300).map(|row| if row < 18 { f64::NAN } else { f64::from(row) }))
        .with_numbers("common", (0..300).map(|row| if row > 297 { f64::NAN } else { f64::from(row) }));
    let report = table.run(&json!({"kind": "describe", "by": "ward", "columns": ["rare", "common"]}));
    assert_eq!([0, 1, 2].map(|row| *report.tables[0].cell(row, "mean") == Cell::Hidden), [false, true, true]);
    assert_eq!(["count", "missing"].map(|column| report.tables[0].cell(3, column)), [&Cell::Hidden; 2]);
    let histogram = report.histograms.iter().find(|histogram| histogram.column == "common").unwrap();
    assert!(histogram.bins.iter().all(|bin| bin.count % 5 == 0));
}

#[test]
fn without_masks_a_site_declines_quantiles_and_small_counts() {
    let table = Dataset::patients().with_levels("ward", &["a", "b"], (0..300).map(|row| u16::from(row < 3)));
    let plain = |column: &str| json!({"kind": "describe", "columns": [column], "quantiles": [], "bins": 0});
    assert_eq!(UNMASKED.check_settings(&parse(&plain("age"))), Ok(()));
    for (settings, expected) in [
        (json!({"kind": "describe"}), "add [secure]"),
        (json!({"kind": "describe", "min_count": 4}), "at least 5"),
    ] {
        assert!(UNMASKED.check_settings(&parse(&settings)).unwrap_err().to_string().contains(expected));
    }
    let check = |column| table.build(&plain(column)).unwrap().check_site(&table.rows(), &UNMASKED);
    assert_eq!(check("station"), Ok(()));
    assert!(check("ward").unwrap_err().to_string().contains("`ward`"));
}

/// Returns the patients with the declared range 40 to 100 for `age`, which some rows exceed.
fn private_table() -> Dataset {
    let table = Dataset::patients();
    let mut ages = table.column("age");
    (ages[0], ages[1]) = (f64::NAN, 1e300);
    let kind = ColumnKind::Number { mean: 70.0, std: 60.0 / 12_f64.sqrt(), unit: None };
    let mut table = table.with("age", kind, Values::Numbers(ages));
    table.context.privacy = Some(RecordPrivacy { noise_multiplier: 1.0 });
    table
}

#[test]
fn the_sensitivity_bounds_every_row_and_is_reached() {
    let table = private_table();
    for bins in [0, 12] {
        let settings = json!({"kind": "describe", "by": "smoker", "columns": ["age", "station"], "bins": bins, "quantiles": []});
        let (analysis, rows) = (table.build(&settings).unwrap(), table.rows());
        let question = analysis.start().question;
        let answer = |rows: &[usize]| {
            analysis.answer(&question, &table.rows().select_rows(rows), &mut Cache::default())
        };
        let norm =
            |row| answer(&[row]).unwrap().iter().map(|&word| (word as f64).powi(2)).sum::<f64>().sqrt();
        let largest = (0..rows.rows()).step_by(7).chain([1]).map(norm).fold(0.0, f64::max);
        assert_eq!(largest.ceil(), analysis.sensitivity(&question).unwrap());
        assert_eq!(Some(analysis.limits().rounds), parse(&settings).private_releases());
    }
}

#[test]
fn a_private_summary_without_noise_describes_the_clamped_values() {
    let table = private_table();
    let report = table.run(&json!({"kind": "describe", "columns": ["age"], "bins": 12}));
    let mut ages: Vec<f64> = table.column("age")[1..].iter().map(|age| age.clamp(40.0, 100.0)).collect();
    ages.sort_by(f64::total_cmp);
    let mean = ages.iter().sum::<f64>() / 299.0;
    let sd = (ages.iter().map(|age| (age - mean).powi(2)).sum::<f64>() / 299.0).sqrt();
    for (column, expected, tolerance) in [
        ("count", 299.0, 0.0),
        ("missing", 1.0, 0.0),
        ("mean", mean, 1e-3),
        ("sd", sd, 1e-3),
        ("q50", ages[149], 1.5),
    ] {
        assert_close(number(&report, "summary", 0, column), &json!(expected), tolerance);
    }
    assert_eq!(report.histograms[0].bins[0].upper, Some(45.0));
    table.assert_fails(
        &json!({"kind": "cox", "time": "weeks", "event": "died"}),
        "no differentially private form",
    );
}

fn run_as_study(table: &Dataset, settings: &serde_json::Value) -> analyses::Report {
    let definitions = [(String::new(), settings.as_object().expect("a map").clone())].into();
    let study = analyses::study::Study::parse(&definitions).expect("the settings are valid");
    let analysis = study.build(&table.context).expect("the columns exist");
    analyses::run_locally(&*analysis, &[table.rows()]).expect("the analysis has a result")
}

#[test]
fn a_summary_without_groups_reveals_no_group_that_is_too_small_to_show() {
    let wards = (0..101).map(|row| if row == 100 { 1 } else { 2 * u16::from(row % 3 == 0) });
    let table = Dataset::default()
        .with_numbers("age", (0..101).map(|row| f64::from(30 + row % 41)))
        .with_levels("ward", &["east", "north", "west"], wards);
    let plain = run_as_study(&table, &json!({"kind": "describe", "columns": ["age"]}));
    let grouped = run_as_study(&table, &json!({"kind": "describe", "columns": ["age"], "by": "ward"}));
    for column in ["count", "mean", "sd"] {
        assert_close(
            number(&grouped, "summary", 2, column),
            &json!(number(&plain, "summary", 0, column)),
            1e-9,
        );
    }
    assert_eq!([0, 1].map(|row| number(&grouped, "summary", row, "count")), [67.0, 34.0]);
    assert!(
        grouped.notes.iter().any(|note| note.contains("are counted in `ward = east`")),
        "{:?}",
        grouped.notes
    );
}

#[test]
fn small_groups_with_one_value_between_them_are_not_left_out() {
    let table = Dataset::default()
        .with_numbers("crp", (0..106).map(|row| if row > 100 { f64::NAN } else { f64::from(row % 41) }))
        .with_levels(
            "ward",
            &["east", "icu", "burns"],
            (0..106).map(|row: u16| if row < 100 { 0 } else { 1 + row % 2 }),
        );
    let plain = run_as_study(&table, &json!({"kind": "describe", "columns": ["crp"]}));
    let grouped = run_as_study(&table, &json!({"kind": "describe", "columns": ["crp"], "by": "ward"}));
    assert_close(number(&grouped, "summary", 0, "mean"), &json!(number(&plain, "summary", 0, "mean")), 1e-9);
}
