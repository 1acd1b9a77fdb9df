//! What private analyses report: the pooled answer without noise, usable models, warnings and refusals.

use analyses::{Report, report::Cell, run_locally};
use serde_json::{Value, json};

use super::{EPSILON_1, EPSILON_3, NEGLIGIBLE, Random, build, curves, population, regression, run, try_run};
use crate::{
    patients::number,
    synthetic::{self, Sample, predictor},
};

/// Runs the exact analysis, which other tests compare with statsmodels and lifelines.
fn exact(sample: &Sample, settings: &Value) -> Report {
    let analysis = sample.build(settings.clone()).expect("the settings are valid");
    run_locally(&*analysis, std::slice::from_ref(&sample.rows)).expect("the analysis has a result")
}

#[track_caller]
fn assert_says(report: &Report, expected: &str) {
    assert!(report.to_text().contains(expected), "{}", report.to_text());
}

#[test]
fn without_noise_a_private_regression_is_the_pooled_one() {
    let random = &mut Random::new(3);
    let mut sample = population(1_000, random);
    sample.context.columns[5] = synthetic::number("pressure", 50.0, 300.0);
    let mut reversed = regression("logistic", &[]);
    reversed["reference"] = json!({"ill": "yes", "ward": "ward2"});
    for settings in
        [regression("logistic", &["frailty"]), regression("linear", &["frailty", "rare"]), reversed]
    {
        let (private, pooled) = (run(&sample, &settings, NEGLIGIBLE, random), exact(&sample, &settings));
        assert_eq!((&private.title, &private.rows_used), (&pooled.title, &pooled.rows_used));
        for row in 0..pooled.tables[0].rows.len() {
            for column in ["estimate", "lower", "upper"] {
                let [ours, theirs] =
                    [&private, &pooled].map(|report| number(report, "coefficients", row, column));
                let tolerance = 0.02 * number(&pooled, "coefficients", row, "std_error");
                assert!((ours - theirs).abs() < tolerance, "{}{}", private.to_text(), pooled.to_text());
            }
        }
    }
}

#[test]
fn without_noise_private_curves_are_the_pooled_ones() {
    let (random, mut settings) = (&mut Random::new(4), curves("ward"));
    (settings["step"], settings["until"]) = (json!(7), json!(60));
    let sample = population(2_000, random);
    let figures = |report: Report| -> Vec<f64> {
        let points = report.curves.iter().flat_map(|curve| &curve.points);
        let values = points.flat_map(|point| [point.time, point.survival, point.lower, point.upper]);
        values.chain([number(&report, "log_rank", 0, "chi_squared")]).collect()
    };
    let (private, pooled) =
        (figures(run(&sample, &settings, 0.0, random)), figures(exact(&sample, &settings)));
    assert_eq!(private.len(), pooled.len());
    assert!(private.iter().zip(&pooled).all(|(a, b)| (a - b).abs() < 1e-9), "{private:?} {pooled:?}");
}

#[test]
fn the_exported_model_predicts_calibrated_risks() {
    let (random, settings) = (&mut Random::new(5), regression("logistic", &[]));
    let sample = population(3_000, random);
    let risks = |report: &Report| -> Vec<f64> {
        predictor(report).predict(&sample.rows).chunks(2).map(|pair| pair[1]).collect()
    };
    let pooled = risks(&exact(&sample, &settings));
    let mut bias = 0.0;
    for _ in 0..20 {
        let private = risks(&run(&sample, &settings, EPSILON_1, random));
        let errors = || private.iter().zip(&pooled).map(|(a, b)| (a - b) / 3_000.0);
        assert!(errors().map(f64::abs).sum::<f64>() < 0.04);
        bias += errors().sum::<f64>() / 20.0;
    }
    assert!(bias.abs() < 0.01, "{bias}");
}

#[test]
fn an_undetermined_coefficient_gets_a_warning_instead_of_a_figure() {
    let random = &mut Random::new(6);
    let sample = population(3_000, random);
    for (family, noise) in [("logistic", EPSILON_3), ("linear", EPSILON_3), ("logistic", NEGLIGIBLE)] {
        for (column, term) in [("never", "`never = yes`"), ("born", "`born`")] {
            let report = run(&sample, &regression(family, &[column]), noise, random);
            assert!(
                report.tables[0].rows[6][1..].iter().all(|cell| *cell == Cell::Empty),
                "{}",
                report.to_text()
            );
            assert!(
                report.notes[0].starts_with("Warning: the noise is too large")
                    && report.notes[0].contains(term)
            );
            assert!(number(&report, "coefficients", 3, "lower") > 0.0, "{}", report.to_text());
            assert_says(&report, "Use it only for prediction");
        }
    }
    let without_cases = json!({"kind": "glm", "family": "logistic", "outcome": "never", "columns": ["age"]});
    let report = run(&sample, &without_cases, EPSILON_3, random);
    assert_says(&report, "The model is not exported");
    assert_eq!(report.model, None);
}

#[test]
fn a_value_without_cases_gets_no_odds_ratio() {
    let random = &mut Random::new(9);
    let rows: Vec<Vec<f64>> =
        (0..3_000).map(|row| vec![f64::from(row % 5 == 0), f64::from(row % 5 == 1)]).collect();
    let sample = Sample::new(["immune", "ill"].map(synthetic::yes_no).to_vec(), &rows);
    let settings = json!({"kind": "glm", "family": "logistic", "outcome": "ill"});
    for noise in [NEGLIGIBLE, 0.1, EPSILON_3, EPSILON_1] {
        let has_figure = |_: &usize| {
            number(&run(&sample, &settings, noise, random), "coefficients", 1, "estimate").is_finite()
        };
        let figures = (0..40).filter(has_figure).count();
        assert!(figures <= 3, "{figures} of 40 at noise {noise}");
    }
}

#[test]
fn dominant_noise_and_clamped_outcomes_are_reported() {
    let random = &mut Random::new(7);
    let mut sample = population(2_000, random);
    let summary = |by: &str| json!({"kind": "describe", "columns": ["crp"], "by": by});
    for (settings, expected) in [
        (regression("linear", &[]), "noise more than doubles the intervals of"),
        (curves("rare"), "too large to estimate or compare the curve of `rare = yes`"),
        (summary("smoker"), "the interval of a mean of `crp`"),
        (summary("smoker"), "by over 20% for `crp`"),
        (summary("never"), "too few values to estimate the mean of `crp`"),
        (summary("ward"), "crp, 95% CI of mean"),
    ] {
        assert_says(&run(&sample, &settings, EPSILON_1, random), expected);
    }
    for settings in [regression("logistic", &[]), curves("smoker"), summary("smoker")] {
        assert!(!run(&sample, &settings, 0.05, random).to_text().contains("Warning"), "{settings}");
    }
    sample.context.columns[5] = synthetic::number("pressure", 80.0, 130.0);
    assert_says(
        &run(&sample, &regression("linear", &[]), EPSILON_1, random),
        "outside its declared range [80, 130]",
    );
    let error = try_run(&population(50, random), &regression("linear", &[]), EPSILON_1, random).unwrap_err();
    assert!(error.to_string().contains("stopped after 3 of its 16 rounds"), "{error}");
}

#[test]
fn unsupported_settings_are_refused_before_the_first_round() {
    let mut sample = population(0, &mut Random::new(8));
    let kind = analyses::ColumnKind::Category { levels: vec!["1".to_owned(), "2".to_owned()] };
    sample
        .context
        .columns
        .extend([synthetic::category("town", 100), analyses::Column { name: "code".to_owned(), kind }]);
    for (settings, expected) in [
        (regression("poisson", &[]), "Poisson regression has no differentially private form"),
        (regression("linear", &["town"]), "the limit with [privacy] is 100"),
        (
            json!({"kind": "glm", "family": "linear", "outcome": "code", "columns": ["age"]}),
            "the range of `code`",
        ),
        (json!({"kind": "cox", "time": "months", "event": "died"}), "compare groups with `kaplan-meier`"),
        (json!({"kind": "kaplan-meier", "time": "months", "event": "died", "step": 0.1}), "200 intervals"),
        (json!({"kind": "kaplan-meier", "time": "code", "event": "died"}), "analysis.until"),
        (json!({"kind": "kaplan-meier", "time": "months", "event": "code"}), "analysis.event_value"),
    ] {
        let error = build(&sample, &settings, 1.0).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
