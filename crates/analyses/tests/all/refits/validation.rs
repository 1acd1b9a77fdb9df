//! Cross-validation of regressions and trees.

use analyses::{Cache, Columns, Predictor, SiteRules, report::Cell, run_locally};
use serde_json::{Value, json};

use super::{MASKED, assert_fails, assert_table, build, golden, merged, model, patients, run, run_on};
use crate::patients::number;

fn validate(folds: impl Into<Value>) -> Value {
    json!({"kind": "validate", "model": "base", "folds": folds.into()})
}

#[test]
fn folds_by_site_and_by_column_match_scikit_learn() {
    let table = patients().with_levels("fold", &["1", "2", "3"], (0..300).map(|row| row % 3));
    for (name, expected) in golden()["validation"].as_object().unwrap() {
        for (column, sites) in [("site", 3), ("fold", 2)] {
            let report = run_on(&table, &table.deal(sites), &model(name), &validate(column)).unwrap();
            assert_table(&report, "performance", &expected["performance"]);
            assert_table(&report, "folds", &expected["folds"]);
        }
    }
}

#[test]
fn a_fold_of_trees_is_scored_by_the_model_of_the_other_sites() {
    let (table, sites) = (patients(), patients().deal(3));
    for outcome in ["pressure", "readmitted", "station"] {
        let fitted = run_locally(&*table.build(&model(outcome)).unwrap(), &sites[1..]).unwrap();
        let predictor = Predictor::from_json(fitted.model.unwrap().json()).unwrap();
        let predictions = predictor.predict(&sites[0]);
        let observed = table.column(outcome).into_iter().step_by(3);
        let rows: Vec<(&[f64], f64)> =
            predictions.chunks(predictor.width()).zip(observed).filter(|(_, y)| !y.is_nan()).collect();
        let mean = |values: Vec<f64>| values.iter().sum::<f64>() / values.len() as f64;
        let auc = |class: usize| {
            let scores = |wanted| {
                rows.iter().filter(move |(_, y)| (*y as usize == class) == wanted).map(|(p, _)| p[class])
            };
            mean(
                scores(true)
                    .flat_map(|a| scores(false).map(move |b| f64::from(a > b) + f64::from(a == b) / 2.0))
                    .collect(),
            )
        };
        let expected = match predictor.width() {
            1 => json!([{"mae": mean(rows.iter().map(|(p, y)| (p[0] - y).abs()).collect())}]),
            classes => json!([{
                "log_loss": mean(rows.iter().map(|(p, y)| -libm::log(p[*y as usize])).collect()),
                "auc": mean((0..classes).map(auc).collect()),
            }]),
        };
        assert_table(&run(&table, &model(outcome), &validate("site")), "folds", &expected);
    }
}

#[test]
fn random_folds_depend_on_the_seed_but_not_on_the_order_or_the_sites() {
    let mut table = patients();
    let reversed = [table.rows().select_rows(&(0..300).rev().collect::<Vec<_>>())];
    let report = run(&table, &model("linear"), &validate(5));
    assert_eq!(run_on(&table, &reversed, &model("linear"), &validate(5)).unwrap(), report);
    table.context.seed = 1;
    assert_ne!(run(&table, &model("linear"), &validate(5)).tables, report.tables);
}

#[test]
fn a_person_stays_in_one_fold_and_identical_rows_of_different_people_do_not() {
    let table = patients();
    let study = build(&table, &model("linear"), &validate(5)).unwrap();
    let analysis = study.parts()[1].1;
    let occupied_folds = |rows: Columns| -> i64 {
        analysis.answer(&analysis.start().question, &rows, &mut Cache::default()).unwrap()[7..].iter().sum()
    };
    assert_eq!(occupied_folds(table.rows().with_people(vec![17; 300]).unwrap()), 1);
    assert_eq!(occupied_folds(table.rows().select_rows(&[0; 5])), 5);
    let pairs = [table.rows().with_people((0..300).map(|row| row / 2).collect()).unwrap()];
    let report = run_on(&table, &pairs, &model("linear"), &validate("station")).unwrap();
    assert!(report.to_text().contains("one person in different folds"));
}

#[test]
fn calibration_groups_add_up_and_small_counts_are_hidden() {
    let report = run(&patients(), &model("logistic"), &validate(15));
    assert_eq!(*report.table("folds").unwrap().cell(0, "auc"), Cell::Hidden);
    let groups = 0..report.table("calibration").unwrap().rows.len();
    let cell = |row, column| number(&report, "calibration", row, column);
    assert!((5..=10).contains(&groups.len()) && groups.clone().map(|row| cell(row, "predicted")).is_sorted());
    for column in ["observed", "predicted"] {
        let total: f64 = groups.clone().map(|row| cell(row, "rows") * cell(row, column)).sum();
        assert_table(&report, "performance", &json!([{column: total / report.rows_used.number().unwrap()}]));
    }
    for row in groups {
        let rarer = cell(row, "rows") * cell(row, "observed").min(1.0 - cell(row, "observed"));
        assert!(!(0.5..4.5).contains(&rarer));
    }
    assert!(report.to_svg().unwrap().contains("predicted probability"));
}

#[test]
fn a_site_that_is_a_fold_is_checked_as_if_unmasked() {
    let table = patients().with_levels("clinic", &["x", "y", "z"], (0..300).map(|row| row % 3));
    let strict = SiteRules { min_count: 60, ..MASKED };
    let accepts = |refit| {
        build(&table, &model("logistic"), &refit).unwrap().check_site(&table.deal(3)[0], &strict).is_ok()
    };
    assert_eq!([validate(3), validate("site"), validate("clinic")].map(accepts), [true, false, false]);
}

#[test]
fn failures_name_the_fold_or_the_setting() {
    let table = patients()
        .with_levels("fold", &["large", "tiny"], (0..300).map(|row| u16::from(row < 2)))
        .with_numbers("dose", (0..300).map(|row| f64::from(row % 3 == 1) * f64::from(row)));
    for (keys, refit, expected) in [
        (json!({}), validate("fold"), "fold `tiny`"),
        (json!({"columns": ["dose"]}), validate("site"), "without the rows of fold `b`"),
        (json!({}), validate(1), "expected 2 to 20"),
        (json!({}), validate(2.5), "a number of folds"),
        (json!({"weights": "years"}), validate(5), "has weights"),
    ] {
        assert_fails(&table, &merged(model("linear"), &keys), &refit, expected);
    }
    assert_fails(&table, &model("cox"), &validate(5), "has the kind `cox`");
}
